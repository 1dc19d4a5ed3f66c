"""Drafting and running bulk discards. Tests commit, since a draft sees only committed rows."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.models import Discard
from fencepost.store.history import deliveries
from fencepost.store.history.audit import list_actions
from fencepost.store.history.deliveries import get_delivery, read_trail
from fencepost.store.sending import bulk, discards
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.jobs.bulk import BulkDiscardStep
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import make_deliveries, make_subscription, pass_time, trail
from support.transitions import acting_as, dead_letter, deliver, fail, replay_during

DANA, EVE = "user dana", "user eve"


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url) as conn:
        yield conn


@pytest.fixture
def step(db_url: str) -> Iterator[BulkDiscardStep]:
    link = ReconnectingDbConnection(db_url, name="test discard")
    yield BulkDiscardStep(link)
    link.close()


def draft(db: Connection[Any], **params: list[str]) -> Discard:
    db.commit()
    with acting_as(db, "dashboard"):
        found = discards.draft_discard(
            db, DeliveryFilter.from_params(params), reason="obsolete", actor=DANA
        )
    db.commit()
    return found


def start(db: Connection[Any], found: Discard, **more: Any) -> Discard:
    with acting_as(db, "dashboard"):
        started = bulk.start_action(db, Discard, found.id, actor=EVE, **more)
    db.commit()
    return started


def finish(db: Connection[Any], step: BulkDiscardStep, found: Discard) -> Discard:
    now = found
    for _ in range(50):
        step()
        now = bulk.get_bulk_action(db, Discard, found.id)
        db.commit()
        if now.state == "DONE":
            return now
    raise AssertionError(now)


def test_a_draft_counts_exactly_and_touches_nothing(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    dead_letter(db, dead := make_deliveries(db, sub, 4))
    deliver(db, done := make_deliveries(db, sub, 2))
    deliveries.discard_delivery(db, dead[0], actor=DANA)
    before = {one: trail(db, one) for one in [*dead, *done]}
    found = draft(db)
    assert (found.state, found.matched, found.eligible, found.remaining) == ("DRAFT", 4, 3, 3)
    assert found.filter == {"state": ["dlq"]}
    assert found.expires_at - found.created_at == timedelta(minutes=15)
    assert {one: trail(db, one) for one in before} == before
    assert draft(db, state=["delivered"]).eligible == 0
    assert draft(db, id=[str(dead[2])]).eligible == 1
    assert draft(db, sub=[str(uuid4())]).matched == 0


def test_discard_affects_only_the_deliveries_that_its_draft_counted(
    db: Connection[Any], step: BulkDiscardStep, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discards.run_discard_batch, "__defaults__", (2,))
    other, sub = make_subscription(db), make_subscription(db)
    dead_letter(db, others := make_deliveries(db, other, 3))
    dead_letter(db, mine := make_deliveries(db, sub, 5))
    found = draft(db, sub=[str(sub)])
    dead_letter(db, late := make_deliveries(db, sub))
    start(db, found, confirm=5)
    assert step() == 0
    assert bulk.get_bulk_action(db, Discard, found.id).discarded == 2
    done = finish(db, step, found)
    assert (done.discarded, done.skipped, done.remaining) == (5, 0, 0)
    assert done.finished_at is not None
    for one in mine:
        assert get_delivery(db, one).discarded_at is not None
        assert trail(db, one)[-2:] == ["DISCARDED", "DLQ"]
        assert read_trail(db, one)[-2].detail == {"operator": EVE, "reason": "obsolete"}
    for one in [*others, *late]:
        assert get_delivery(db, one).discarded_at is None
    assert [(row.action, row.affected) for row in list_actions(db).rows] == [
        ("discard.start", 5), ("discard.draft", 0),
    ]  # fmt: skip
    db.commit()
    assert step() == USUAL_PAUSE


def test_discard_skips_a_delivery_that_was_replayed_after_the_draft(
    db: Connection[Any], step: BulkDiscardStep
) -> None:
    dead_letter(db, made := make_deliveries(db, make_subscription(db), 3))
    found = draft(db)
    deliveries.replay_delivery(db, made[0], actor=DANA)
    db.commit()
    dead_letter(db, [made[0]])  # a dead letter again, but after the draft
    db.commit()
    start(db, found)
    done = finish(db, step, found)
    assert (done.discarded, done.skipped) == (2, 1)
    assert get_delivery(db, made[0]).discarded_at is None


def test_delivery_replayed_concurrently_with_its_batch_is_skipped(
    db: Connection[Any], superuser_url: str, step: BulkDiscardStep
) -> None:
    dead_letter(db, dead := sorted(make_deliveries(db, make_subscription(db), 3)))
    found = draft(db)
    start(db, found)
    replay_during(step, superuser_url, dead[1])
    done = bulk.get_bulk_action(db, Discard, found.id)
    assert (done.state, done.discarded, done.skipped) == ("DONE", 2, 1)
    assert get_delivery(db, dead[1]).current_state is State.RETRIED


def test_discard_can_select_waiting_deliveries(db: Connection[Any], step: BulkDiscardStep) -> None:
    sub = make_subscription(db)
    fail(db, made := make_deliveries(db, sub, 2))
    waiting = make_deliveries(db, sub)
    found = draft(db, state=["encrypted", "retried"])
    assert found.eligible == 3
    start(db, found)
    assert finish(db, step, found).discarded == 3
    assert {get_delivery(db, one).current_state for one in [*made, *waiting]} == {State.DLQ}


def test_start_requires_a_reason_the_right_count_and_an_unexpired_draft(
    db: Connection[Any],
) -> None:
    dead_letter(db, make_deliveries(db, make_subscription(db), 2))
    db.commit()
    with db.transaction():
        found = discards.draft_discard(db, DeliveryFilter(), actor=DANA)
    with pytest.raises(InvalidInputError) as caught:
        bulk.start_action(db, Discard, found.id, actor=EVE)
    assert caught.value.field == "reason"
    with pytest.raises(InvalidInputError) as caught:
        bulk.start_action(db, Discard, found.id, actor=EVE, reason="obsolete", confirm=3)
    assert caught.value.field == "confirm"
    with pytest.raises(NotFoundError):
        bulk.start_action(db, Discard, uuid4(), actor=EVE)
    pass_time(db, 15 * 60)
    with pytest.raises(ConflictError, match="expired"):
        bulk.start_action(db, Discard, found.id, actor=EVE, reason="late")


def test_starting_a_discard_twice_is_idempotent(db: Connection[Any], step: BulkDiscardStep) -> None:
    dead_letter(db, (made := make_deliveries(db, make_subscription(db))))
    found = draft(db)
    first = start(db, found)
    assert start(db, found) == first
    with pytest.raises(ConflictError, match="RUNNING"):
        bulk.start_action(db, Discard, found.id, actor=EVE, reason="another")
    db.rollback()
    finish(db, step, found)
    assert start(db, found).state == "DONE"
    assert trail(db, made[0]).count("DISCARDED") == 1


def test_cancel_stops_a_discard_between_batches(
    db: Connection[Any], step: BulkDiscardStep, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discards.run_discard_batch, "__defaults__", (2,))
    dead_letter(db, dead := make_deliveries(db, make_subscription(db), 6))
    found = draft(db)
    start(db, found)
    step()
    with acting_as(db, "dashboard"):
        bulk.pause_resume_or_cancel(db, Discard, found.id, "cancel", actor=DANA)
    db.commit()
    assert step() == USUAL_PAUSE
    now = bulk.pause_resume_or_cancel(db, Discard, found.id, "cancel", actor=DANA)
    assert (now.state, now.discarded, now.remaining) == ("CANCELLED", 2, 4)
    with pytest.raises(ConflictError, match="not running"), db.transaction():
        discards.run_discard_batch(db, found)
    assert [get_delivery(db, one).discarded_at is None for one in sorted(dead)].count(True) == 4
    with pytest.raises(ConflictError, match=r"(?i)cancelled"):
        bulk.start_action(db, Discard, found.id, actor=EVE)


def test_discard_with_an_invalid_filter_fails_without_blocking_others(
    db: Connection[Any], step: BulkDiscardStep
) -> None:
    dead_letter(db, make_deliveries(db, make_subscription(db)))
    broken, sound = draft(db), draft(db)
    start(db, broken)
    start(db, sound)
    unreadable = '{"state": ["nowhere"]}'
    db.execute("UPDATE webhook_discards SET filter = %s WHERE id = %s", (unreadable, broken.id))
    db.commit()
    finish(db, step, sound)
    failed = bulk.get_bulk_action(db, Discard, broken.id)
    assert failed.state == "FAILED"
    assert "state" in (failed.failure or "")


def test_worker_skips_a_discard_that_another_worker_has_locked(
    db: Connection[Any], superuser_url: str, step: BulkDiscardStep
) -> None:
    dead_letter(db, make_deliveries(db, make_subscription(db), 3))
    found = draft(db)
    start(db, found)
    with psycopg.connect(superuser_url) as other:
        assert discards.lock_running_discard(other) is not None
        assert step() == USUAL_PAUSE
        other.rollback()
    assert finish(db, step, found).discarded == 3
