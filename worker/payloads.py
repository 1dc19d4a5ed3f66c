"""A worker's budget for large payloads: one copy of each, and a share for each tenant."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.models import Lease
from fencepost.store.sending.leases import Claimed, SealedEndpoint, SealedPayload, read_payloads
from fencepost.worker.in_flight import InFlight

SMALL_BYTES: Final = 16 * 1024
"""Payloads up to this size never wait, since the number of slots bounds their memory."""

READ_BYTES: Final = 1024 * 1024
"""Large payloads are read in parts of this size, as the driver keeps a copy of each result."""


@dataclass(frozen=True, slots=True)
class _Need:
    claimed: Claimed
    size: int
    has_own_body: bool  # it is transformed, into a body that is assumed to be as large


@dataclass(slots=True)
class _Copy:
    tenant: str | None  # who pays for it
    users: int = 0
    payload: SealedPayload | None = None  # once it is read


class Payloads:
    """Lets deliveries with large payloads start as long as their bytes fit into ``budget``.

    The others wait under their leases. As with slots, a tenant holds at most twice what stays free,
    and subscriptions without a tenant count as one. The caller must hold a lock.
    """

    def __init__(self, in_flight: InFlight, *, budget: int) -> None:
        self._in_flight = in_flight
        self._budget = budget
        self._used = 0
        self._used_by: Counter[str | None] = Counter()
        self._copies: dict[UUID, _Copy] = {}
        self._started: dict[Lease, _Need] = {}
        self.waiting: dict[Lease, _Need] = {}

    def admit(
        self,
        conn: Connection[Any],
        claims: Sequence[Claimed],
        payloads: dict[UUID, SealedPayload],
        endpoints: Mapping[UUID, SealedEndpoint],
    ) -> Sequence[Claimed]:
        """Return the deliveries that may start, and complete their large ones in ``payloads``."""
        large = {id_: one.size for id_, one in payloads.items() if one.size > SMALL_BYTES}
        if not large:
            return claims
        self._forget_ended()
        admitted = []
        for claimed in claims:
            endpoint = endpoints.get(claimed.subscription_id)
            size = large.get(claimed.event_id)
            if size and endpoint and claimed.lease not in self._started:
                need = _Need(claimed, size, endpoint.keeps_bodies)
                if not self._start(need):
                    self.waiting[claimed.lease] = need
                    continue
            admitted.append(claimed)
        self._share_copies(conn, admitted, large, payloads)
        return admitted

    def _share_copies(
        self,
        conn: Connection[Any],
        admitted: Sequence[Claimed],
        large: Mapping[UUID, int],
        payloads: dict[UUID, SealedPayload],
    ) -> None:
        """Read each large payload once, and let all of its deliveries use that copy."""
        copies = {id_: copy for id_ in large if (copy := self._copies.get(id_))}
        wanted = {claimed.event_id for claimed in admitted} & copies.keys()
        unread = {id_ for id_ in wanted if not copies[id_].payload and payloads[id_].sealed is None}
        for part in _in_parts({id_: large[id_] for id_ in unread}):
            payloads |= read_payloads(conn, part)
        for id_ in wanted:
            copy = copies[id_]
            copy.payload = copy.payload or payloads[id_]
            payloads[id_] = copy.payload

    def take_fitting(self, *, until: float) -> list[Claimed]:
        """Free what has ended, and return the waiting deliveries that fit, for ``admit``.

        The leases of all that waited are renewed up to the local time ``until``.
        """
        if not (self._started or self.waiting):
            return []
        self._forget_ended()
        for lease in self.waiting:
            self._in_flight.extend(lease, until=until)
        return [need.claimed for need in list(self.waiting.values()) if self._start(need)]

    def give_up(self) -> list[Claimed]:
        """Return the waiting deliveries, and forget them."""
        self._forget_ended()
        waiting = self.waiting
        self.waiting = {}
        return [need.claimed for need in waiting.values()]

    def _start(self, need: _Need) -> bool:
        """Count a delivery's bytes if they fit. One that is larger than the budget goes alone."""
        claimed = need.claimed
        copy = self._copies.get(claimed.event_id)
        size = need.size * ((copy is None) + need.has_own_body)
        held = self._used_by[claimed.tenant]
        left = self._budget - self._used - size
        if size and self._used and (left < 0 or (held and held + size > 2 * left)):
            return False
        if copy is None:
            copy = self._copies[claimed.event_id] = _Copy(claimed.tenant)
        copy.users += 1
        self._count(claimed.tenant, size)
        self._started[claimed.lease] = need
        self.waiting.pop(claimed.lease, None)
        return True

    def _forget_ended(self) -> None:
        for lease in self._in_flight.ended(self.waiting):
            del self.waiting[lease]
        for lease in self._in_flight.ended(self._started):
            need = self._started.pop(lease)
            self._count(need.claimed.tenant, -need.size * need.has_own_body)
            copy = self._copies[need.claimed.event_id]
            copy.users -= 1
            if not copy.users:
                del self._copies[need.claimed.event_id]
                self._count(copy.tenant, -need.size)

    def _count(self, tenant: str | None, size: int) -> None:
        self._used += size
        self._used_by[tenant] += size
        if not self._used_by[tenant]:
            del self._used_by[tenant]


def _in_parts(sizes: Mapping[UUID, int]) -> Iterator[list[UUID]]:
    part: list[UUID] = []
    total = 0
    for id_, size in sizes.items():
        if part and total + size > READ_BYTES:
            yield part
            part = []
            total = 0
        part.append(id_)
        total += size
    if part:
        yield part
