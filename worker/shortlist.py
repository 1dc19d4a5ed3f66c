"""Keeps claims short while hundreds of subscriptions wait for retries, as in a wide outage.

Claims then visit only those with something due. Healthy ones are in every pass, and failing ones
join a few at a time, so that a healthy one never waits for a round of thousands.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.models import Lease
from fencepost.store.sending.leases import ClaimResult, SubscriptionOrTenantId
from fencepost.store.sending.shortlist import DueSubscription, NewDeliveries, list_due
from fencepost.worker.in_flight import HeldLeaseRegistry

MIN_UNLISTED = 200
"""A shortlist is used if it spares each pass this many subscriptions."""

MIN_GROUP_SIZE = 8
MAX_GROUP_SIZE = 48
_GROUP_INTERVAL_SECONDS: Final = 0.05
"""How many failing ones join a pass, and how often."""

_MAX_LISTED: Final = 1000
_SECONDS_PER_SUBSCRIPTION: Final = 400e-6  # between searches, which take a fiftieth of that
_MAX_SEARCH_INTERVAL_SECONDS: Final = 2.0
_SECONDS_AFTER_USELESS_SEARCH: Final = 5.0


class Shortlist:
    """Chooses the subscriptions and tenants that each pass of claims visits."""

    def __init__(self, in_flight: HeldLeaseRegistry, clock: Callable[[], float]) -> None:
        self._in_flight = in_flight
        self._clock = clock
        self.parties: set[SubscriptionOrTenantId] | None = None
        """Whom this pass visits, or None for all."""
        self.changes_at = math.inf
        """When a new pass may have others to visit."""
        self.expects_new_deliveries = False
        """Any thread sets this when it may have left new deliveries to claims."""
        self._is_wanted = False
        self._new_deliveries = NewDeliveries()
        self._healthy: set[DueSubscription] = set()
        self._served: set[UUID] = set()  # since the last search
        self._failing: dict[DueSubscription, None] = {}  # in the order of their turns
        self._group: set[SubscriptionOrTenantId] = set()
        self._has_had_turn = True
        self._leases_of_groups: set[Lease] = set()
        self._group_size = MIN_GROUP_SIZE
        self._group_at = -math.inf
        self._search_at = -math.inf

    @property
    def has_only_failing(self) -> bool:
        """Whether this pass visits nobody but a group of failing ones."""
        return self.parties is not None and not self._healthy

    def record_claim(self, claims: ClaimResult) -> None:
        """Note whom a claim served, and whether a search may be worth its cost."""
        self._has_had_turn = True
        for each in claims.claimed if self.parties else ():
            self._served.add(each.subscription_id)
            if (each.tenant or each.subscription_id) in self._group:
                self._leases_of_groups.add(each.lease)
        self._is_wanted |= claims.visited >= MIN_UNLISTED and self._clock() >= self._search_at

    def begin_pass(self, conn: Connection[Any]) -> None:
        """Set ``parties`` and ``changes_at``."""
        now = self._clock()
        self.changes_at = self._search_at
        if self._is_wanted and now >= self._search_at:
            self._search(conn, now)
        if not self._is_wanted:
            self.parties = None
            self.changes_at = math.inf
            return
        if self.expects_new_deliveries:
            self.expects_new_deliveries = False
            self._add(self._new_deliveries.list_due(conn))
        if self._has_had_turn:
            self._group = self._take_group(now)
            self._has_had_turn = not self._group
        if self._failing:
            self.changes_at = min(self.changes_at, self._group_at)
        self.parties = self._group.union(*(each.parties for each in self._healthy))

    def _take_group(self, now: float) -> set[SubscriptionOrTenantId]:
        """Return the next failing ones. They may all hang, so they get about half of the slots."""
        if not self._failing or now < self._group_at:
            return set()
        self._group_at = now + _GROUP_INTERVAL_SECONDS
        leases = self._leases_of_groups
        leases.difference_update(self._in_flight.leases_finished_or_not_held(leases))
        room = max(0, math.ceil(self._in_flight.concurrency / 2) - len(leases))
        group = list(islice(self._failing, min(room, self._group_size)))
        for each in group:
            del self._failing[each]
        return {party for each in group for party in each.parties}

    def _search(self, conn: Connection[Any], now: float) -> None:
        due, waiting, due_in = list_due(conn, within=_MAX_SEARCH_INTERVAL_SECONDS)
        still_due = set(due)
        self._healthy = self._list_busy(still_due)
        self._served = set()
        self._failing = {each: None for each in self._failing if each in still_due}
        self._add(due)
        if len(self._failing) <= MIN_GROUP_SIZE:  # too few to delay anybody
            self._healthy.update(self._failing)
            self._failing = {}
        listed = len(self._healthy)
        self._is_wanted = listed <= _MAX_LISTED and waiting - listed >= MIN_UNLISTED
        if not self._is_wanted:
            self._search_at = now + _SECONDS_AFTER_USELESS_SEARCH
            return
        interval = min(_MAX_SEARCH_INTERVAL_SECONDS, max(1, waiting) * _SECONDS_PER_SUBSCRIPTION)
        self._search_at = now + interval
        self.changes_at = now + max(interval, due_in)
        even_size = math.ceil(len(self._failing) * _GROUP_INTERVAL_SECONDS / interval)
        self._group_size = min(MAX_GROUP_SIZE, max(MIN_GROUP_SIZE, even_size))

    def _list_busy(self, due: set[DueSubscription]) -> set[DueSubscription]:
        """Return the healthy ones to keep listed, so that a paced replay is not sent in bursts."""
        busy = (each for each in self._healthy if each.id in self._served)
        return {each for each in busy if each._replace(is_failing=True) not in due}

    def _add(self, due: Iterable[DueSubscription]) -> None:
        for each in due:
            if each.is_failing:
                self._failing[each] = None
            else:
                self._healthy.add(each)
