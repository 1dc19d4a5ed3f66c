"""The claim step: leases due deliveries for the worker's free slots.

Each claim visits some subscriptions or tenants, starting at a cursor. A "pass" is the series of
claims that visits all of them once.
"""

import math
import random
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import islice
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.store.sending.deferrals import defer_on_hold
from fencepost.store.sending.fanout import FanOutLeaseLimits, FanOutResult
from fencepost.store.sending.leases import (
    INITIAL_CLAIM_CURSOR,
    ClaimCursor,
    ClaimedDelivery,
    ClaimResult,
    FirstLiveDeliveryPosition,
    FreeWorkerCapacity,
    claim_due_deliveries,
    find_first_live_positions,
    is_any_waiting,
)
from fencepost.store.sending.refused_rows import is_server_or_network_error
from fencepost.store.sending.settlements import LeaseOutcome, is_plain_success
from fencepost.store.sending.successors import Succession, record_successes_and_lease_successors
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.in_flight import LeaseRegistry
from fencepost.worker.sending.payloads import MAX_UNBUDGETED_PAYLOAD_BYTES
from fencepost.worker.sending.shortlist import MAX_GROUP_SIZE, Shortlist
from fencepost.worker.sending.start import DeliveryStarter

BACKOFF_PER_EMPTY_CLAIM_SECONDS = 0.4
MAX_CLAIM_INTERVAL_SECONDS = 2.0
"""After a scan of all subscriptions finds nothing, the wait grows with the scan's number of claims.

Thousands of idle subscriptions thus put little load on the database. A fan-out in this worker or an
upcoming due time ends the wait early.
"""

NO_FREE_SLOT_WAIT_SECONDS = 0.5
"""The wait before the next claim when no request slot is free. A freed slot ends the wait early."""

MIN_CLAIM_INTERVAL_SECONDS = 0.02
"""Minimum wait for a due time or a rate-limit token, so that deliveries are claimed in batches."""

MAX_DELIVERIES_PER_CLAIM = 400

MAX_LEASES_PER_FAN_OUT = 500
"""A full batch, and the turns of other tenants. Even one delivery left over costs two claims."""

CLAIM_LOCK_TIMEOUT_SECONDS = 0.1
"""How long the fan-out waits for a claim to end before it goes on without leasing."""

MIN_SUBSCRIPTIONS_PER_CLAIM = 16
SUBSCRIPTIONS_PER_CLAIM = 200
SUBSCRIPTIONS_PER_IDLE_CLAIM = 1000
"""Subscriptions that one claim visits: more when idle, fewer when the first few fill all slots."""

BACKLOG_SEARCH_INTERVAL_SECONDS = 0.25
"""How often subscriptions' backlogs are searched for the first live (newly published) delivery."""

MAX_BACKLOGS_PER_LIVE_SEARCH = 100

MIN_OUTAGE_FOR_BACKLOG_SECONDS = 10.0
"""A worker that could not claim for this long treats what has piled up as a backlog."""

_NO_CAPACITY: Final = FreeWorkerCapacity(slots=0, share=0)


def next_claim_subscription_limit(claims: ClaimResult) -> int:
    """Return how many subscriptions the next claim visits: twice what filled the slots just now."""
    if claims.needed is None:
        return SUBSCRIPTIONS_PER_CLAIM
    return min(SUBSCRIPTIONS_PER_CLAIM, max(MIN_SUBSCRIPTIONS_PER_CLAIM, 2 * claims.needed))


def _is_any_capacity_exhausted(capacity: FreeWorkerCapacity) -> bool:
    """Return whether some limit is reached, so that any finished request may allow a new claim."""
    return (
        not capacity.may_take_suspect
        or 0 in capacity.shares.values()
        or 0 in capacity.tenant_rooms.values()
    )


