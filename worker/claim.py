"""The claim step: leases due deliveries for the worker's free slots.

Each claim visits some subscriptions or tenants, starting at a cursor. A "pass" is the series of
claims that visits all of them once.
"""

from __future__ import annotations

import math
import random
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import islice
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.store.sending.fanout import FanOutResult, LeaseAllowance
from fencepost.store.sending.leases import (
    START_CURSOR,
    BacklogEnd,
    ClaimedDelivery,
    ClaimResult,
    Cursor,
    FreeCapacity,
    claim_due_deliveries,
    find_backlog_ends,
)
from fencepost.worker.in_flight import InFlight
from fencepost.worker.loop import StepConnection
from fencepost.worker.start import DeliveryStarter

IDLE_SECONDS_PER_CLAIM = 0.4
MAX_IDLE_SECONDS = 2.0
"""After a scan of all subscriptions finds nothing, the wait grows with the scan's number of claims.

Thousands of idle subscriptions thus put little load on the database. A fan-out in this worker or an
upcoming due time ends the wait early.
"""

NO_FREE_SLOT_WAIT_SECONDS = 0.5
"""The wait before the next claim when no request slot is free. A freed slot ends the wait early."""

MIN_WAIT_SECONDS = 0.02
"""Minimum wait for a due time or a rate-limit token, so that deliveries are claimed in batches."""

MAX_BATCH_SIZE = 400

FAN_OUT_LOCK_WAIT_SECONDS = 0.1
"""How long the fan-out waits for a claim to end before it goes on without leasing."""

MIN_SUBSCRIPTIONS_PER_CLAIM = 16
SUBSCRIPTIONS_PER_CLAIM = 200
SUBSCRIPTIONS_PER_IDLE_CLAIM = 1000
"""Subscriptions that one claim visits: more when idle, fewer when the first few fill all slots."""

BACKLOG_SEARCH_SECONDS = 0.25
"""How often subscriptions' backlogs are searched for the first live (newly published) delivery."""

BACKLOGS_PER_SEARCH = 100

BACKLOG_AFTER_GAP_SECONDS = 10.0
"""A worker that could not claim for this long treats what has piled up as a backlog."""

THROTTLED_REPLAYS_PER_CLAIM: Final = 50
THROTTLED_INTERVAL_SECONDS: Final = 1.0
"""While replays are throttled, only one small claim in each interval may take replayed deliveries.

That sample shows whether receivers have recovered, and hardly delays live deliveries.
"""

THROTTLE_DURATION_SECONDS: Final = 5.0
"""How long a replay batch keeps the throttle on. Other background work may delay the next batch."""

_NO_CAPACITY: Final = FreeCapacity(slots=0, share=0)


def next_subscription_limit(claims: ClaimResult) -> int:
    """Return how many subscriptions the next claim visits: twice what filled the slots just now."""
    if claims.needed is None:
        return SUBSCRIPTIONS_PER_CLAIM
    return min(SUBSCRIPTIONS_PER_CLAIM, max(MIN_SUBSCRIPTIONS_PER_CLAIM, 2 * claims.needed))


def _has_reached_limit(capacity: FreeCapacity) -> bool:
    """Return whether some limit is reached, so that any finished request may allow a new claim."""
    return (
        not capacity.may_take_suspect
        or 0 in capacity.shares.values()
        or 0 in capacity.tenant_rooms.values()
    )


