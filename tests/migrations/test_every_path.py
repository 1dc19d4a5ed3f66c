"""Every path that a delivery can take between two workers, a reaper and an operator, in SQL.

The real statements run. Each step runs in a savepoint, which is rolled back once all the steps
after it are explored. A ``Place`` has only the columns that affect later steps, which
leaves a few hundred places.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from graphlib import TopologicalSorter
from typing import Any, Final, NamedTuple
from unittest.mock import patch
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries import crashes
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import FINISHED, TRANSITIONS, Cause, State
from fencepost.errors import ConflictError
from fencepost.local.postgres import EmbeddedServer
from fencepost.models import Lease, Replay
from fencepost.store.history.deliveries import discard_delivery, replay_delivery
from fencepost.store.rows import read_database_time
from fencepost.store.sending import bulk, replays
from fencepost.store.sending.backfills import draft_backfill
from fencepost.store.sending.leases import (
    FreeWorkerCapacity,
    claim_due_deliveries,
    reclaim_expired_leases,
    record_attempt_starts,
    renew_leases,
)
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from support.factories import fan_out, make_subscription, publish
from support.invariants import check
from support.transitions import take_turn

pytestmark = pytest.mark.slow

LEASE: Final = timedelta(seconds=30)
MOST: Final = 2
"""The subscription's ``max_attempts``."""

ENDS: Final = {
    State.LEASED: (Cause.RELEASE, Cause.REFUSE, Cause.FILTER),
    State.ATTEMPTED: (Cause.SUCCEED, Cause.RETRY, Cause.EXHAUST, Cause.REJECT),
}


class Row(NamedTuple):
    """A delivery's row. Only the fields before ``worker_id`` affect later steps."""

    state: State
    used: int
    expiries: int
    is_due: bool
    is_expired: bool
    is_discarded: bool
    worker_id: str | None
    fencing_token: int
    seq: int


class Hand(NamedTuple):
    """A worker's view of a delivery: its lease, and the state that it last saw."""

    lease: Lease
    state: State


class Step(NamedTuple):
    """An action of a worker, the reaper, an operator or the clock."""

    who: str
    causes: tuple[Cause, ...]
    """The step's possible causes in ``TRANSITIONS``. Empty if the state does not change."""
    take: Callable[[], Hand | None]
    """Runs the step and returns the lease holder's view, or None if no holder is alive."""


Place = tuple[Row, State | None]
"""A delivery's row without its worker and counters, and the state that its holder last saw."""


