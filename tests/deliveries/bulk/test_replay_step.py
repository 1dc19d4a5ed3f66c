"""BulkReplayStep: concurrent workers, the replay's rate, and pause, resume and cancel."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries import replay_pacing
from fencepost.deliveries.states import State
from fencepost.errors import ConflictError
from fencepost.models import Replay
from fencepost.store.history import audit
from fencepost.store.history.audit import list_actions
from fencepost.store.sending import bulk, replay_turns, replays
from fencepost.worker.jobs.bulk import IDLE_POLL_SECONDS, BulkReplayStep
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import make_deliveries, make_subscription, stop_time, trail
from support.transitions import (
    DANA,
    EVE,
    acting_as,
    dead_letter,
    deliver_replayed,
    draft,
    finish,
    make_step,
    start,
    states,
    take_turn,
)


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url) as conn:
        yield conn


def test_starting_a_replay_twice_is_idempotent(db: Connection[Any]) -> None:
    dead_letter(db, made := make_deliveries(db, make_subscription(db)))
    found = draft(db)
    first = start(db, found, rate=5.0)
    assert start(db, found, rate=5.0) == first
    assert start(db, found) == first
    for other in ({"reason": "another"}, {"rate": 6.0}, {"newest_first": True}):
        with pytest.raises(ConflictError, match="RUNNING"):
            replays.start_replay(db, found.id, actor=EVE, **other)
        db.rollback()
    deliver_replayed(db)
    assert start(db, found).state == "DONE"
    assert trail(db, made[0]).count("REPLAYED") == 1
    assert [action.action for action in list_actions(db).rows] == ["replay.start", "replay.draft"]


def test_replay_rate_holds_across_workers_and_pauses(
    db: Connection[Any], replay_step: BulkReplayStep, db_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    dead_letter(db, make_deliveries(db, make_subscription(db), 7))
    monkeypatch.setattr(replay_pacing, "FIRST_WINDOW", 100)
    db.execute(
        "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE"
        " AS $$SELECT '2126-11-30T12:00:00Z'::timestamptz + "
        "coalesce((SELECT sum(affected) FROM webhook_operator_actions WHERE actor = 'clock'), 0)"
        " * interval '1 second'$$"
    )
    found = draft(db, rate=2.0)
    start(db, found)
    link = ReconnectingDbConnection(db_url, name="another worker")
    another = make_step(link)

    def requeued() -> int:
        count = bulk.get_bulk_action(db, Replay, found.id).requeued
        db.commit()
        return count

    def tick(seconds: int) -> None:
        audit.write_audit_entry(db, actor="clock", action="tick", target="-", affected=seconds)
        db.commit()

    replay_step()
    assert requeued() == 2
    another()
    assert requeued() == 2
    tick(1)
    another()
    replay_step()
    assert requeued() == 4
    bulk.pause_resume_or_cancel(db, Replay, found.id, "pause", actor=DANA)
    tick(3600)
    replay_step()
    bulk.pause_resume_or_cancel(db, Replay, found.id, "resume", actor=DANA)
    db.commit()
    replay_step()
    replay_step()  # the hour of the pause is not caught up on
    assert requeued() == 2  # the pause has withdrawn the first four
    link.close()


def test_replay_rate_applies_per_subscription(
    db: Connection[Any], replay_step: BulkReplayStep
) -> None:
    subs = [make_subscription(db) for _ in range(3)]
    for sub in subs:
        dead_letter(db, make_deliveries(db, sub, 5))
    found = draft(db)
    start(db, found, rate=2.0)
    stop_time(db, datetime(2026, 11, 30, 12, tzinfo=UTC))
    db.commit()
    while replay_step() == 0:
        pass
    parts = replays.list_replay_parts(db, found.id)
    assert [(part.requeued, part.is_done) for part in parts] == [(2, False)] * 3
    assert replays.summarize_replay_parts(db, found.id) == replays.ReplayPartsSummary(3, 5)


def test_replay_can_be_paused_resumed_and_cancelled(
    db: Connection[Any], replay_step: BulkReplayStep, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replay_turns, "MAX_DELIVERIES_PER_TURN", 2)
    dead_letter(db, dead := make_deliveries(db, make_subscription(db), 6))
    found = draft(db)
    start(db, found)
    replay_step()
    with acting_as(db, "dashboard"):
        assert (
            bulk.pause_resume_or_cancel(db, Replay, found.id, "pause", actor=DANA).state == "PAUSED"
        )
        assert (
            bulk.pause_resume_or_cancel(db, Replay, found.id, "pause", actor=DANA).state == "PAUSED"
        )
    db.commit()
    replay_step()
    assert (
        bulk.pause_resume_or_cancel(db, Replay, found.id, "resume", actor=DANA).state == "RUNNING"
    )
    db.commit()
    replay_step()
    assert states(db, sorted(dead)) == [State.RETRIED] * 2 + [State.DLQ] * 4
    cancelled = bulk.pause_resume_or_cancel(db, Replay, found.id, "cancel", actor=DANA)
    db.commit()
    assert cancelled.state == "CANCELLED"
    assert cancelled.finished_at is not None
    replay_step()
    take_turn(db, found.id)
    assert states(db, sorted(dead)) == [State.DLQ] * 6
    assert bulk.get_bulk_action(db, Replay, found.id).remaining == 6
    for verb in ("pause", "resume"):
        with pytest.raises(ConflictError, match=r"(?i)cancelled"):
            bulk.pause_resume_or_cancel(db, Replay, found.id, verb, actor=DANA)
    with pytest.raises(ConflictError, match=r"(?i)cancelled"):
        replays.start_replay(db, found.id, actor=DANA)
    assert [action.action for action in list_actions(db).rows] == [
        "replay.cancel", "replay.resume", "replay.pause", "replay.start", "replay.draft",
    ]  # fmt: skip


def test_concurrent_replays_alternate_batches(
    db: Connection[Any], replay_step: BulkReplayStep, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replay_turns, "MAX_DELIVERIES_PER_TURN", 1)
    subs = [make_subscription(db), make_subscription(db)]
    for sub in subs:
        dead_letter(db, make_deliveries(db, sub, 3))
    found = [draft(db, sub=[str(sub)]) for sub in subs]
    for one in found:
        start(db, one)
    for _ in range(2):
        replay_step()
    assert [bulk.get_bulk_action(db, Replay, one.id).requeued for one in found] == [2, 2]


def test_only_one_worker_can_lock_a_due_replay(db: Connection[Any], superuser_url: str) -> None:
    dead_letter(db, make_deliveries(db, make_subscription(db)))
    start(db, draft(db))
    with psycopg.connect(superuser_url) as one, psycopg.connect(superuser_url) as other:
        assert replay_turns.lock_due_replay(one) is not None
        assert replay_turns.lock_due_replay(other) is None
        one.rollback()
        assert replay_turns.lock_due_replay(other) is not None


def test_replay_with_an_invalid_filter_fails_without_blocking_others(
    db: Connection[Any], replay_step: BulkReplayStep
) -> None:
    dead_letter(db, made := make_deliveries(db, make_subscription(db)))
    broken, sound = draft(db), draft(db)
    start(db, broken)
    start(db, sound)
    db.execute('UPDATE webhook_replays SET filter = \'{"sub": "x"}\' WHERE id = %s', (broken.id,))
    db.commit()
    finish(db, replay_step, sound)
    found = bulk.get_bulk_action(db, Replay, broken.id)
    assert found.state == "FAILED"
    assert found.failure == "sub must be a UUID"
    assert trail(db, made[0]).count("REPLAYED") == 1


def test_step_returns_the_idle_interval_when_no_replay_runs(replay_step: BulkReplayStep) -> None:
    assert replay_step() == IDLE_POLL_SECONDS
