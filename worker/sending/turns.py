"""Sizes a tenant's turn: how many deliveries it may start in one claim.

Long turns are cheaper, but another tenant's event waits behind one. So beside a neighbour, a turn
takes about as long as that event takes anyway, which is mostly its round trips to the database.
"""

import math
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final

FULL_TURN: Final = 400

SHORT_TURN: Final = 64
"""A turn beside a neighbour, with the database on the same machine."""

SHORT_TENANTLESS_TURN: Final = 16
"""The same for the subscriptions without a tenant, where each may have to be read and decrypted."""

BUSY_FROM_REQUESTS: Final = 8
"""Tenants with this many open requests divide the slots among them, down to turns of this size.

With longer turns, each would open connections that then idle until its next turn.
"""

_DELIVERIES_PER_MS: Final = 16
"""What a millisecond of distance adds: a claim makes four round trips, a delivery takes 0.25 ms."""

_NEIGHBOUR_SECONDS: Final = 2.0
"""For this long after a tenant was served, the others get short turns."""

_TENANTLESS_NEIGHBOUR_SECONDS: Final = 60.0
_ROUND_TRIPS_KEPT: Final = 32


class Turns:
    """Tracks who was served, and how far away the database is. The caller must hold a lock."""

    def __init__(self, clock: Callable[[], float], *, slots: int) -> None:
        self._clock = clock
        self._slots = slots
        self._busy_at: OrderedDict[str, float] = OrderedDict()  # by tenant, oldest first
        self._last_tenant: str | None = None
        self._served_at = -math.inf
        self._tenant_served_at = -math.inf
        self._short_until = -math.inf
        self._round_trips: deque[float] = deque(maxlen=_ROUND_TRIPS_KEPT)
        self._for_distance = 0

    def record_lease(self, tenant: str | None, now: float) -> None:
        """Record that a delivery was leased."""
        if tenant is not None:
            self._tenant_served_at = now
        if tenant != self._last_tenant:
            self._last_tenant = tenant
            self._short_until = self._served_at + _NEIGHBOUR_SECONDS
        self._served_at = now

    def record_busy(self, tenant: str, now: float) -> None:
        """Record that a tenant has ``BUSY_FROM_REQUESTS`` or more open requests."""
        self._busy_at[tenant] = now
        self._busy_at.move_to_end(tenant)

    def record_round_trip(self, seconds: float) -> None:
        """Record the time of a light statement. The quickest counts, since load is no distance."""
        self._round_trips.append(seconds)
        self._for_distance = round(1000 * min(self._round_trips) * _DELIVERIES_PER_MS)

    def of_tenant(self) -> int:
        """Return the turn of each tenant."""
        busy = self._count_busy_tenants()
        if self._clock() >= self._short_until:
            return FULL_TURN
        share = max(BUSY_FROM_REQUESTS, self._slots // busy) if busy else SHORT_TURN
        return min(FULL_TURN, min(SHORT_TURN, share) + self._for_distance)

    def of_fan_out(self) -> int:
        """Return how many events of one tenant's backlog a fan-out takes, in two round trips."""
        if self._clock() >= self._short_until:
            return FULL_TURN
        return min(FULL_TURN, SHORT_TURN + self._for_distance // 2)

    def of_tenantless(self) -> int:
        """Return the turn that all subscriptions without a tenant share."""
        if self._clock() > self._tenant_served_at + _TENANTLESS_NEIGHBOUR_SECONDS:
            return FULL_TURN
        return min(FULL_TURN, SHORT_TENANTLESS_TURN + self._for_distance)

    def _count_busy_tenants(self) -> int:
        cutoff = self._clock() - _NEIGHBOUR_SECONDS
        while next(iter(self._busy_at.values()), math.inf) <= cutoff:
            self._busy_at.popitem(last=False)
        return len(self._busy_at)