class Paths:
    """Finds every place that can be reached, and all steps between them."""

    def __init__(self, conn: Connection[Any]) -> None:
        self._conn = conn
        conn.execute(
            "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE"
            " AS $$SELECT current_setting('test.now')::timestamptz$$"
        )
        conn.execute("SELECT set_config('test.now', clock_timestamp()::text, true)")
        self.moves: set[tuple[State, Cause]] = set()
        self._withdrawn_from: set[State] = set()
        self._try_stopped_backfill()
        make_subscription(conn, max_attempts=MOST, backoff_cap_seconds=15)
        publish(conn, "a.b")
        fan_out(conn)
        (found,) = conn.execute("SELECT id FROM webhook_deliveries").fetchall()
        self._id: UUID = found[0]
        self.ways: dict[Place, list[tuple[Step, Place]]] = {}

    def explore(self, row: Row | None = None, hand: Hand | None = None) -> Place:
        """Take every possible step, recursively, and return the starting place."here" is."""
        row = row or self._row()
        here = row._replace(worker_id=None, fencing_token=0, seq=0), hand and hand.state
        if here in self.ways:
            return here
        ways = self.ways[here] = []
        self._try_what_is_stale(row)
        self._try_stopped_replay(row)
        for step in self._steps(row, hand):
            with self._conn.transaction(force_rollback=True):
                believed = step.take()
                after = self._row()
                self._judge(row, after, step)
                ways.append((step, self.explore(after, believed)))
        return here

    def _judge(self, before: Row, after: Row, step: Step) -> None:
        """Check a step's transition and trail rows against ``TRANSITIONS``."""
        if after.seq == before.seq:
            assert after[6:] == before[6:]
            return
        (cause,) = (
            cause
            for cause in step.causes
            if (move := TRANSITIONS.get((before.state, cause))) and move.to is after.state
        )
        told = self._conn.execute(
            "SELECT state FROM webhook_delivery_attempts WHERE seq > %s ORDER BY seq", (before.seq,)
        ).fetchall()
        assert tuple(state for (state,) in told) == TRANSITIONS[before.state, cause].rows
        self.moves.add((before.state, cause))
        if after.state in FINISHED:
            check(self._conn)

    def _try_what_is_stale(self, row: Row) -> None:
        """Check that no write with a stale lease, by either worker, changes the delivery."""
        with self._conn.transaction(force_rollback=True):
            for worker in ("a", "b"):
                leases = [
                    Lease(self._id, worker, token)
                    for token in range(1, row.fencing_token + 1)
                    if (worker, token) != (row.worker_id, row.fencing_token)
                ]
                attempts = [(lease, "u", 1) for lease in leases]
                record_attempt_starts(self._conn, attempts, worker_id=worker, lease=2 * LEASE)
                renew_leases(self._conn, leases, worker_id=worker, lease=2 * LEASE)
                ends = [
                    self._end(Hand(lease, state), cause)
                    for lease in leases for state, causes in ENDS.items() for cause in causes
                ]  # fmt: skip
                record_lease_outcomes(self._conn, ends, worker_id=worker)
            assert self._row() == row

    def _try_stopped_replay(self, row: Row) -> None:
        """A withdrawal leads back to the same place, so one try for each state is enough."""
        is_replayable = row.state in {State.RETRIED, *FINISHED} and not row.is_discarded
        if row.is_due or not is_replayable or row.state in self._withdrawn_from:
            return
        self._withdrawn_from.add(row.state)
        with self._conn.transaction(force_rollback=True):
            scope = DeliveryFilter(id=(self._id,), state=(row.state,))
            self._start_and_cancel(replays.draft_replay(self._conn, scope, actor="dana"))
            assert self._row().state is row.state

    def _try_stopped_backfill(self) -> None:
        conn = self._conn
        with conn.transaction(force_rollback=True):
            publish(conn, "a.b")
            fan_out(conn)
            sub = make_subscription(conn)
            self._wait(None)
            now = read_database_time(conn)
            period = {"since": now - timedelta(hours=1), "until": now}
            self._start_and_cancel(
                draft_backfill(conn, subscription_id=sub, **period, actor="dana")
            )

    def _start_and_cancel(self, draft: Replay) -> None:
        replays.start_replay(self._conn, draft.id, actor="dana", reason="r")
        take_turn(self._conn, draft.id)
        before = self._row()
        bulk.pause_resume_or_cancel(self._conn, Replay, draft.id, "cancel", actor="dana")
        causes = (Cause.RESTORE_DEAD, Cause.RESTORE_DELIVERED, Cause.RESTORE_RETRY)
        self._judge(before, self._row(), Step("operator", causes, lambda: None))

    def _steps(self, row: Row, hand: Hand | None) -> Iterator[Step]:
        if not row.is_due or (row.worker_id and not row.is_expired):
            yield Step("time", (), partial(self._wait, hand))
        if row.worker_id:
            yield Step("reaper", (Cause.EXPIRE, Cause.ABANDON), partial(self._reap, hand))
        else:
            yield Step("worker", (Cause.CLAIM,), partial(self._claim, "ab"[row.seq % 2]))
            yield Step("operator", (Cause.SEND_NOW, Cause.REPLAY), self._replay)
            yield Step("operator", (Cause.DISCARD,), self._discard)
        if hand is None:
            return
        yield Step("worker", (), lambda: None)  # the worker dies
        yield Step("heartbeat", (), partial(self._beat, hand))
        if hand.state is State.LEASED:
            yield Step("worker", (Cause.ATTEMPT,), partial(self._attempt, hand))
            yield Step("worker", (Cause.ATTEMPT,), lambda: self._attempt(hand) and hand)  # lost
        spent = Cause.RETRY if row.used >= MOST else Cause.EXHAUST
        for cause in ENDS[hand.state]:
            if cause is not spent:
                yield Step("worker", (cause,), partial(self._settle, hand, cause))

    def _wait(self, hand: Hand | None) -> Hand | None:
        """Advance the clock past any lease or retry delay."""
        self._conn.execute(
            "SELECT set_config('test.now', (fencepost_now() + interval '31 s')::text, true)"
        )
        return hand

    def _reap(self, hand: Hand | None) -> Hand | None:
        return None if reclaim_expired_leases(self._conn, worker_id="r") else hand

    def _replay(self) -> None:
        with suppress(ConflictError):
            replay_delivery(self._conn, self._id, actor="dana")

    def _discard(self) -> None:
        with suppress(ConflictError):
            discard_delivery(self._conn, self._id, actor="dana")

    def _claim(self, worker: str) -> Hand | None:
        room = FreeWorkerCapacity(slots=1, share=1)
        found = claim_due_deliveries(self._conn, worker_id=worker, lease=LEASE, room=room).claimed
        return Hand(found[0].lease, State.LEASED) if found else None

    def _beat(self, hand: Hand) -> Hand:
        lease = hand.lease
        assert not renew_leases(self._conn, [lease], worker_id=lease.worker_id, lease=LEASE)
        return hand

    def _attempt(self, hand: Hand) -> Hand:
        lease = hand.lease
        attempts = [(lease, "u", 1)]
        assert record_attempt_starts(self._conn, attempts, worker_id=lease.worker_id, lease=LEASE)
        return Hand(lease, State.ATTEMPTED)

    def _settle(self, hand: Hand, cause: Cause) -> Hand | None:
        """Record an outcome twice, as a worker does when the database's response is lost."""
        end = self._end(hand, cause)
        (settled,) = record_lease_outcomes(self._conn, [end], worker_id=hand.lease.worker_id)
        (again,) = record_lease_outcomes(self._conn, [end], worker_id=hand.lease.worker_id)
        assert not again.settled
        assert again.fenced is False or not settled.settled
        return None

    @staticmethod
    def _end(hand: Hand, cause: Cause) -> LeaseOutcome:
        delay = timedelta(seconds=9) if cause in {Cause.RETRY, Cause.RELEASE} else None
        reason = "x" if TRANSITIONS[hand.state, cause].to is State.DLQ else None
        return LeaseOutcome(hand.lease, hand.state, cause, delay=delay, reason=reason)

    def _row(self) -> Row:
        found = self._conn.execute(
            "SELECT current_state, attempt_count - budget_start, expiries,"
            " next_attempt_at <= fencepost_now(), lease_expires_at <= fencepost_now(),"
            " discarded_at IS NOT NULL, worker_id, fencing_token, seq FROM webhook_deliveries"
        ).fetchone()
        assert found is not None
        return Row(State(found[0]), *found[1:])