class Backlogs:
    """Tracks the subscriptions that are behind, and where their live deliveries begin.

    A backlog consists of retries, released deliveries, and events published before the subscription
    was resumed or this worker could claim. No query runs unless there is a backlog.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._starts: dict[UUID, BacklogEnd] = {}
        self._live: dict[UUID, BacklogEnd] = {}
        self._since: datetime | None = None
        self._present_at = -math.inf
        self._search_at = -math.inf

    def note_able_to_claim(self) -> None:
        """Record that the worker is able to claim, even if it has no free slot right now."""
        now = self._clock()
        if now - self._present_at > BACKLOG_AFTER_GAP_SECONDS:
            self._since = None
            self._live = {}
        self._present_at = now

    def note_claim(self, claims: ClaimResult) -> None:
        """Record which subscriptions a claim found to be behind."""
        self.note_able_to_claim()
        self._since = self._since or claims.now
        for id_ in claims.behind:
            self._starts.setdefault(id_, BacklogEnd())

    def live(self, conn: Connection[Any]) -> Mapping[UUID, BacklogEnd]:
        """Return where each backlogged subscription's live deliveries start, searching if due."""
        if self._starts and self._since and self._clock() >= self._search_at:
            # Search the first subscriptions and move them to the end, so that each gets its turn.
            ids = list(islice(self._starts, BACKLOGS_PER_SEARCH))
            starts = {id_: self._starts.pop(id_) for id_ in ids}
            self._starts |= find_backlog_ends(conn, starts, since=self._since)
            self._live = {
                id_: backlog_end
                for id_, backlog_end in self._starts.items()
                if backlog_end.position is not None
            }
            self._search_at = self._clock() + BACKLOG_SEARCH_SECONDS
        return self._live


