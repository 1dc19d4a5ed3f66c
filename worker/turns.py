"""Sizes a tenant's turn: how many deliveries it may start in one claim.

Long turns are cheaper, but another tenant's event waits behind one. So beside a neighbour, a turn
takes about as long as that event takes anyway, which is mostly its round trips to the database.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Final

FULL_TURN: Final = 400

SHORT_TURN: Final = 64
"""A turn beside a neighbour, with the database on the same machine."""

SHORT_TENANTLESS_TURN: Final = 16
"""The same for the subscriptions without a tenant, where each may have to be read and decrypted."""

_DELIVERIES_PER_MS: Final = 16
"""What a millisecond of distance adds: a claim makes four round trips, a delivery takes 0.25 ms."""

_NEIGHBOUR_SECONDS: Final = 2.0
"""For this long after a tenant was served, the others get short turns."""

_TENANTLESS_NEIGHBOUR_SECONDS: Final = 60.0
_ROUND_TRIPS_KEPT: Final = 32


class Turns:
    """Tracks who was served, and how far away the database is. The caller must hold a lock."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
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

    def record_round_trip(self, seconds: float) -> None:
        """Record the time of a light statement. The quickest counts, since load is no distance."""
        self._round_trips.append(seconds)
        self._for_distance = round(1000 * min(self._round_trips) * _DELIVERIES_PER_MS)

    def of_tenant(self) -> int:
        """Return the turn of each tenant."""
        if self._clock() >= self._short_until:
            return FULL_TURN
        return min(FULL_TURN, SHORT_TURN + self._for_distance)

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
