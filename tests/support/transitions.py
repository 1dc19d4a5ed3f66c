"""Moves deliveries to any state using the worker's own statements."""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any
from unittest.mock import patch
from uuid import UUID

import psycopg
from psycopg import Connection, sql
from psycopg.rows import dict_row

from fencepost.deliveries import replay_pacing
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import Cause, State
from fencepost.health.incidents import FAILURES_TO_OPEN_INCIDENT
from fencepost.models import ErrorClass, Lease, Replay
from fencepost.store.health import alerts, tracking
from fencepost.store.history import deliveries
from fencepost.store.history.deliveries import get_delivery
from fencepost.store.sending import bulk, replay_turns, replays
from fencepost.store.sending.leases import (
    ClaimedDelivery,
    FreeWorkerCapacity,
    claim_due_deliveries,
    record_attempt_starts,
)
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from fencepost.store.statistics.rollups import (
    ALL_SUBSCRIPTIONS_ID,
    RollupBatchResult,
    roll_up_new_trail_rows,
    try_lock_rollups,
)
from fencepost.worker.jobs.bulk import BulkReplayStep
from fencepost.worker.jobs.health import TrackIncidentsStep
from fencepost.worker.loop import ReconnectingDbConnection
from support import WITHOUT_ROLES
from support.factories import pass_time
from support.waiting import eventually

WORKER = "a-1"
LEASE = timedelta(seconds=30)


@contextmanager
def acting_as(conn: Connection[Any], role: str) -> Iterator[None]:
    """Temporarily switch a superuser's transaction to ``fencepost_<role>``."""
    name = "fencepost" if WITHOUT_ROLES else f"fencepost_{role}"
    conn.execute(sql.SQL("SET LOCAL ROLE {}").format(sql.Identifier(name)))
    yield
    conn.execute("RESET ROLE")


def lease(conn: Connection[Any], ids: Sequence[UUID]) -> list[Lease]:
    """Claim these deliveries, which must be the only ones due."""
    room = FreeWorkerCapacity(slots=1000, share=1000)
    claimed = claim_due_deliveries(conn, worker_id=WORKER, lease=LEASE, room=room).claimed
    assert {one.lease.delivery_id for one in claimed} == set(ids)
    return [one.lease for one in claimed]


def attempt(conn: Connection[Any], ids: Sequence[UUID]) -> list[Lease]:
    """Claim deliveries and mark them ATTEMPTED."""
    leases = lease(conn, ids)
    record_attempt_starts(
        conn, [(one, "http://r/", 1) for one in leases], worker_id=WORKER, lease=LEASE
    )
    return leases


def deliver(conn: Connection[Any], ids: Sequence[UUID]) -> None:
    """Make the next attempt succeed."""
    _settle(conn, attempt(conn, ids), Cause.SUCCEED, status=200, latency_ms=80)


def fail(conn: Connection[Any], ids: Sequence[UUID], *, delay: float = 3600, **how: Any) -> None:
    """Fail one attempt each: RETRIED, due in ``delay`` seconds."""
    wait = timedelta(seconds=delay)
    _settle(conn, attempt(conn, ids), Cause.RETRY, **_FAILED | how, delay=wait)


def dead_letter(conn: Connection[Any], ids: Sequence[UUID], *, status: int = 404) -> None:
    """Fail deliveries permanently, moving them to the DLQ."""
    error = ErrorClass.HTTP_4XX if status < 500 else ErrorClass.HTTP_5XX
    outcome = {**_FAILED, "status": status, "error": error, "reason": "http_4xx"}
    _settle(conn, attempt(conn, ids), Cause.REJECT, **outcome)


_FAILED: dict[str, Any] = {
    "status": 503,
    "latency_ms": 105,
    "error": ErrorClass.HTTP_5XX,
    "message": "HTTP 503",
}


def _settle(conn: Connection[Any], leases: Sequence[Lease], cause: Cause, **more: Any) -> None:
    settlements = [LeaseOutcome(one, State.ATTEMPTED, cause, **more) for one in leases]
    settled = record_lease_outcomes(conn, settlements, worker_id=WORKER)
    assert all(one.settled for one in settled)


# Single statements on a lease


def claim(
    db: Connection[Any], worker: str = "a", *, slots: int = 100, share: int = 100, **more: Any
) -> tuple[ClaimedDelivery, ...]:
    room = FreeWorkerCapacity(slots=slots, share=share, **more)
    return claim_due_deliveries(db, worker_id=worker, lease=LEASE, room=room).claimed