@pytest.fixture(scope="module")
def paths(server: EmbeddedServer, shared_database: str) -> Iterator[Paths]:
    with (
        psycopg.connect(server.superuser_url(shared_database)) as conn,
        # The same paths with fewer crashes: two are free, two wait, and the fifth is the last.
        patch.multiple(crashes, MAX_CRASHES_BEFORE_BACKOFF=2, MIN_STEPS_AFTER_CRASHES=MOST),
    ):
        found = Paths(conn)
        found.explore()
        conn.rollback()
        yield found


def test_every_declared_transition_is_reachable(paths: Paths) -> None:
    assert paths.moves == set(TRANSITIONS) - {(State.RECEIVED, Cause.SEAL)}


def test_every_path_ends_in_a_finished_state(paths: Paths) -> None:
    """Apart from operators' actions, heartbeats and releases, the graph of steps has no cycle."""
    print(len(paths.ways), "places,", sum(map(len, paths.ways.values())), "steps")
    onward = {
        here: {
            there
            for step, there in ways
            if there != here
            and step.who not in {"operator", "heartbeat"}
            and step.causes != (Cause.RELEASE,)
        }
        for here, ways in paths.ways.items()
    }
    TopologicalSorter(onward).prepare()
    assert {row.state for (row, _), ways in onward.items() if not ways} == FINISHED