class SubscriptionBacklogTracker:
    """Tracks the subscriptions that are behind, and where their live deliveries begin.

    A backlog consists of retries, released deliveries, and events published before the subscription
    was resumed or this worker could claim. No query runs unless there is a backlog.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._backlog_ends: dict[UUID, FirstLiveDeliveryPosition] = {}
        self._found_backlog_ends: dict[UUID, FirstLiveDeliveryPosition] = {}
        self.newly_behind: deque[UUID] = deque()
        """Any thread may add the subscriptions that it has found to be behind."""
        self._claiming_since: datetime | None = None
        self._could_claim_at = -math.inf
        self._next_search_at = -math.inf

    def record_worker_can_claim(self) -> None:
        """Record that the worker is able to claim, even if it has no free slot right now."""
        now = self._clock()
        if now - self._could_claim_at > MIN_OUTAGE_FOR_BACKLOG_SECONDS:
            self._claiming_since = None
            self._found_backlog_ends = {}
        self._could_claim_at = now

    def record_claim_result(self, claims: ClaimResult) -> None:
        """Record which subscriptions a claim found to be behind."""
        self.record_worker_can_claim()
        self._claiming_since = self._claiming_since or claims.now
        self.newly_behind += claims.behind

    def known_starts_of(self, ids: Iterable[UUID]) -> dict[UUID, FirstLiveDeliveryPosition]:
        """Return what the last search found for these subscriptions. Any thread may ask."""
        found = self._found_backlog_ends
        return {id_: found[id_] for id_ in ids if id_ in found}

    def find_live_delivery_starts(
        self, conn: Connection[Any]
    ) -> Mapping[UUID, FirstLiveDeliveryPosition]:
        """Return where each backlogged subscription's live deliveries start, searching if due."""
        while self.newly_behind:
            self._backlog_ends.setdefault(self.newly_behind.popleft(), FirstLiveDeliveryPosition())
        if self._backlog_ends and self._claiming_since and self._clock() >= self._next_search_at:
            # Search the backlogs of only the first few subscriptions, and move those to the end of
            # the dict, so that each gets its turn.
            ids = list(islice(self._backlog_ends, MAX_BACKLOGS_PER_LIVE_SEARCH))
            starts = {id_: self._backlog_ends.pop(id_) for id_ in ids}
            self._backlog_ends |= find_first_live_positions(
                conn, starts, since=self._claiming_since
            )
            self._found_backlog_ends = {
                id_: backlog_end
                for id_, backlog_end in self._backlog_ends.items()
                if backlog_end.position is not None
            }
            self._next_search_at = self._clock() + BACKLOG_SEARCH_INTERVAL_SECONDS
        return self._found_backlog_ends


