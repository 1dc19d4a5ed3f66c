"""Retention deletes old, finished events with all their rows, and keeps unfinished events whole."""

import itertools
from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.store.history import deliveries
from fencepost.store.history.retention import (
    DeletedRowCounts,
    delete_expired_events,
    delete_expired_trails,
)
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.jobs.retention import DeleteOldDeliveriesStep
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import fan_out, make_subscription, pass_time, publish, trail
from support.invariants import check
from support.transitions import acting_as, dead_letter, deliver

KEEP = timedelta(days=30)
DAYS = 24 * 3600.0
NOTHING = DeletedRowCounts(0, 0, is_over=True)


def deliveries_of(db: Connection[Any], event: UUID) -> list[UUID]:
    rows = db.execute("SELECT id FROM webhook_deliveries WHERE event_id = %s ORDER BY id", (event,))
    return [row[0] for row in rows]


def left(db: Connection[Any]) -> dict[str, int]:
    """Count the rows of each table that holds events or their deliveries."""
    tables = ("events", "payloads", "idempotency_keys", "deliveries", "delivery_attempts")
    return {
        table: db.execute(f"SELECT count(*) FROM webhook_{table}").fetchone()[0]  # type: ignore[index]
        for table in tables
    }


def expire(db: Connection[Any]) -> DeletedRowCounts:
    with db.transaction(), acting_as(db, "worker"):
        return delete_expired_events(db, keep=KEEP)


def expire_trails(db: Connection[Any]) -> int:
    """Finish the pass over the trail, and return its number of batches."""

    def batch() -> bool:
        with db.transaction(), acting_as(db, "worker"):
            return delete_expired_trails(db, keep=KEEP)

    return sum(iter(batch, False))


def add_orphans(db, deliveries):
    """Add trails without deliveries, as a tenant that has moved away leaves them."""
    db.execute(
        "INSERT INTO webhook_delivery_attempts (delivery_id, seq, state) SELECT d.id, seq, 'LEASED'"
        " FROM (SELECT fencepost_uuid7(fencepost_now()) AS id FROM generate_series(1, %s)) d,"
        " generate_series(1, 7) AS seq",
        (deliveries,),
    )


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


def make_event(db: Connection[Any], key: str | None = None) -> UUID:
    row = db.execute("SELECT webhook_publish('a.b', '{}', 'application/json', %s)", (key,))
    event = row.fetchone()
    assert event is not None
    with db.transaction():
        fan_out(db)
    return UUID(str(event[0]))


def replay(db: Connection[Any], delivery: UUID) -> None:
    with db.transaction():
        deliveries.replay_delivery(db, delivery, actor="user dana")


def test_old_finished_event_is_deleted_with_all_its_rows(db: Connection[Any]) -> None:
    make_subscription(db)
    event = make_event(db, key="invoice-1")
    deliver(db, deliveries_of(db, event))
    pass_time(db, 29 * DAYS)
    assert expire(db) == NOTHING
    pass_time(db, 31 * DAYS)
    assert expire(db) == DeletedRowCounts(1, 1, is_over=True)
    assert set(left(db).values()) == {0}
    assert make_event(db, key="invoice-1") != event  # the key expired with its event


def test_dead_letter_keeps_its_event_and_sibling_deliveries_until_discarded(
    db: Connection[Any],
) -> None:
    for _ in range(2):
        make_subscription(db)
    event = make_event(db)
    delivered, dead = deliveries_of(db, event)
    dead_letter(db, [delivered, dead])
    replay(db, delivered)
    deliver(db, [delivered])
    pass_time(db, 31 * DAYS)
    assert expire(db) == NOTHING
    assert deliveries_of(db, event) == [delivered, dead]
    with db.transaction():
        deliveries.discard_delivery(db, dead, actor="user dana")
    pass_time(db, 62 * DAYS)
    assert expire(db) == DeletedRowCounts(1, 2, is_over=True)


