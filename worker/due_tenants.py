"""Lets claims skip the tenants that have nothing due, when there are very many of those."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Final

from psycopg import Connection

from fencepost.store.sending.leases import ClaimResult, find_due_tenants

MIN_SLEEPING_TENANTS = 200
_SECONDS_PER_TENANT: Final = 40e-6  # between searches: several times what one takes
_FULL_PASS_INTERVAL_SECONDS: Final = 60.0


class DueTenants:
    """The result of a search that is far cheaper than claims, and delays no fan-out.

    Once a minute a pass visits all tenants, for the retries of removed subscriptions.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.tenants: Sequence[str] | None = None
        """The tenants for this pass to visit, or None for all."""
        self.skipped = 0
        self._is_wanted = False
        self._search_at = -math.inf
        self._full_pass_at = -math.inf
        self.due_at = math.inf
        """When a tenant that this pass skips may have something due."""

    def record_claim(self, claims: ClaimResult) -> None:
        """Begin to search if a claim visited many tenants for little."""
        is_sparse = claims.visited >= max(MIN_SLEEPING_TENANTS, 2 * len(claims.claimed))
        if is_sparse and claims.has_tenants and not self._is_wanted:
            self._is_wanted = True
            self._full_pass_at = self._clock() + _FULL_PASS_INTERVAL_SECONDS

    def begin_pass(self, conn: Connection[Any]) -> None:
        """Search again, unless the last result is recent."""
        now = self._clock()
        self._is_wanted &= now < self._full_pass_at
        if not self._is_wanted:
            self.tenants = None
            self.skipped = 0
            self.due_at = math.inf
        elif now < self._search_at:
            self.due_at = self._search_at
        else:
            self.tenants, self.skipped, due_in = find_due_tenants(conn)
            self._is_wanted = self.skipped >= MIN_SLEEPING_TENANTS
            self._search_at = now + self.skipped * _SECONDS_PER_TENANT
            self.due_at = now + due_in
