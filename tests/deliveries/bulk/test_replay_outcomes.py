"""A bulk replay counts the outcomes of its deliveries."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries.states import Cause, State
from fencepost.models import Replay
from fencepost.shapes.convert import bulk_replay_json
from fencepost.store.history import deliveries
from fencepost.store.sending import bulk
from fencepost.store.sending.leases import reclaim_expired_leases
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from fencepost.worker.jobs.bulk import BulkReplayStep
from support.factories import make_deliveries, make_subscription
from support.transitions import (
    DANA,
    attempt,
    dead_letter,
    deliver,
    draft,
    fail,
    finish,
    lease,
    make_due,
    start,
)


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url) as conn:
        yield conn


def test_outcomes_are_counted_as_they_come(
    db: Connection[Any], replay_step: BulkReplayStep
) -> None:
    dead_letter(db, dead := sorted(make_deliveries(db, make_subscription(db), 6)))
    found = draft(db)
    start(db, found)
    finish(db, replay_step, found)
    leases = attempt(db, dead)
    assert len(leases) == 6
    db.rollback()

    def counts() -> tuple[int, ...]:
        db.commit()
        replay_step()
        now = bulk.get_bulk_action(db, Replay, found.id)
        db.commit()
        return now.delivered, now.failed, now.passed_on, now.in_flight

    assert counts() == (0, 0, 0, 6)
    deliver(db, make_due(db, dead[:3]))
    assert counts() == (3, 0, 0, 3)
    dead_letter(db, make_due(db, dead[3:5]))
    assert counts() == (3, 2, 0, 1)
    deliveries.discard_delivery(db, dead[3], actor=DANA)  # it failed before
    assert counts() == (3, 2, 0, 1)
    deliveries.replay_delivery(db, dead[0], actor=DANA)
    assert counts() == (2, 2, 0, 2)
    dead_letter(db, make_due(db, [dead[0]]))
    assert counts() == (2, 3, 0, 1)
    now = bulk.get_bulk_action(db, Replay, found.id)
    assert set(now.first_failures[:2]) == {dead[3], dead[4]}  # of one batch, in any order
    assert now.first_failures[2:] == [dead[0]]
    shown = bulk_replay_json(now)
    assert (shown["delivered"], shown["failed"], shown["in_flight"]) == (2, 3, 1)
    assert shown["first_failures"] == [str(id_) for id_ in now.first_failures]


def test_delivery_replayed_again_counts_for_the_later_replay(
    db: Connection[Any], replay_step: BulkReplayStep
) -> None:
    dead_letter(db, dead := make_deliveries(db, make_subscription(db), 3))
    first = draft(db)
    start(db, first)
    finish(db, replay_step, first)
    deliver(db, make_due(db, dead[:1]))
    fail(db, make_due(db, dead[1:]))
    db.commit()
    replay_step()
    second = draft(db, state=["retried", "delivered"], id=[str(dead[0]), str(dead[1])])
    start(db, second)
    finish(db, replay_step, second)
    deliver(db, make_due(db, dead[:2]))
    db.commit()
    replay_step()
    before, after = (bulk.get_bulk_action(db, Replay, one.id) for one in (first, second))
    assert (before.delivered, before.passed_on, before.in_flight) == (1, 1, 1)
    assert (after.delivered, after.passed_on, after.in_flight) == (2, 0, 0)


def test_expired_or_released_lease_does_not_count_as_a_failure(
    db: Connection[Any], replay_step: BulkReplayStep
) -> None:
    """Neither an expiry nor a release says anything about the receiver."""
    dead_letter(db, dead := make_deliveries(db, make_subscription(db), 2))
    found = draft(db)
    start(db, found)
    finish(db, replay_step, found)
    (released,) = lease(db, make_due(db, dead[:1]))
    record_lease_outcomes(
        db,
        [LeaseOutcome(released, State.LEASED, Cause.RELEASE, delay=timedelta(0), reason="limited")],
        worker_id=released.worker_id,
    )
    attempt(db, make_due(db, dead))
    db.execute("UPDATE webhook_deliveries SET lease_expires_at = now() WHERE worker_id IS NOT NULL")
    assert len(reclaim_expired_leases(db, worker_id="w-2")) == 2
    db.commit()
    replay_step()
    now = bulk.get_bulk_action(db, Replay, found.id)
    assert (now.delivered, now.failed, now.in_flight, now.first_failures) == (
        0,
        0,
        2,
        [],
    )
