"""Limits the memory for large payloads: one copy of each, and a share of a budget per tenant."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.models import Lease
from fencepost.store.sending.leases import (
    ClaimedDelivery,
    SealedEndpoint,
    SealedPayload,
    read_sealed_payloads,
)
from fencepost.worker.sending.in_flight import LeaseRegistry

MAX_UNBUDGETED_PAYLOAD_BYTES: Final = 16 * 1024
"""Payloads up to this size bypass the memory budget: the concurrency limit bounds their total."""

MAX_BYTES_PER_QUERY: Final = 1024 * 1024
"""Bytes of large payloads read per query. The driver keeps its own copy of each result."""


@dataclass(frozen=True, slots=True)
class _DeliveryNeedingMemory:
    claimed: ClaimedDelivery
    size: int
    # Whether the delivery also keeps a transformed body in memory, which is assumed to be as large
    # as the payload.
    has_own_body: bool


@dataclass(slots=True)
class _RefCountedPayload:
    tenant: str | None  # the tenant whose share of the memory budget this payload uses
    users: int = 0
    payload: SealedPayload | None = None  # None until the payload has been read


class PayloadMemoryBudget:
    """Lets deliveries with large payloads start as long as their bytes fit into ``budget``.

    Deliveries that do not fit stay leased and wait. A tenant uses at most twice as many bytes as
    remain free, and all subscriptions without a tenant count as one. The caller must hold a lock.
    """

    def __init__(self, in_flight: LeaseRegistry, *, budget: int) -> None:
        self._in_flight = in_flight
        self._budget = budget
        self._used_bytes = 0
        self._used_bytes_by_tenant: Counter[str | None] = Counter()
        self._shared_payloads: dict[UUID, _RefCountedPayload] = {}
        self._reservations: dict[Lease, _DeliveryNeedingMemory] = {}
        self.waiting: dict[Lease, _DeliveryNeedingMemory] = {}

    def reserve_and_load_payloads(
        self,
        conn: Connection[Any],
        claims: Sequence[ClaimedDelivery],
        payloads: dict[UUID, SealedPayload],
        endpoints: Mapping[UUID, SealedEndpoint],
    ) -> Sequence[ClaimedDelivery]:
        """Return the deliveries that may start, and load their large payloads into ``payloads``."""
        large_sizes = {
            id_: payload.size
            for id_, payload in payloads.items()
            if payload.size > MAX_UNBUDGETED_PAYLOAD_BYTES
        }
        if not large_sizes:
            return claims
        self._free_memory_of_finished()
        admitted = []
        for claimed in claims:
            endpoint = endpoints.get(claimed.subscription_id)
            size = large_sizes.get(claimed.event_id)
            if size and endpoint and claimed.lease not in self._reservations:
                request = _DeliveryNeedingMemory(claimed, size, endpoint.keeps_bodies)
                if not self._try_reserve_memory(request):
                    self.waiting[claimed.lease] = request
                    continue
            admitted.append(claimed)
        self._load_shared_payloads(conn, admitted, large_sizes, payloads)
        return admitted

    def _load_shared_payloads(
        self,
        conn: Connection[Any],
        admitted: Sequence[ClaimedDelivery],
        large: Mapping[UUID, int],
        payloads: dict[UUID, SealedPayload],
    ) -> None:
        """Read each large payload once, and let all of its deliveries use that copy."""
        copies = {id_: copy for id_ in large if (copy := self._shared_payloads.get(id_))}
        wanted = {claimed.event_id for claimed in admitted} & copies.keys()
        unread = {id_ for id_ in wanted if not copies[id_].payload and payloads[id_].sealed is None}
        for part in _batch_ids_by_size({id_: large[id_] for id_ in unread}):
            payloads |= read_sealed_payloads(conn, part)
        for id_ in wanted:
            copy = copies[id_]
            copy.payload = copy.payload or payloads[id_]
            payloads[id_] = copy.payload

    def take_deliveries_that_fit(self, *, until: float) -> list[ClaimedDelivery]:
        """Free finished deliveries' bytes, and return the waiting deliveries that now fit.

        Their payloads are not loaded yet. The leases of all waiting deliveries are renewed up to
        the local time ``until``.
        """
        if not (self._reservations or self.waiting):
            return []
        self._free_memory_of_finished()
        for lease in self.waiting:
            self._in_flight.keep_renewing_lease_until(lease, until=until)
        return [
            request.claimed
            for request in list(self.waiting.values())
            if self._try_reserve_memory(request)
        ]

    def pop_all_awaiting_memory(self) -> list[ClaimedDelivery]:
        """Remove and return the deliveries that wait for memory."""
        self._free_memory_of_finished()
        waiting = self.waiting
        self.waiting = {}
        return [request.claimed for request in waiting.values()]

    def _try_reserve_memory(self, request: _DeliveryNeedingMemory) -> bool:
        """Reserve a delivery's bytes, and return whether they fit.

        A payload that exceeds the whole budget fits when nothing else is reserved.
        """
        claimed = request.claimed
        copy = self._shared_payloads.get(claimed.event_id)
        size = request.size if copy is None else 0
        if request.has_own_body:
            size += request.size
        tenant_bytes = self._used_bytes_by_tenant[claimed.tenant]
        bytes_left = self._budget - self._used_bytes - size
        if size and self._used_bytes:
            exceeds_tenant_share = tenant_bytes and tenant_bytes + size > 2 * bytes_left
            if bytes_left < 0 or exceeds_tenant_share:
                return False
        if copy is None:
            copy = self._shared_payloads[claimed.event_id] = _RefCountedPayload(claimed.tenant)
        copy.users += 1
        self._add_to_used_bytes(claimed.tenant, size)
        self._reservations[claimed.lease] = request
        self.waiting.pop(claimed.lease, None)
        return True

    def _free_memory_of_finished(self) -> None:
        for lease in self._in_flight.leases_finished_or_gone(self.waiting):
            del self.waiting[lease]
        for lease in self._in_flight.leases_finished_or_gone(self._reservations):
            request = self._reservations.pop(lease)
            own_body_size = request.size if request.has_own_body else 0
            self._add_to_used_bytes(request.claimed.tenant, -own_body_size)
            copy = self._shared_payloads[request.claimed.event_id]
            copy.users -= 1
            if not copy.users:
                del self._shared_payloads[request.claimed.event_id]
                self._add_to_used_bytes(copy.tenant, -request.size)

    def _add_to_used_bytes(self, tenant: str | None, size: int) -> None:
        self._used_bytes += size
        self._used_bytes_by_tenant[tenant] += size
        if not self._used_bytes_by_tenant[tenant]:
            del self._used_bytes_by_tenant[tenant]


def _batch_ids_by_size(sizes: Mapping[UUID, int]) -> Iterator[list[UUID]]:
    part: list[UUID] = []
    total = 0
    for id_, size in sizes.items():
        if part and total + size > MAX_BYTES_PER_QUERY:
            yield part
            part = []
            total = 0
        part.append(id_)
        total += size
    if part:
        yield part