class ClaimStep:
    """Leases a batch of due deliveries and starts it.

    The fan-out's thread also leases deliveries through this class. A lock lets only one thread
    lease at a time, so that no slot is given out twice. Deliveries are started outside that lock.

    Args:
        may_claim: returns False while leases might not be renewed or outcomes not be written.
    """

    def __init__(
        self,
        db: StepConnection,
        *,
        worker_id: str,
        lease: timedelta,
        in_flight: InFlight,
        starter: DeliveryStarter,
        throttle: ReplayThrottle,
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
        self._throttle = throttle
        self._may_claim = may_claim
        self._clock = clock
        self._rng = rng
        self._backlogs = Backlogs(clock)
        self._cursor: Cursor = START_CURSOR
        self._is_new_pass = True
        self._has_tenants = False
        self._pass_is_idle = True
        self._looks = 0
        # How many tenants (key True) or subscriptions without a tenant (key False) a claim visits.
        self._visits = {False: SUBSCRIPTIONS_PER_CLAIM, True: SUBSCRIPTIONS_PER_CLAIM}
        self._due_at = math.inf
        self._turn = threading.Lock()
        self._next_turn = threading.Lock()
        self._claiming = threading.Lock()
        self._directing = threading.Lock()
        self._is_satisfied = False
        self._pass_is_tight = False
        self._is_rate_limited = False
        self._eager_until = -math.inf
        self.is_finished = threading.Event()

    def __call__(self) -> float:
        """Claim and start one batch of deliveries, and return the seconds until the next claim."""
        with self._claiming:
            self._is_satisfied = False
            self._starter.resume(self._db)
            if not self._may_claim():
                return NO_FREE_SLOT_WAIT_SECONDS
            with self._db.use() as conn:
                live = self._backlogs.live(conn)
                with self._hold_claim_lock():
                    leased, wait = self._claim(conn, live)
                if leased:
                    self._starter.start(conn, leased)
            return wait

    def direct(
        self, conn: Connection[Any], fan_out: Callable[[LeaseAllowance], FanOutResult]
    ) -> FanOutResult:
        """Run a fan-out that also leases deliveries for the free slots, and send those."""
        with self._directing:
            with self._hold_claim_lock(FAN_OUT_LOCK_WAIT_SECONDS) as has_lock:
                capacity = self._direct_room() if has_lock else _NO_CAPACITY
                result = fan_out(LeaseAllowance(capacity, self._lease, self._environment))
                if not result.claimed:
                    return result
                # Register the fan-out's leases as if a claim had taken them. If a limit left other
                # deliveries unleased, the next real claim records which limit it was.
                claims = ClaimResult(
                    tuple(result.claimed), result.now, 0, START_CURSOR, {}, None, None
                )
                leased = self._in_flight.hold(claims, until=self._starter.until)
            self._starter.start(conn, leased, result)
            return result

    @contextmanager
    def _hold_claim_lock(self, timeout: float = -1) -> Iterator[bool]:
        # Queue on a second lock first, because Python's locks are not fair: a busy thread could
        # otherwise retake the claim lock forever and starve the other thread.
        with self._next_turn:
            has_lock = self._turn.acquire(timeout=timeout)
        try:
            yield has_lock
        finally:
            if has_lock:
                self._turn.release()

    def _direct_room(self) -> FreeCapacity:
        if (
            self._starter.has_interrupted_batch
            or self._starter.is_stopping()
            or not self._may_claim()
        ):
            return _NO_CAPACITY
        capacity = self._free_capacity(MAX_BATCH_SIZE)
        # Leave half of the slots to the claim step if older deliveries may be waiting for them.
        slots = capacity.slots if self._is_satisfied else capacity.slots // 2
        # Cap the slots that the fan-out may fill, because its SQL limits neither all tenants
        # together nor the subscriptions without a tenant.
        if self._has_tenants:
            slots = min(slots, self._in_flight.free_slots_without_tenant)
        return replace(capacity, slots=slots)

    @property
    def expects_work(self) -> bool:
        """Whether the last scan of all subscriptions found work, or a delivery is due soon."""
        is_due_soon = self._due_at - self._clock() <= MAX_IDLE_SECONDS
        return is_due_soon or self._is_rate_limited or not self._pass_is_idle

    @property
    def is_waiting_for_capacity(self) -> bool:
        """Whether a free slot or a written outcome could give the next claim something to do."""
        is_eager = self._in_flight.has_eased or self._clock() < self._eager_until
        return is_eager or not self._is_satisfied

    def _claim(
        self, conn: Connection[Any], backlog_ends: Mapping[UUID, BacklogEnd]
    ) -> tuple[Sequence[ClaimedDelivery], float]:
        """Run one claim. Return the leased deliveries and the seconds until the next claim."""
        limit = self._throttle.next_claim_limit()
        self._in_flight.note_subscriptions_at_limit(is_new_pass=self._is_new_pass)
        capacity = self._free_capacity(limit or MAX_BATCH_SIZE, takes_replays=limit != 0)
        if capacity.slots == 0:
            self._backlogs.note_able_to_claim()
            return (), NO_FREE_SLOT_WAIT_SECONDS
        # While the subscriptions without a tenant may start no more requests, the claim skips them,
        # and its cursor keeps its position among them.
        is_stuck = self._has_tenants and capacity.common_room == 0
        if self._is_new_pass:
            self._begin_subscription_scan(is_stuck=is_stuck)
        self._pass_is_tight |= is_stuck
        is_among_tenants = not isinstance(self._cursor, UUID)
        is_searching = self._looks > 0 and self._pass_is_idle
        claims = claim_due_deliveries(
            conn,
            worker_id=self._worker_id,
            lease=self._lease,
            room=capacity,
            cursor=self._cursor,
            visits=SUBSCRIPTIONS_PER_IDLE_CLAIM if is_searching else self._visits[is_among_tenants],
            turn=self._rng.randrange(5),
            live=backlog_ends,
            has_tenants=self._has_tenants,
            environment=self._environment,
        )
        self._backlogs.note_claim(claims)
        self._cursor = claims.cursor
        self._has_tenants = claims.has_tenants
        self._is_new_pass = claims.cursor == START_CURSOR or (
            is_stuck and isinstance(claims.cursor, UUID)
        )
        self._looks += 1
        self._is_rate_limited |= claims.ready_in is not None
        if claims.kept_back or (claims.claimed and self._in_flight.was_limited_lately):
            # For a while, claim again after every finished request. A claim could wrongly look
            # idle: it does not report a shared limit whose row another worker has locked.
            self._eager_until = self._clock() + IDLE_SECONDS_PER_CLAIM
        self._visits[is_among_tenants] = next_subscription_limit(claims)
        if claims.due_in is not None:
            self._due_at = min(self._due_at, self._clock() + claims.due_in)
        if not claims.claimed:
            return (), self._wait_after_empty_claim(claims, capacity)
        self._pass_is_idle = False
        leased = self._in_flight.take(claims, until=self._starter.until)
        return leased, self._next_wait(claims, 0)

    def _begin_subscription_scan(self, *, is_stuck: bool) -> None:
        """Reset the state that describes one pass over all subscriptions and tenants."""
        self._looks = 0
        self._due_at = math.inf
        self._pass_is_tight = False
        self._is_rate_limited = False
        self._pass_is_idle = self._cursor == START_CURSOR or is_stuck

    def _wait_after_empty_claim(self, claims: ClaimResult, capacity: FreeCapacity) -> float:
        """Return the seconds until the next claim. Idle only if no subscription had work."""
        was_pass_empty = self._is_new_pass and self._pass_is_idle
        self._pass_is_tight |= bool(claims.kept_back) or _has_reached_limit(capacity)
        self._is_satisfied = was_pass_empty and not self._pass_is_tight
        self._in_flight.take(claims, until=0)
        idle = min(MAX_IDLE_SECONDS, self._looks * IDLE_SECONDS_PER_CLAIM)
        default_wait = idle if was_pass_empty else 0
        return self._next_wait(claims, default_wait)

    def _free_capacity(self, max_slots: int, *, takes_replays: bool = True) -> FreeCapacity:
        """Return the free capacity. A subscription whose payloads wait for memory has none."""
        capacity = self._in_flight.room(max_slots, takes_replays=takes_replays)
        if waiting := self._starter.subscriptions_awaiting_memory():
            capacity = replace(capacity, shares={**capacity.shares, **dict.fromkeys(waiting, 0)})
        return capacity

    def _next_wait(self, claims: ClaimResult, default_wait: float) -> float:
        """Return the seconds until the next rate-limit token or due time, or else the default."""
        wait = default_wait
        if claims.ready_in is not None and self._is_new_pass:
            wait = min(MAX_IDLE_SECONDS, max(MIN_WAIT_SECONDS, claims.ready_in))
        if wait > 0:
            wait = min(wait, max(MIN_WAIT_SECONDS, self._due_at - self._clock()))
        return wait

    def finish(self) -> float:
        """Finish the current batches without claiming more, then set ``is_finished``."""
        with self._claiming, self._directing:
            self._starter.give_up(self._db)
        self.is_finished.set()
        return NO_FREE_SLOT_WAIT_SECONDS

    @property
    def is_done(self) -> bool:
        """Whether every claimed delivery has been sent or released."""
        return not (self._claiming.locked() or self._directing.locked()) and self._starter.is_empty


class ReplayThrottle:
    """Limits the sending of replayed deliveries while a bulk replay is requeued at full speed.

    Requeueing and sending compete for the CPU, and live deliveries would wait for both. So a replay
    without a rate is requeued first, with only a sample sent in the meantime.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._until = float("-inf")
        self._next_at = float("-inf")

    def begin(self) -> None:
        """Throttle replays, because another full-speed batch is about to follow."""
        self._until = self._clock() + THROTTLE_DURATION_SECONDS

    def end(self) -> None:
        """Stop throttling."""
        self._until = float("-inf")

    @property
    def is_open(self) -> bool:
        """Whether the next claim may take replays."""
        now = self._clock()
        return now >= self._until or now >= self._next_at

    def next_claim_limit(self) -> int | None:
        """Return the size limit of the next claim: None for no limit, 0 for no replays."""
        now = self._clock()
        if now >= self._until:
            return None
        if now < self._next_at:
            return 0
        self._next_at = now + THROTTLED_INTERVAL_SECONDS
        return THROTTLED_REPLAYS_PER_CLAIM