def attempt_claimed(db: Connection[Any], *claims: ClaimedDelivery) -> dict[UUID, Any]:
    worker = claims[0].lease.worker_id
    return record_attempt_starts(
        db, [(one.lease, "http://r/…", 1) for one in claims], worker_id=worker, lease=LEASE
    )


def settle(db: Connection[Any], lease: Lease, cause: Cause, **more: Any) -> tuple[bool, bool]:
    state = State.LEASED if cause in (Cause.REFUSE, Cause.RELEASE) else State.ATTEMPTED
    if cause in (Cause.RETRY, Cause.RELEASE):
        more.setdefault("delay", timedelta(seconds=15))
    if cause in (Cause.EXHAUST, Cause.REJECT, Cause.REFUSE):
        more.setdefault("reason", "test")
    (row,) = record_lease_outcomes(
        db, [LeaseOutcome(lease, state, cause, **more)], worker_id=lease.worker_id
    )
    return row.settled, row.fenced


def row_of(db: Connection[Any], id_: UUID) -> dict[str, Any]:
    with db.cursor(row_factory=dict_row) as cur:
        row = cur.execute("SELECT * FROM webhook_deliveries WHERE id = %s", (id_,)).fetchone()
    assert row is not None
    return row


def fenced(db: Connection[Any]) -> list[tuple[str, int, str]]:
    return db.execute(
        "SELECT worker_id, fencing_token, would_write FROM webhook_fenced_writes ORDER BY id"
    ).fetchall()


# Bulk replays

DANA, EVE = "user dana", "user eve"


def make_step(link: ReconnectingDbConnection) -> BulkReplayStep:
    return BulkReplayStep(link, worker_id="w-1", on_new=lambda: None)


class _WideWindows:
    """Threads may leave in any order. With a patch each, the last would restore the other's."""

    def __init__(self):
        self._lock = threading.Lock()
        self._patches = []

    @contextmanager
    def __call__(self):
        """Let replays hand over as much as to an endpoint that is known to be fast."""
        with self._lock:
            wide = patch.object(replay_pacing, "FIRST_WINDOW", replay_pacing.MAX_WINDOW)
            wide.start()
            self._patches.append(wide)
        try:
            yield
        finally:
            with self._lock:
                self._patches.pop().stop()


wide_windows = _WideWindows()


def take_turn(conn: Connection[Any], replay_id: UUID, limit: int | None = None) -> Replay:
    """Give a replay one turn with wide windows, whether or not it is due."""
    with conn.transaction(), wide_windows():
        replay = bulk.lock_action(conn, Replay, replay_id)
        conn.execute(
            "UPDATE webhook_replay_parts SET next_batch_at = '-infinity'"
            " WHERE replay_id = %s AND next_batch_at IS NOT NULL",
            (replay_id,),
        )
        return replay_turns.run_turn(conn, replay, worker_id="worker-a", limit=limit).replay


def take_turns(conn: Connection[Any]) -> None:
    """Give replays turns with wide windows, until none is due."""
    with conn.transaction(), wide_windows():
        while replay := replay_turns.lock_due_replay(conn):
            replay_turns.run_turn(conn, replay, worker_id="worker-a")


def deliver_replayed(conn: Connection[Any]) -> None:
    """Run all replays to their end, with endpoints that accept everything at once."""
    query = "SELECT delivery_id FROM webhook_replay_queue WHERE is_handed_over"
    while True:
        take_turns(conn)
        with conn.transaction():
            ids = [id_ for (id_,) in conn.execute(query)]
            if not ids:
                return
            leases = attempt(conn, ids)
            assert leases, "a replay's deliveries cannot be claimed"
            _settle(conn, leases, Cause.SUCCEED, status=200, latency_ms=80)


def draft(
    db: Connection[Any],
    *,
    rate: float | None = None,
    newest_first: bool = False,
    **params: list[str],
) -> Replay:
    db.commit()
    with acting_as(db, "dashboard"):
        found = replays.draft_replay(
            db, DeliveryFilter.from_params(params), reason="repaired", rate=rate,
            newest_first=newest_first, actor=DANA,
        )  # fmt: skip
    db.commit()
    return found


