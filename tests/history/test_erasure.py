"""Erasing an event deletes its payload and responses, and keeps its trails."""

from collections.abc import Iterator
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries.filters import AuditLogFilter
from fencepost.errors import ConflictError, NotFoundError
from fencepost.models import Event
from fencepost.store.history import deliveries
from fencepost.store.history.audit import list_actions
from fencepost.store.history.events import erase_event, get_event
from support.factories import fan_out, make_subscription, publish, trail
from support.transitions import acting_as, attempt, dead_letter


@pytest.fixture
def db(superuser: Connection[Any]) -> Iterator[Connection[Any]]:
    with superuser.transaction(force_rollback=True):
        yield superuser


@pytest.fixture
def event(db: Connection[Any]) -> UUID:
    """An event that has been fanned out to one subscription."""
    make_subscription(db)
    (made,) = publish(db, "a.b")
    fan_out(db)
    return made


def delivery_of(db: Connection[Any], event: UUID) -> UUID:
    row = db.execute("SELECT id FROM webhook_deliveries WHERE event_id = %s", (event,)).fetchone()
    assert row is not None
    return UUID(str(row[0]))


def erase(db: Connection[Any], event: UUID) -> Event:
    with acting_as(db, "dashboard"):
        return erase_event(db, event, actor="user dana", reason="asked to")


def count(db: Connection[Any], table: str) -> int:
    row = db.execute(f"SELECT count(*) FROM webhook_{table}").fetchone()
    assert row is not None
    return int(row[0])


def test_erasure_deletes_payload_and_responses_and_keeps_the_trail(
    db: Connection[Any], event: UUID
) -> None:
    delivery = delivery_of(db, event)
    dead_letter(db, [delivery])
    db.execute(
        "INSERT INTO webhook_responses (delivery_id, attempt, sealed) VALUES (%s, 1, 'sealed')",
        (delivery,),
    )
    before = trail(db, delivery)
    erased = erase(db, event)
    assert erased.erased_at is not None
    assert count(db, "payloads") == count(db, "responses") == 0
    assert trail(db, delivery) == before
    with pytest.raises(ConflictError, match="erased"):
        deliveries.replay_delivery(db, delivery, actor="user dana")
    erase(db, event)
    assert get_event(db, event) == erased, "a second erasure changes nothing"
    (logged,) = list_actions(db, AuditLogFilter(action="event.erase")).rows
    assert (logged.actor, logged.target) == ("user dana", str(event))
    assert logged.params == {"reason": "asked to", "bytes": 2, "answers": 1}


def test_event_cannot_be_erased_while_a_request_is_in_flight(
    db: Connection[Any], event: UUID
) -> None:
    attempt(db, [delivery_of(db, event)])
    with pytest.raises(ConflictError, match="being sent"):
        erase(db, event)
    assert count(db, "payloads") == 1


def test_event_cannot_be_erased_before_fan_out(db: Connection[Any]) -> None:
    (event,) = publish(db, "a.b")
    with pytest.raises(ConflictError, match="not been fanned out"):
        erase(db, event)
    assert count(db, "tenant_outbox") == 1


def test_erasure_does_not_wait_for_a_fan_out_whose_deliveries_it_would_not_see(superuser_url):
    with (
        psycopg.connect(superuser_url, autocommit=True) as db,
        psycopg.connect(superuser_url) as worker,
    ):
        (event,) = publish(db, "a.b")
        db.execute("SET lock_timeout = '100ms'")
        worker.execute("SELECT FROM webhook_events FOR UPDATE")
        fan_out(worker)
        with pytest.raises(ConflictError, match="not been fanned out"), db.transaction():
            erase(db, event)


def test_erasing_an_unknown_event_raises_not_found(db: Connection[Any]) -> None:
    with pytest.raises(NotFoundError):
        erase(db, UUID(int=1))


def test_a_producer_may_not_erase(db: Connection[Any], event: UUID) -> None:
    with pytest.raises(psycopg.errors.InsufficientPrivilege), acting_as(db, "producer"):
        erase_event(db, event, actor="user dana")