class ClaimStep:
    """Leases a batch of due deliveries and starts it.

    The fan-out's thread also leases deliveries through this class. A lock lets only one thread
    lease at a time, so that no slot is given out twice. A claim for failing endpoints reserves
    slots instead. Deliveries are started outside that lock. The settle step's thread leases
    successors without it, because they take over slots that were never free.

    Args:
        may_claim: returns False while leases might not be renewed or outcomes not be written.
    """

    def __init__(
        self,
        db: ReconnectingDbConnection,
        *,
        worker_id: str,
        lease: timedelta,
        in_flight: LeaseRegistry,
        starter: DeliveryStarter,
        may_claim: Callable[[], bool],
        clock: Callable[[], float],
        rng: random.Random,
        environment: str | None = None,
    ) -> None:
        self._environment = environment
        self._db = db
        self._worker_id = worker_id
        self._lease = lease
        self._in_flight = in_flight
        self._starter = starter
        self._may_claim = may_claim
        self._clock = clock
        self._rng = rng
        self._backlogs = SubscriptionBacklogTracker(clock)
        self._shortlist = Shortlist(in_flight, clock)
        self._cursor: ClaimCursor = INITIAL_CLAIM_CURSOR
        self._is_new_pass = True
        self._has_tenants = False
        self._expects_nothing = False  # if so, a cheap look comes before the next claim
        self._may_be_on_hold: frozenset[UUID] = frozenset()
        self._pass_is_idle = True
        self._claims_in_pass = 0
        # How many tenants (key True) or subscriptions without a tenant (key False) one claim
        # searches for due deliveries.
        self._visit_limits = {False: SUBSCRIPTIONS_PER_CLAIM, True: SUBSCRIPTIONS_PER_CLAIM}
        self._due_at = math.inf
        self._claim_lock = threading.Lock()
        self._fairness_lock = threading.Lock()
        self._step_lock = threading.Lock()
        self._fan_out_lock = threading.Lock()
        self._successor_lock = threading.Lock()
        self._reserved_slots = 0  # by a claim that has let go of the lock
        self._has_claimed_everything = False
        self._pass_hit_limit = False
        self._is_rate_limited = False
        self._claim_eagerly_until = -math.inf
        self.is_finished = threading.Event()

    def __call__(self) -> float:
        """Claim and start one batch of deliveries, and return the seconds until the next claim."""
        with self._step_lock:
            self._has_claimed_everything = False
            self._starter.resume_waiting_deliveries(self._db)
            if not self._may_claim():
                return NO_FREE_SLOT_WAIT_SECONDS
            with self._db.borrow() as conn:
                live = self._backlogs.find_live_delivery_starts(conn)
                if self._shortlist.notice_congestion():
                    self._cursor = INITIAL_CLAIM_CURSOR
                    self._is_new_pass = True
                if self._is_new_pass:
                    self._shortlist.begin_pass(conn)
                    if self._shortlist.parties == set():
                        return self._skip_pass()
                    if self._expects_nothing and not is_any_waiting(conn):
                        return min(BACKOFF_PER_EMPTY_CLAIM_SECONDS, self._skip_pass())
                with self._acquire_claim_lock_fairly():
                    leased, wait = self._claim_deliveries(conn, live)
                if leased:
                    self._starter.start_deliveries(conn, leased)
                if self._may_be_on_hold and self._defer_deliveries_on_hold(conn):
                    return 0
            return wait

    def expect_new_deliveries(self) -> None:
        """Have the next pass look beyond its shortlist."""
        self._shortlist.expects_new_deliveries = True
        self._expects_nothing = False

    def _skip_pass(self) -> float:
        """Record a pass that has nobody to visit, and return the seconds until the next."""
        self._backlogs.record_worker_can_claim()
        self._in_flight.note_subscriptions_at_limit(is_new_pass=True)
        self._reset_subscription_scan(is_stuck=False)
        self._has_claimed_everything = True
        return min(MAX_CLAIM_INTERVAL_SECONDS, self._seconds_until_due())

    def _defer_deliveries_on_hold(self, conn: Connection[Any]) -> bool:
        """Move deliveries that are on hold out of the way of the others."""
        subs = self._may_be_on_hold
        self._may_be_on_hold = frozenset()
        if not defer_on_hold(conn, subs):
            return False
        self._pass_is_idle = False
        return True

    def fan_out_and_lease(
        self, conn: Connection[Any], fan_out: Callable[[FanOutLeaseLimits], FanOutResult]
    ) -> FanOutResult:
        """Run a fan-out that also leases deliveries for the free slots, and send those."""
        with self._fan_out_lock:
            with self._acquire_claim_lock_fairly(CLAIM_LOCK_TIMEOUT_SECONDS) as has_lock:
                capacity = self._capacity_for_fan_out() if has_lock else _NO_CAPACITY
                result = fan_out(FanOutLeaseLimits(capacity, self._lease, self._environment))
                if not result.claimed:
                    return result
                # Register the fan-out's leases as if a claim had taken them. If a limit left other
                # deliveries unleased, the next real claim records which limit it was.
                claims = ClaimResult(
                    tuple(result.claimed), result.now, 0, INITIAL_CLAIM_CURSOR, {}, None, None
                )
                leased = self._in_flight.register_claim(
                    claims, until=self._starter.lease_renewal_deadline
                )
            self._starter.start_deliveries(conn, leased, result)
            return result

    def settle_and_lease(
        self,
        conn: Connection[Any],
        outcomes: Sequence[LeaseOutcome],
        on_written: Callable[[Succession], None],
    ) -> None:
        """Write the successes that have kept their slot, and send their successors.

        Afterwards none of the outcomes has a slot. ``on_written`` is called before the sending.
        """
        with self._successor_lock:
            succession = self._lease_successors(conn, outcomes)
            self._backlogs.newly_behind += succession.behind
            leased = self._in_flight.pass_on_slots(
                (outcome.lease for outcome in outcomes),
                succession,
                until=self._starter.lease_renewal_deadline,
            )
            on_written(succession)
            if leased:
                self._starter.start_deliveries(conn, leased, succession)

    def _lease_successors(
        self, conn: Connection[Any], outcomes: Sequence[LeaseOutcome]
    ) -> Succession:
        successes = {outcome.lease: outcome for outcome in outcomes if is_plain_success(outcome)}
        ending = self._in_flight.list_slots_to_pass_on(successes)
        stops_sending = any(outcome.pauses or outcome.removes for outcome in outcomes)
        if not ending or stops_sending or not self._may_lease_outside_claim():
            return Succession()
        tenants = {each.subscription_id: each.tenant for each in ending.values()}
        try:
            succession = record_successes_and_lease_successors(
                conn,
                [success for lease, success in successes.items() if lease in ending],
                worker_id=self._worker_id,
                lease=self._lease,
                turn=self._rng.randrange(5),
                live=self._backlogs.known_starts_of(tenants),
                environment=self._environment,
                max_bytes=MAX_UNBUDGETED_PAYLOAD_BYTES,
            )
        except psycopg.Error as error:
            if is_server_or_network_error(conn, error):
                raise
            return Succession()  # the separate statements find the row that was refused
        for successor in succession.claimed:
            successor.tenant = tenants[successor.subscription_id]
        return succession

    def _may_lease_outside_claim(self) -> bool:
        is_busy = self._starter.has_interrupted_batch or self._starter.is_stopping()
        return not is_busy and self._may_claim()

    @contextmanager
    def _acquire_claim_lock_fairly(self, timeout: float = -1) -> Iterator[bool]:
        # Queue on a second lock first, because Python's locks are not fair: a busy thread could
        # otherwise retake the claim lock forever and starve the other thread.
        with self._fairness_lock:
            has_lock = self._claim_lock.acquire(timeout=timeout)
        try:
            yield has_lock
        finally:
            if has_lock:
                self._claim_lock.release()

    @contextmanager
    def _beside_fan_out(self, capacity: FreeWorkerCapacity) -> Iterator[FreeWorkerCapacity]:
        """Yield a claim's capacity. One for failing endpoints reserves it, and frees the lock."""
        if not self._shortlist.has_only_group:
            yield capacity
            return
        self._reserved_slots = min(MAX_GROUP_SIZE, math.ceil(capacity.slots / 4))
        self._claim_lock.release()
        try:
            yield replace(capacity, slots=self._reserved_slots)
        finally:
            with self._fairness_lock:
                self._claim_lock.acquire()
            self._reserved_slots = 0

    def _capacity_for_fan_out(self) -> FreeWorkerCapacity:
        if not self._may_lease_outside_claim():
            return _NO_CAPACITY
        capacity = self._available_capacity(
            2 * MAX_LEASES_PER_FAN_OUT, only_answering=self._shortlist.is_rationing
        )
        # The fan-out leases only new deliveries. If older ones may be waiting, leave half of the
        # requests that the worker can still start to the next claim.
        slots = capacity.slots if self._has_claimed_everything else capacity.slots // 2
        # The fan-out's SQL limits each tenant's requests, but neither their total nor the requests
        # of subscriptions without a tenant. So cap its total at what those subscriptions may start.
        if self._has_tenants:
            slots = min(slots, self._in_flight.tenantless_free_slot_count)
        if self._reserved_slots:
            slots = max(0, slots - self._reserved_slots)
            capacity = capacity.without(self._shortlist.parties or ())
        return replace(capacity, slots=min(slots, MAX_LEASES_PER_FAN_OUT))

    @property
    def has_recent_or_upcoming_work(self) -> bool:
        """Whether the last scan of all subscriptions found work, or a delivery is due soon."""
        is_due_soon = self._due_at - self._clock() <= MAX_CLAIM_INTERVAL_SECONDS
        return is_due_soon or self._is_rate_limited or not self._pass_is_idle

    @property
    def is_waiting_for_capacity(self) -> bool:
        """Whether a free slot or a written outcome could give the next claim something to do."""
        is_eager = self._in_flight.has_eased or self._clock() < self._claim_eagerly_until
        return is_eager or not self._has_claimed_everything

    def _claim_deliveries(
        self, conn: Connection[Any], backlog_ends: Mapping[UUID, FirstLiveDeliveryPosition]
    ) -> tuple[Sequence[ClaimedDelivery], float]:
        """Run one claim. Return the leased deliveries and the seconds until the next claim."""
        self._in_flight.note_subscriptions_at_limit(is_new_pass=self._is_new_pass)
        capacity = self._available_capacity(MAX_DELIVERIES_PER_CLAIM)
        if capacity.slots == 0:
            self._backlogs.record_worker_can_claim()
            return (), NO_FREE_SLOT_WAIT_SECONDS
        # While the subscriptions without a tenant may start no more requests, claims skip them, and
        # later continue with the one at which they had stopped.
        is_stuck = self._has_tenants and capacity.common_room == 0
        if self._is_new_pass:
            self._reset_subscription_scan(is_stuck=is_stuck)
        self._pass_hit_limit |= is_stuck
        is_among_tenants = not isinstance(self._cursor, UUID)
        with self._beside_fan_out(capacity) as room:
            claims = claim_due_deliveries(
                conn,
                worker_id=self._worker_id,
                lease=self._lease,
                room=room,
                cursor=self._cursor,
                visits=self._count_visits(is_among_tenants=is_among_tenants),
                turn=self._rng.randrange(5),
                live=backlog_ends,
                has_tenants=self._has_tenants,
                environment=self._environment,
                shortlist=self._shortlist.parties,
            )
        self._shortlist.record_claim(claims)
        self._backlogs.record_claim_result(claims)
        self._cursor = claims.cursor
        self._has_tenants = claims.has_tenants
        self._may_be_on_hold = claims.may_be_on_hold
        self._expects_nothing = self._may_look_instead(claims)
        self._is_new_pass = claims.cursor == INITIAL_CLAIM_CURSOR or (
            is_stuck and isinstance(claims.cursor, UUID)
        )
        self._claims_in_pass += 1
        self._is_rate_limited |= claims.ready_in is not None
        if claims.kept_back or (claims.claimed and self._in_flight.has_recently_hit_limit):
            # For a while, claim again after every finished request, even if a claim finds nothing.
            # A claim does not report deliveries that wait for a rate, concurrency or order limit
            # while another worker has locked that limit's row.
            self._claim_eagerly_until = self._clock() + BACKOFF_PER_EMPTY_CLAIM_SECONDS
        self._visit_limits[is_among_tenants] = next_claim_subscription_limit(claims)
        if claims.due_in is not None:
            self._due_at = min(self._due_at, self._clock() + claims.due_in)
        if not claims.claimed:
            return (), self._seconds_after_empty_claim(claims, capacity)
        self._pass_is_idle = False
        leased = self._in_flight.register_claim_and_limit_hits(
            claims, until=self._starter.lease_renewal_deadline
        )
        return leased, self._seconds_to_next_claim(claims, 0)

    def _may_look_instead(self, claims: ClaimResult) -> bool:
        """Return whether no claim is needed after this one, for as long as no delivery waits."""
        is_full_pass = self._shortlist.parties is None and claims.cursor == INITIAL_CLAIM_CURSOR
        # Only a claim notices the first tenant, and that a limit no longer holds anything back.
        has_more_to_learn = not claims.has_tenants or self._in_flight.has_recently_hit_limit
        return claims.visited == 0 and is_full_pass and not has_more_to_learn

    def _count_visits(self, *, is_among_tenants: bool) -> int:
        if self._claims_in_pass > 0 and self._pass_is_idle:
            return SUBSCRIPTIONS_PER_IDLE_CLAIM
        return self._visit_limits[is_among_tenants]

    def _reset_subscription_scan(self, *, is_stuck: bool) -> None:
        """Reset the state that describes one pass over all subscriptions and tenants."""
        self._claims_in_pass = 0
        self._due_at = self._shortlist.changes_at
        self._pass_hit_limit = False
        self._is_rate_limited = False
        self._pass_is_idle = self._cursor == INITIAL_CLAIM_CURSOR or is_stuck

    def _seconds_after_empty_claim(
        self, claims: ClaimResult, capacity: FreeWorkerCapacity
    ) -> float:
        """Return the seconds until the next claim. Idle only if no subscription had work."""
        was_pass_empty = self._is_new_pass and self._pass_is_idle
        self._pass_hit_limit |= bool(claims.kept_back) or _is_any_capacity_exhausted(capacity)
        self._has_claimed_everything = was_pass_empty and not self._pass_hit_limit
        self._in_flight.register_claim_and_limit_hits(claims, until=0)
        idle = min(
            MAX_CLAIM_INTERVAL_SECONDS, self._claims_in_pass * BACKOFF_PER_EMPTY_CLAIM_SECONDS
        )
        default_wait = idle if was_pass_empty else 0
        return self._seconds_to_next_claim(claims, default_wait)

    def _available_capacity(
        self, max_slots: int, *, only_answering: bool = False
    ) -> FreeWorkerCapacity:
        """Return the free capacity. A subscription whose payloads wait for memory has none."""
        capacity = self._in_flight.available_capacity(
            max_slots,
            is_rationed=self._shortlist.is_rationing,
            only_answering=only_answering,
        )
        if waiting := self._starter.subscriptions_awaiting_memory():
            capacity = capacity.without(waiting)
        return capacity

    def _seconds_to_next_claim(self, claims: ClaimResult, default_wait: float) -> float:
        """Return the seconds until the next rate-limit token or due time, or else the default."""
        wait = default_wait
        if claims.ready_in is not None and self._is_new_pass:
            wait = min(MAX_CLAIM_INTERVAL_SECONDS, max(MIN_CLAIM_INTERVAL_SECONDS, claims.ready_in))
        if wait > 0:
            wait = min(wait, self._seconds_until_due())
        return wait

    def _seconds_until_due(self) -> float:
        return max(MIN_CLAIM_INTERVAL_SECONDS, self._due_at - self._clock())

    def drain_for_shutdown(self) -> float:
        """Finish the current batches without claiming more, then set ``is_finished``."""
        with self._step_lock, self._fan_out_lock, self._successor_lock:
            self._starter.release_waiting_deliveries(self._db)
        self.is_finished.set()
        return NO_FREE_SLOT_WAIT_SECONDS

    @property
    def is_drained(self) -> bool:
        """Whether every claimed delivery has been sent or released."""
        locks = self._step_lock, self._fan_out_lock, self._successor_lock
        return not any(lock.locked() for lock in locks) and self._starter.has_no_waiting_deliveries