def start(db: Connection[Any], found: Replay, **more: Any) -> Replay:
    with acting_as(db, "dashboard"):
        started = replays.start_replay(db, found.id, actor=EVE, **more)
    db.commit()
    return started


def finish(db: Connection[Any], step: BulkReplayStep, found: Replay) -> Replay:
    """Hand over all of a replay's deliveries. It stays RUNNING until they have had attempts."""
    now = found
    for _ in range(50):
        with wide_windows():
            step()
        now = bulk.get_bulk_action(db, Replay, found.id)
        if not now.remaining:
            return now
    raise AssertionError(now)


def make_due(db: Connection[Any], ids: list[UUID]) -> list[UUID]:
    """Make these the only due deliveries."""
    db.execute(
        "UPDATE webhook_deliveries"
        " SET next_attempt_at"
        "   = now() + CASE WHEN id = ANY (%s) THEN '-1 h'::interval ELSE '1 h' END"
        " WHERE worker_id IS NULL AND next_attempt_at IS NOT NULL",
        (ids,),
    )
    return ids


def states(db: Connection[Any], ids: list[UUID]) -> list[State]:
    return [get_delivery(db, one).current_state for one in ids]


def replay_during(step: Callable[[], object], superuser_url: str, delivery_id: UUID) -> None:
    """Replay a delivery while a step is waiting for its lock."""
    with psycopg.connect(superuser_url) as conn:
        deliveries.replay_delivery(conn, delivery_id, actor=DANA)
        batch = threading.Thread(target=step)
        batch.start()
        waits = "SELECT FROM pg_locks WHERE NOT granted"
        eventually(lambda: conn.execute(waits).fetchone() is not None)
        conn.commit()
        batch.join()


# Rollups, which count only committed rows

ALL_ROWS = 1 << 40


def track(conn: Connection[Any]) -> None:
    """Bring the incidents up to date, as a worker."""
    with conn.transaction(), acting_as(conn, "worker"):
        assert tracking.try_lock_incidents(conn)
        while not tracking.update_incidents(conn, worker_id=WORKER).is_caught_up:
            pass


def tracker(link: ReconnectingDbConnection) -> TrackIncidentsStep:
    """Return the step that alerts and notices begin with."""
    return TrackIncidentsStep(link, worker_id=WORKER)


def make_failing(records: Any, sub: UUID) -> UUID:
    """Open an incident by ten failures of one delivery, whose retry is far off. Return its id."""
    (id_,) = records.deliveries(sub, max_attempts=2 * FAILURES_TO_OPEN_INCIDENT)
    for _ in range(FAILURES_TO_OPEN_INCIDENT):
        held = records.claim(id_)
        records.attempt(held)
        records.settle(held, 503, delay=9e6)
    track(records.conn)
    return records.value("SELECT id FROM webhook_open_incidents WHERE subscription_id = %s", sub)


def open_incident(conn: Connection[Any], sub: UUID | str) -> UUID:
    """Make an incident of a subscription's failures, however few. Return its id."""
    track(conn)
    query = (
        "UPDATE webhook_incidents SET opened_at = began_at WHERE subscription_id = %s RETURNING id"
    )
    ((id_,),) = conn.execute(query, (sub,))
    return id_


def roll(conn: Connection[Any], rows: int = ALL_ROWS) -> RollupBatchResult:
    """Bring incidents and rollups up to date, on an autocommit connection of a superuser."""
    track(conn)
    with conn.transaction():
        conn.execute("SET LOCAL ROLE fencepost_worker")
        assert try_lock_rollups(conn)
        return roll_up_new_trail_rows(conn, rows=rows)


def alerted(conn: Connection[Any]) -> list[str]:
    """Return the kinds of problem that an evaluation finds with subscriptions, and store none."""
    track(conn)
    with conn.transaction(force_rollback=True):
        alerts.open_and_close_alerts(conn, alerts.read_threshold_breaches(conn))
        query = "SELECT kind FROM webhook_alerts WHERE subscription_id <> %s"
        return [kind for (kind,) in conn.execute(query, (ALL_SUBSCRIPTIONS_ID,))]


def follow_alerts(conn: Connection[Any], seconds: float) -> None:
    """Evaluate the alerts from this time on, for the ten minutes that one takes to open."""
    for later in (0, 601):
        pass_time(conn, seconds + later)
        track(conn)
        with conn.transaction():
            alerts.open_and_close_alerts(conn, alerts.read_threshold_breaches(conn))
