"""Keeps claims short while hundreds of subscriptions wait for retries, as in a wide outage.

Claims then visit only those with something due. Healthy ones are in every pass, and failing ones
join a few at a time, so that a healthy one never waits for a round of thousands.

An endpoint that hangs is not known to fail until its first timeout. So while the worker is
congested, only those that have just answered count as healthy. The others are "unproven", and
share three quarters of the slots with the failing ones. So a healthy but unproven endpoint can
wait until each hanging one has timed out once: about two minutes for 5,000 of them and one worker.
"""

import math
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.models import Lease
from fencepost.store.sending.leases import ClaimResult, SubscriptionOrTenantId
from fencepost.store.sending.shortlist import DueSubscription, NewDeliveries, list_due
from fencepost.worker.sending.in_flight import LeaseRegistry
from fencepost.worker.sending.shares import HANGING_SLOT_FRACTION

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
_RATION_FOR_SECONDS: Final = 30.0  # after the worker was last congested


class Shortlist:
    """Chooses the subscriptions and tenants that each pass of claims visits."""

    def __init__(self, in_flight: LeaseRegistry, clock: Callable[[], float]) -> None:
        self._in_flight = in_flight
        self._clock = clock
        self.parties: set[SubscriptionOrTenantId] | None = None
        """Whom this pass visits, or None for all."""
        self.changes_at = math.inf
        """When a new pass may have others to visit."""
        self.expects_new_deliveries = False
        """Any thread sets this when it may have left new deliveries to claims."""
        self.is_rationing = False
        """Whether unproven ones wait for their turn. The fan-out then leases nothing for them."""
        self._ration_until = -math.inf
        self._is_wanted = False
        self._new_deliveries = NewDeliveries()
        self._healthy: set[DueSubscription] = set()
        self._served: set[UUID] = set()  # since the last search
        self._failing: dict[DueSubscription, None] = {}  # in the order of their turns
        self._unproven: dict[DueSubscription, None] = {}
        self._group: set[SubscriptionOrTenantId] = set()
        self._failing_of_group: set[SubscriptionOrTenantId] = set()
        self._has_had_turn = True
        self._leases_of_failing: set[Lease] = set()
        self._group_size = MIN_GROUP_SIZE
        self._group_at = -math.inf
        self._search_at = -math.inf

    @property
    def has_only_group(self) -> bool:
        """Whether this pass visits nobody but a group of failing or unproven ones."""
        return self.parties is not None and not self._healthy

    def notice_congestion(self) -> bool:
        """Start or stop rationing. Return True if it has changed, and a new pass must begin."""
        now = self._clock()
        if self._in_flight.is_congested:
            self._ration_until = now + _RATION_FOR_SECONDS
        if self.is_rationing == (now < self._ration_until):
            return False
        self.is_rationing = not self.is_rationing
        self._is_wanted = True
        self._search_at = now
        self._unproven = {}
        return True

    def record_claim(self, claims: ClaimResult) -> None:
        """Note whom a claim served, and whether a search may be worth its cost."""
        self._has_had_turn = True
        for each in claims.claimed if self.parties else ():
            self._served.add(each.subscription_id)
            if (each.tenant or each.subscription_id) in self._failing_of_group:
                self._leases_of_failing.add(each.lease)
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
        if self._failing or self._unproven:
            self.changes_at = min(self.changes_at, self._group_at)
        self.parties = self._group | _parties_of(self._healthy)

    def _take_group(self, now: float) -> set[SubscriptionOrTenantId]:
        """Return the next failing and unproven ones, leaving slots free in case they all hang."""
        room = MAX_GROUP_SIZE
        if self.is_rationing:
            _, used = self._in_flight.list_answering()
            room = min(room, self._in_flight.concurrency * 3 // 4 - used)
        failing = []
        if now >= self._group_at:
            self._group_at = now + _GROUP_INTERVAL_SECONDS
            failing = _pop_first(self._failing, min(room, self._room_for_failing()))
        unproven = _pop_first(self._unproven, room - len(failing))
        self._failing_of_group = _parties_of(failing)
        return self._failing_of_group | _parties_of(unproven)

    def _room_for_failing(self) -> int:
        """Failing ones get half of the slots, or less while others wait that may be healthy."""
        leases = self._leases_of_failing
        leases.difference_update(self._in_flight.leases_finished_or_gone(leases))
        fraction = 1 / 8 if self._unproven else HANGING_SLOT_FRACTION
        slots = math.ceil(self._in_flight.concurrency * fraction)
        return min(self._group_size, slots - len(leases))

    def _search(self, conn: Connection[Any], now: float) -> None:
        due, waiting, due_in = list_due(conn, within=_MAX_SEARCH_INTERVAL_SECONDS)
        still_due = set(due)
        busy = self._list_busy(still_due)
        self._healthy = set()
        self._served = set()
        self._failing = {each: None for each in self._failing if each in still_due}
        self._unproven = {each: None for each in self._unproven if each in still_due}
        self._add([*due, *busy])
        if len(self._failing) <= MIN_GROUP_SIZE and not self.is_rationing:  # they delay nobody
            self._healthy.update(self._failing)
            self._failing = {}
        listed = len(self._healthy)
        is_useful = listed <= _MAX_LISTED and waiting - listed >= MIN_UNLISTED
        self._is_wanted = is_useful or self.is_rationing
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
        busy = (each for each in self._healthy if each.id in self._served and not each.is_urgent)
        return {each for each in busy if each._replace(is_failing=True) not in due}

    def _add(self, due: Iterable[DueSubscription]) -> None:
        answering = self._in_flight.list_answering()[0] if self.is_rationing else None
        for each in due:
            if each.is_failing:
                self._failing[each] = None
            elif answering is None or each.is_urgent or each.id in answering:
                self._healthy.add(each)
            else:
                self._unproven[each] = None


def _pop_first(queue: dict[DueSubscription, None], count: int) -> list[DueSubscription]:
    first = list(islice(queue, max(0, count)))
    for each in first:
        del queue[each]
    return first


def _parties_of(due: Iterable[DueSubscription]) -> set[SubscriptionOrTenantId]:
    return {party for each in due for party in each.parties}
