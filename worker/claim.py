"""The claim step: lease due deliveries, record their attempts and hand them to the sender."""

from __future__ import annotations

import math
import random
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import islice
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.store.fanout import Direct, fan_out_and_lease
from fencepost.store.leases import (
    FIRST,
    Claimed,
    Claims,
    Cursor,
    LiveStart,
    Room,
    SealedEndpoint,
    attempt_many,
    claim_due,
    find_live,
    read_endpoints,
    read_payloads,
)
from fencepost.store.settlements import Settlement
from fencepost.worker import hooks, metrics
from fencepost.worker.expressions import Expressions
from fencepost.worker.in_flight import InFlight
from fencepost.worker.loop import NEEDS_RECONNECT, StepConnection
from fencepost.worker.oauth import Tokens
from fencepost.worker.payloads import SMALL_BYTES, Payloads
from fencepost.worker.prepare import MOST_OPENED, UNSUPPORTED_MESSAGE, Prepared, Preparer, release
from fencepost.worker.send import Sender, unsent

LOOK_SECONDS, LONGEST_IDLE_SECONDS = 0.4, 2.0
"""Wait after an empty pass, per statement in the pass, so that thousands of idle subscriptions put
little load on the database. A local fan-out or an upcoming due time ends the wait early."""

FULL_SECONDS = 0.5
"""Wait when no slot is free. A freed slot ends it early."""

SOONEST_SECONDS = 0.02
"""Minimum wait for a due time or a rate-limit token, so that deliveries are claimed in batches."""

LARGEST_BATCH = 400

TURN_SECONDS = 0.1
"""How long the fan-out waits for a claim to end before it goes on without leasing."""

FEWEST_VISITS, VISITS, IDLE_VISITS = 16, 200, 1000
"""Subscriptions visited per statement: more when idle, fewer when the first few fill all slots."""

SEARCH_SECONDS, SEARCHED_SUBSCRIPTIONS = 0.25, 100
"""How often backlogs are searched for live deliveries, and how many of them each time."""

ABSENCE_SECONDS = 10.0
"""A worker that could not claim for this long treats what has piled up as a backlog."""

SAMPLE_SIZE: Final = 50
SAMPLE_SECONDS: Final = 1.0
"""Replays claimed per interval while throttled: enough to see whether receivers have recovered,
while live deliveries wait behind at most one such claim a second."""

THROTTLE_SECONDS: Final = 5.0
"""How long a replay batch keeps the throttle on. Other background work may delay the next batch."""


def visits_after(claims: Claims) -> int:
    """Return how many subscriptions the next claim visits: twice as many as this one needed."""
    return VISITS if claims.needed is None else min(VISITS, max(FEWEST_VISITS, 2 * claims.needed))


def _is_tight(room: Room) -> bool:
    """Return whether the end of any request may let some party start another."""
    return not room.may_take_suspect or 0 in room.shares.values() or 0 in room.tenant_rooms.values()


class Endpoints:
    """Caches sealed endpoints for as long as the database reports the same version."""

    def __init__(self) -> None:
        self._known: dict[tuple[UUID, str], SealedEndpoint] = {}

    def read(
        self, conn: Connection[Any], versions: Mapping[UUID, str]
    ) -> dict[UUID, SealedEndpoint]:
        """Return the endpoints by subscription id, each at least as new as its version."""
        found = {key[0]: known for key in versions.items() if (known := self._known.get(key))}
        if len(found) < len(versions):
            if len(self._known) > MOST_OPENED:
                self._known.clear()
            for id_, sealed in read_endpoints(conn, versions.keys() - found.keys()).items():
                found[id_] = sealed
                if not sealed.is_tenant_paused:  # resuming the tenant changes no version
                    self._known[id_, versions[id_]] = sealed
        return found


