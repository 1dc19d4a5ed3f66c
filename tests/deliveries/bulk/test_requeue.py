"""Which deliveries a bulk replay requeues, and in which order."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.models import Replay
from fencepost.store.history import deliveries
from fencepost.store.history.deliveries import get_delivery, list_deliveries, read_trail
from fencepost.store.sending import bulk, replay_turns
from fencepost.worker.jobs.bulk import BulkReplayStep
from support.factories import make_deliveries, make_subscription, trail
from support.transitions import (
    DANA,
    EVE,
    dead_letter,
    deliver,
    draft,
    fail,
    finish,
    make_due,
    start,
    states,
    take_turn,
)


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url) as conn:
        yield conn


def test_replay_requeues_only_the_matching_deliveries(
    db: Connection[Any], replay_step: BulkReplayStep, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replay_turns, "MAX_DELIVERIES_PER_TURN", 3)
    sub, other = make_subscription(db), make_subscription(db)
    dead = make_deliveries(db, sub, 10)
    dead_letter(db, dead)
    dead_letter(db, others := make_deliveries(db, other, 2))
    found = draft(db, sub=[str(sub)])
    db.execute("UPDATE webhook_subscriptions SET max_attempts = 8 WHERE id = %s", (sub,))
    start(db, found)
    woken: list[bool] = []
    replay_step._on_new = lambda: woken.append(True)  # noqa: SLF001
    done = finish(db, replay_step, found)
    assert woken == [True] * 4
    assert (done.requeued, done.skipped, done.remaining) == (10, 0, 0)
    assert states(db, dead) == [State.RETRIED] * 10
    assert states(db, others) == [State.DLQ] * 2
    for one in dead:
        assert trail(db, one)[-2:] == ["REPLAYED", "RETRIED"]
        detail = read_trail(db, one)[-2].detail
        assert detail == {"operator": EVE, "reason": "repaired", "replay_id": str(found.id)}
    row = get_delivery(db, dead[0])
    assert (row.replay_id, row.max_attempts, row.budget_start) == (found.id, 8, 1)
    scope = DeliveryFilter(replay=found.id)
    assert {row.id for row in list_deliveries(db, scope).rows} == set(dead)


@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize("state", ["dlq", "delivered"])
def test_replay_requeues_oldest_or_newest_first_as_requested(
    db: Connection[Any],
    replay_step: BulkReplayStep,
    monkeypatch: pytest.MonkeyPatch,
    state: str,
    newest_first: bool,  # noqa: FBT001
) -> None:
    monkeypatch.setattr(replay_turns, "MAX_DELIVERIES_PER_TURN", 4)
    made = sorted(make_deliveries(db, make_subscription(db), 10))
    if state == "delivered":
        deliver(db, made)
    else:  # dead-letter them in reverse order of creation
        for one in reversed(made):
            dead_letter(db, make_due(db, [one]))
    found = draft(db, state=[state], newest_first=newest_first)
    start(db, found)
    finish(db, replay_step, found)
    rows = db.execute("SELECT id FROM webhook_deliveries ORDER BY next_attempt_at").fetchall()
    is_rising = newest_first == (state == "dlq")
    assert [row[0] for row in rows] == (made if is_rising else made[::-1])


def test_replay_skips_deliveries_changed_or_added_after_the_draft(
    db: Connection[Any], replay_step: BulkReplayStep
) -> None:
    sub = make_subscription(db)
    dead_letter(db, dead := make_deliveries(db, sub, 5))
    found = draft(db)
    deliveries.replay_delivery(db, dead[0], actor=DANA)
    deliveries.discard_delivery(db, dead[1], actor=DANA)
    db.commit()
    dead_letter(db, [dead[0]])  # a dead letter again, but after the draft
    dead_letter(db, late := make_deliveries(db, sub))
    db.commit()
    start(db, found)
    done = finish(db, replay_step, found)
    assert (done.eligible, done.requeued, done.skipped) == (5, 3, 2)
    assert states(db, [dead[0], dead[1], *late]) == [State.DLQ] * 3


def test_dead_letter_committed_after_the_draft_is_not_replayed(
    db: Connection[Any], superuser_url: str, replay_step: BulkReplayStep
) -> None:
    sub = make_subscription(db)
    dead_letter(db, sound := make_deliveries(db, sub))
    made = make_deliveries(db, sub, 2)
    db.commit()
    with psycopg.connect(superuser_url) as slow:
        dead_letter(slow, made)  # moved before the draft, committed after it
        found = draft(db)
        slow.commit()
    assert found.matched == 1
    start(db, found)
    assert finish(db, replay_step, found).requeued == 1
    assert states(db, [*made, *sound]) == [State.DLQ, State.DLQ, State.RETRIED]


def test_replay_handles_transaction_ids_restored_from_another_cluster(
    db: Connection[Any], replay_step: BulkReplayStep
) -> None:
    """Transaction ids in a dump may be higher than any that this cluster has assigned."""
    dead_letter(db, dead := sorted(make_deliveries(db, make_subscription(db), 4)))
    db.execute("UPDATE webhook_deliveries SET moved_in = '1000000000000' WHERE id = %s", (dead[0],))
    found = draft(db, id=[str(one) for one in dead[:2]])
    start(db, found)
    assert finish(db, replay_step, found).requeued == 2

    before = draft(db, id=[str(one) for one in dead[2:]])  # the dump
    db.execute(
        "UPDATE webhook_replays SET snapshot = '1000000000000:1000000000000:',"
        " created_at = created_at - interval '1 hour' WHERE id = %s",
        (before.id,),
    )
    db.execute(
        "UPDATE webhook_deliveries SET updated_at = updated_at - interval '2 hours' WHERE id = %s",
        (dead[2],),
    )
    start(db, before)
    assert finish(db, replay_step, before).requeued == 1
    assert states(db, dead[2:]) == [State.RETRIED, State.DLQ], "it moved after the restore"


def test_delivery_replayed_concurrently_with_its_batch_is_skipped(
    db: Connection[Any], superuser_url: str, replay_step: BulkReplayStep
) -> None:
    dead_letter(db, dead := sorted(make_deliveries(db, make_subscription(db), 3)))
    found = draft(db)
    start(db, found)
    with psycopg.connect(superuser_url) as other:
        other.execute("SELECT")
        deliveries.replay_delivery(other, dead[1], actor=DANA)
        replay_step()
    done = take_turn(db, found.id)
    assert (done.requeued, done.skipped) == (2, 1)
    assert [trail(db, one).count("REPLAYED") for one in dead] == [1, 1, 1]
    assert get_delivery(db, dead[1]).replay_id is None


def test_replay_can_select_retried_and_delivered_deliveries(
    db: Connection[Any], replay_step: BulkReplayStep
) -> None:
    sub = make_subscription(db)
    fail(db, waiting := make_deliveries(db, sub, 2))
    deliver(db, done := make_deliveries(db, sub, 2))
    found = draft(db, state=["delivered", "retried"])
    start(db, found)
    assert finish(db, replay_step, found).requeued == 4
    assert get_delivery(db, waiting[0]).budget_start == 0
    assert get_delivery(db, done[0]).budget_start == 1


def test_replay_with_few_matches_scans_in_bounded_batches(
    db: Connection[Any], replay_step: BulkReplayStep, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replay_turns, "MAX_DELIVERIES_PER_TURN", 4)
    made = sorted(make_deliveries(db, make_subscription(db), 11))
    dead_letter(db, made)
    db.execute("UPDATE webhook_deliveries SET last_status = 500 WHERE id = %s", (made[9],))
    found = draft(db, code=["500"])
    start(db, found)
    batches = 0
    while bulk.get_bulk_action(db, Replay, found.id).remaining:
        db.commit()
        replay_step()
        batches += 1
    assert batches == 3
    assert states(db, made) == [*[State.DLQ] * 9, State.RETRIED, State.DLQ]