def test_unsent_events_are_kept(db: Connection[Any]) -> None:
    make_subscription(db)
    event = make_event(db)
    publish(db, "a.b")  # not fanned out
    pass_time(db, 400 * DAYS)
    assert expire(db) == NOTHING
    assert len(deliveries_of(db, event)) == 1
    assert left(db)["events"] == 2


def test_concurrent_replay_prevents_deletion(db: Connection[Any], superuser_url: str) -> None:
    make_subscription(db)
    event = make_event(db)
    (delivery,) = deliveries_of(db, event)
    deliver(db, [delivery])
    pass_time(db, 31 * DAYS)
    with psycopg.connect(superuser_url) as other:
        other.execute("SELECT 1")
        replay(other, delivery)
        assert expire(db) == NOTHING
    assert trail(db, delivery)[-2:] == ["REPLAYED", "RETRIED"]
    assert left(db)["payloads"] == 1


def test_dead_letter_keeps_its_trail_while_other_trails_are_deleted(db: Connection[Any]) -> None:
    make_subscription(db)
    for _ in range(8):
        publish(db, "a.b")
    with db.transaction():
        fan_out(db)
    everyone = [row[0] for row in db.execute("SELECT id FROM webhook_deliveries ORDER BY id")]
    dead_letter(db, everyone)
    dead, *others = everyone
    for other in others:
        replay(db, other)
    deliver(db, others)
    db.execute("ANALYZE webhook_delivery_attempts")
    pass_time(db, 31 * DAYS)
    assert expire(db) == DeletedRowCounts(7, 7, is_over=True)
    before = trail(db, dead)
    assert expire_trails(db)
    assert left(db)["delivery_attempts"] == len(before)
    assert trail(db, dead) == before
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="append-only"):
        db.execute("UPDATE webhook_delivery_attempts SET state = 'DELIVERED'")
    replay(db, dead)
    deliver(db, [dead])
    assert trail(db, dead)[-1] == "DELIVERED"
    check(db)


def test_orphaned_trails_are_deleted_in_batches_despite_concurrent_writers(
    db: Connection[Any], superuser_url: str
) -> None:
    add_orphans(db, 1000)
    pass_time(db, 31 * DAYS)
    add_orphans(db, 1)
    with psycopg.connect(superuser_url) as writer:
        writer.execute("LOCK TABLE webhook_delivery_attempts IN ROW EXCLUSIVE MODE")
        assert expire_trails(db) == 2
    assert left(db)["delivery_attempts"] == 7


def test_one_worker_at_a_time_expires_the_trail(db: Connection[Any], superuser_url: str) -> None:
    add_orphans(db, 1)
    pass_time(db, 31 * DAYS)
    with psycopg.connect(superuser_url) as other:
        other.execute("SELECT pg_advisory_xact_lock(hashtextextended('webhook_expire_trail', 0))")
        assert expire_trails(db) == 0
    assert expire_trails(db)


def test_retention_shorter_than_a_day_is_rejected(db: Connection[Any]) -> None:
    for expiring in (delete_expired_events, delete_expired_trails):
        with pytest.raises(psycopg.errors.InvalidParameterValue, match="at least a day"):
            expiring(db, keep=timedelta(hours=23))


def test_retention_step_repeats_until_all_expired_rows_are_deleted(
    db: Connection[Any], db_url: str
) -> None:
    make_subscription(db)
    deliver(db, deliveries_of(db, make_event(db)))
    add_orphans(db, 1)
    pass_time(db, 31 * DAYS)
    link = ReconnectingDbConnection(db_url, name="test retention")
    step = DeleteOldDeliveriesStep(link, keep=KEEP, clock=lambda: 0.0)
    waits = list(itertools.takewhile(lambda wait: wait < USUAL_PAUSE, iter(step, None)))
    link.close()
    assert waits
    assert set(left(db).values()) == {0}