class Backlogs:
    """Tracks the subscriptions that are behind, and where their live deliveries begin.

    A backlog consists of retries, released deliveries, and events published before the subscription
    was resumed or this worker could claim. No query runs unless there is a backlog.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._starts: dict[UUID, LiveStart] = {}
        self._live: dict[UUID, LiveStart] = {}
        self._since: datetime | None = None
        self._present_at = self._search_at = -math.inf

    def note_presence(self) -> None:
        """Record that the worker is working, even if it has no room to claim."""
        now = self._clock()
        if now - self._present_at > ABSENCE_SECONDS:
            self._since, self._live = None, {}
        self._present_at = now

    def note_claim(self, claims: Claims) -> None:
        """Record which subscriptions a claim found to be behind."""
        self.note_presence()
        self._since = self._since or claims.now
        for id_ in claims.behind:
            self._starts.setdefault(id_, LiveStart())

    def live(self, conn: Connection[Any]) -> Mapping[UUID, LiveStart]:
        """Return where live deliveries wait behind backlogs, after a new search if one is due."""
        if self._starts and self._since and self._clock() >= self._search_at:
            # Those that are still behind go to the end, so that all are searched in turn.
            ids = list(islice(self._starts, SEARCHED_SUBSCRIPTIONS))
            starts = {id_: self._starts.pop(id_) for id_ in ids}
            self._starts |= find_live(conn, starts, since=self._since)
            self._live = {id_: at for id_, at in self._starts.items() if at.position is not None}
            self._search_at = self._clock() + SEARCH_SECONDS
        return self._live


class Claim:
    """Claims and prepares a batch, records its attempts, then sends it.

    The fan-out's thread starts batches too, through ``direct``. The two take turns, so that no slot
    is given out twice.

    Args:
        settle: receives the leases that end without a request.
        may_claim: returns False while leases might not be renewed or outcomes not be written.
        patience: the usual deadline plus a margin, in seconds. A subscription's own is added.
    """

    def __init__(
        self,
        db: StepConnection,
        *,
        worker_id: str,
        lease: timedelta,
        in_flight: InFlight,
        preparer: Preparer,
        payloads: Payloads,
        expressions: Expressions,
        tokens: Tokens,
        sender: Sender,
        settle: Callable[[Settlement], None],
        throttle: ReplayThrottle,
        may_claim: Callable[[], bool],
        is_stopping: Callable[[], bool],
        patience: float,
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        self._db = db
        self._worker_id = worker_id
        self._lease = lease
        self._in_flight = in_flight
        self._preparer = preparer
        self._payloads = payloads
        self._expressions = expressions
        self._tokens = tokens
        self._sender = sender
        self._settle = settle
        self._throttle = throttle
        self._may_claim = may_claim
        self._is_stopping = is_stopping
        self._patience = patience
        self._clock = clock
        self._rng = rng
        self._backlogs = Backlogs(clock)
        self._cursor: Cursor = FIRST
        self._is_new_pass = True
        self._has_tenants = False
        self._pass_is_idle = True
        self._looks = 0
        self._visits = {False: VISITS, True: VISITS}  # by whether it is the tenants' turn
        self._due_at = math.inf
        self._taken: Sequence[Claimed] = ()
        self._until = 0.0
        self._ready: list[Prepared] = []
        self._endpoints = Endpoints()
        self._turn, self._next_turn = threading.RLock(), threading.Lock()
        self._is_satisfied = self._pass_is_tight = False
        self._eager_until = -math.inf
        self.is_finished = threading.Event()

    def __call__(self) -> float:
        """Start one batch and return the seconds until the next."""
        with self._next_turn:  # locks are not fair, and a busy loop would never let the fan-out in
            self._turn.acquire()
        try:
            return self._claim()
        finally:
            self._turn.release()

    def direct(self, conn: Connection[Any], batch: int) -> Direct:
        """Fan out fewer than ``batch`` events, and send those deliveries that need not wait."""
        with self._next_turn:
            has_turn = self._turn.acquire(timeout=TURN_SECONDS)
        try:
            room = Room(slots=0, share=0)
            if has_turn and not self._has_batch and self._may_claim() and not self._is_stopping():
                room = self._room(LARGEST_BATCH)
                if not self._is_satisfied:  # others may be waiting for these slots
                    room = replace(room, slots=room.slots // 2)
                if self._has_tenants:  # it has no limit for several tenants, nor for those without
                    room = replace(room, slots=min(room.slots, self._in_flight.common_slots))
            made = fan_out_and_lease(
                conn, worker_id=self._worker_id, lease=self._lease, room=room, batch=batch
            )
            if made.outcome == "done" and made.events:
                hooks.reach("fanned_out", made)
            if made.claimed:
                # If any must wait, a claim follows and notes why.
                claims = Claims(tuple(made.claimed), made.now, 0, FIRST, {}, None, None)
                self._take(self._in_flight.hold, claims)
                self._advance(conn, made)
            return made
        finally:
            if has_turn:
                self._turn.release()

    @property
    def wants_room(self) -> bool:
        """Whether a free slot or a written outcome could give the next claim something to do."""
        is_eager = self._in_flight.has_eased or self._clock() < self._eager_until
        return is_eager or not self._is_satisfied

    def _claim(self) -> float:
        self._is_satisfied = False
        if self._tokens.waiting or self._expressions.has_results:
            self._admit()
        self._resume()
        self._until = self._clock() + self._patience
        self._taken = self._payloads.take_fitting(until=self._until)
        self._resume()
        if not self._may_claim():
            return FULL_SECONDS
        limit = self._throttle.next_limit()
        self._in_flight.watch_full(is_new_pass=self._is_new_pass)
        room = self._room(limit or LARGEST_BATCH, takes_replays=limit != 0)
        if room.slots == 0:
            self._backlogs.note_presence()
            return FULL_SECONDS
        # Subscriptions without a tenant keep their place while they have no room.
        is_stuck = self._has_tenants and room.common_room == 0
        if self._is_new_pass:
            self._looks, self._due_at, self._pass_is_tight = 0, math.inf, False
            self._pass_is_idle = self._cursor == FIRST or is_stuck
        self._pass_is_tight |= is_stuck
        is_among_tenants = not isinstance(self._cursor, UUID)
        is_searching = self._looks > 0 and self._pass_is_idle
        with self._db.use() as conn:
            claims = claim_due(
                conn,
                worker_id=self._worker_id,
                lease=self._lease,
                room=room,
                cursor=self._cursor,
                visits=IDLE_VISITS if is_searching else self._visits[is_among_tenants],
                turn=self._rng.randrange(5),
                live=self._backlogs.live(conn),
                has_tenants=self._has_tenants,
            )
            self._backlogs.note_claim(claims)
            self._cursor, self._has_tenants = claims.cursor, claims.has_tenants
            self._is_new_pass = claims.cursor == FIRST or (
                is_stuck and isinstance(claims.cursor, UUID)
            )
            self._looks += 1
            if claims.kept_back or (claims.claimed and self._in_flight.was_pressed):
                # The next claim overlooks a limit if another worker has locked its flow row.
                self._eager_until = self._clock() + LOOK_SECONDS
            self._visits[is_among_tenants] = visits_after(claims)
            if claims.due_in is not None:
                self._due_at = min(self._due_at, self._clock() + claims.due_in)
            if not claims.claimed:
                # The worker is idle only if a whole pass found nothing.
                is_over = self._is_new_pass and self._pass_is_idle
                self._pass_is_tight |= bool(claims.kept_back) or _is_tight(room)
                self._is_satisfied = is_over and not self._pass_is_tight
                self._in_flight.take(claims, until=0)
                idle = min(LONGEST_IDLE_SECONDS, self._looks * LOOK_SECONDS)
                return self._next_wait(claims, idle if is_over else 0)
            self._pass_is_idle = False
            self._take(self._in_flight.take, claims)
            self._advance(conn)
        return self._next_wait(claims, 0)

    def _room(self, at_most: int, *, takes_replays: bool = True) -> Room:
        """Return the free capacity. A subscription whose payloads wait for memory has none."""
        room = self._in_flight.room(at_most, takes_replays=takes_replays)
        if waiting := self._payloads.waiting:
            none = {need.claimed.subscription_id: 0 for need in waiting.values()}
            room = replace(room, shares={**room.shares, **none})
        return room

    def _take(self, register: Callable[..., Sequence[Claimed]], claims: Claims) -> None:
        self._until = self._clock() + self._patience
        self._taken = register(claims, until=self._until)
        hooks.reach("claimed", self._taken)

    def _next_wait(self, claims: Claims, otherwise: float) -> float:
        """Return the wait until the next rate-limit token or due time, or else ``otherwise``."""
        wait = otherwise
        if claims.ready_in is not None and self._is_new_pass:
            wait = min(LONGEST_IDLE_SECONDS, max(SOONEST_SECONDS, claims.ready_in))
        if wait > 0:
            wait = min(wait, max(SOONEST_SECONDS, self._due_at - self._clock()))
        return wait

    def finish(self) -> float:
        """Finish the current batch without claiming more, then set ``is_finished``."""
        with self._turn:
            self._end([*self._expressions.give_up(), *self._tokens.give_up()])
            self._resume()
            self._end(release(claimed, "draining") for claimed in self._payloads.give_up())
        self.is_finished.set()
        return FULL_SECONDS

    @property
    def is_done(self) -> bool:
        """Whether every claimed delivery has been sent or released."""
        is_waiting = self._tokens.waiting or self._payloads.waiting
        return not (self._has_batch or is_waiting) and self._expressions.is_empty

    @property
    def _has_batch(self) -> bool:
        return bool(self._taken or self._ready)

    def _resume(self) -> None:
        """Continue a batch that waited for a token, or that a database outage interrupted."""
        if self._has_batch:
            with self._db.use() as conn:
                self._advance(conn)

    def _advance(self, conn: Connection[Any], made: Direct | None = None) -> None:
        if self._taken:
            self._prepare(conn, made)
        self._release_edited(conn)
        if self._ready:
            self._send(conn)

    def _prepare(self, conn: Connection[Any], made: Direct | None) -> None:
        claims = self._taken
        if self._is_stopping():
            self._taken = ()
            self._end(release(claimed, "draining") for claimed in claims)
            return
        try:
            if made is None:
                events = {claimed.event_id for claimed in claims}
                payloads = read_payloads(conn, events, most_bytes=SMALL_BYTES)
                endpoints = read_endpoints(conn, {claimed.subscription_id for claimed in claims})
            else:
                payloads = made.payloads
                endpoints = self._endpoints.read(conn, made.endpoint_versions)
            claims = self._taken = self._payloads.admit(conn, claims, payloads, endpoints)
            ready, set_aside = self._preparer.prepare_from(conn, claims, payloads, endpoints)
        except (psycopg.OperationalError, *NEEDS_RECONNECT):
            # Transient: keep the batch and retry for as long as its leases are renewed.
            if self._clock() > self._until:
                self._taken = ()
                self._in_flight.drop(claimed.lease for claimed in claims)
            raise
        except Exception:
            # Expired leases would turn these deliveries into suspects, so release them.
            self._taken = ()
            self._end(release(claimed, "unsupported", UNSUPPORTED_MESSAGE) for claimed in claims)
            raise
        self._taken = ()
        self._end(set_aside)
        self._admit(ready)

    def _admit(self, batch: Sequence[Prepared] = ()) -> None:
        evaluated, ended = self._expressions.admit(batch)
        self._end(ended)
        self._ready += self._tokens.admit(evaluated)

    def _release_edited(self, conn: Connection[Any]) -> None:
        """Release the deliveries whose subscription changed while they waited for a token."""
        if not (waited := [one for one in self._ready if one.has_waited]):
            return
        current = read_endpoints(conn, {one.claimed.subscription_id for one in waited})
        for one in waited:
            if current.get(one.claimed.subscription_id) != one.endpoint.sealed:
                self._ready.remove(one)
                self._end([release(one.claimed, "edited", delay=timedelta())])

    def _send(self, conn: Connection[Any]) -> None:
        """Record the attempts, then send their requests.

        If the connection fails, the write may or may not have committed, so the batch is retried.
        """
        ready, began = self._ready, self._clock()
        attempts = []
        for one in ready:
            sealed = one.endpoint.sealed
            attempts.append((one.claimed.lease, sealed.endpoint_masked, sealed.config_version))
        attempted = attempt_many(conn, attempts, worker_id=self._worker_id, lease=self._lease)
        hooks.reach("attempted", attempted)
        self._ready = []
        now = self._clock()
        # If this process stalled for a whole lease, another worker may be sending these by now.
        is_late = now - began >= self._lease.total_seconds()
        for one in ready:
            row = attempted.get(one.claimed.lease.delivery_id)
            if row is None:
                metrics.FENCED_OUT.inc()
                self._in_flight.drop([one.claimed.lease])  # the lease was lost
            elif row.is_repeat:
                self._end([unsent(one, "the database went away")])
            elif is_late:
                self._end([unsent(one, "the lease ran out")])
            else:
                patience = self._patience + (one.endpoint.sealed.deadline_seconds or 0)
                self._in_flight.extend(one.claimed.lease, until=now + patience)
                self._sender.send(one, row)

    def _end(self, settlements: Iterable[Settlement]) -> None:
        for settlement in settlements:
            self._in_flight.hand_over(settlement.lease)
            self._settle(settlement)


class ReplayThrottle:
    """Holds most replays back while this process requeues at full speed.

    Requeueing and sending compete for the CPU, and live deliveries would wait for both. So a replay
    without a rate is requeued first, with only a sample sent in the meantime.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._until = self._next_at = float("-inf")

    def begin(self) -> None:
        """Throttle replays, because another full-speed batch is about to follow."""
        self._until = self._clock() + THROTTLE_SECONDS

    def end(self) -> None:
        """Stop throttling."""
        self._until = float("-inf")

    @property
    def is_open(self) -> bool:
        """Whether the next claim may take replays."""
        now = self._clock()
        return now >= self._until or now >= self._next_at

    def next_limit(self) -> int | None:
        """Return the size limit of the next claim: None for no limit, 0 for no replays."""
        now = self._clock()
        if now >= self._until:
            return None
        if now < self._next_at:
            return 0
        self._next_at = now + SAMPLE_SECONDS
        return SAMPLE_SIZE
