"""PostgreSQL commits a worker's statement, but the connection drops before the response."""

from collections.abc import Callable, Iterator
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.worker.worker import Worker
from support.factories import subscribe, trail
from support.invariants import check
from support.network import Line
from support.receiver import Answer, Receiver
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow

EVENTS = 5

# For each statement, a piece of SQL that only it contains.
STATEMENTS = {
    "claim": "WITH RECURSIVE",
    "payloads": "AS m(event_id)",
    "endpoints": "AS is_removed",
    "attempt": "attempt_count = d.attempt_count + 1",
    "settle": "SET current_state = 'DELIVERED'",
    "renew": "renewed AS (",
    "beat": "ON CONFLICT (worker_id) DO UPDATE",
}


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


Start = Callable[..., WorkerThread]


@pytest.fixture
def run(settings: Any) -> Start:
    def start(url: str, **chosen: object) -> WorkerThread:
        return WorkerThread(Worker(settings(url, **{"lease_seconds": 1.5, **chosen})))

    return start


def publish(db: Connection[Any], count: int = EVENTS) -> list[UUID]:
    rows = db.execute(
        "SELECT webhook_publish('invoice.paid', '{}') FROM generate_series(1, %s)", (count,)
    ).fetchall()
    return [row[0] for row in rows]


def in_state(db: Connection[Any], state: str) -> int:
    row = db.execute(
        "SELECT count(*) FROM webhook_deliveries WHERE current_state = %s", (state,)
    ).fetchone()
    assert row is not None
    return int(row[0])


def hold_back(db: Connection[Any], run: Start, url: str, sub: UUID) -> None:
    """Fan events out while their subscription is paused, then resume it."""
    db.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'x' WHERE id = %s",
        (sub,),
    )
    publish(db)
    with run(url):
        eventually(lambda: in_state(db, "ENCRYPTED") == EVENTS)
    db.execute(
        "UPDATE webhook_subscriptions SET state = 'active', paused_reason = NULL WHERE id = %s",
        (sub,),
    )


@pytest.mark.parametrize("statement", list(STATEMENTS))
def test_lost_database_response_neither_loses_nor_duplicates_a_delivery(
    db: Connection[Any], db_url: str, run: Start, endpoint_keyring: Keyring, statement: str
) -> None:
    phrase = STATEMENTS[statement]
    with Receiver(Answer(delay=1 if statement == "renew" else 0)) as receiver:
        sub, _ = subscribe(db, endpoint_keyring, receiver.url)
        hold_back(db, run, db_url, sub)
        with Line(db_url) as line:
            line.lose_the_answer_to(phrase)
            with run(line.url) as running:
                eventually(lambda: in_state(db, "DELIVERED") == EVENTS)
                assert running.end() == 0
            assert line.severed == [phrase.encode()]
        check(db, receiver.requests)
        assert len(receiver.requests) == EVENTS
    if statement != "claim":  # the worker never learns of those leases, so they expire
        row = db.execute(
            "SELECT count(*) FROM webhook_delivery_attempts WHERE state = 'LEASE_EXPIRED'"
        ).fetchone()
        assert row == (0,)
    used = db.execute("SELECT DISTINCT attempt_count - budget_start FROM webhook_deliveries")
    assert used.fetchall() == [(1,)]
    assert db.execute("SELECT count(*) FROM webhook_fenced_writes").fetchone() == (0,)


def test_fan_out_is_not_repeated_after_a_lost_commit_response(
    db: Connection[Any], db_url: str, run: Start, endpoint_keyring: Keyring
) -> None:
    with Receiver() as receiver:
        subscribe(db, endpoint_keyring, receiver.url)
        publish(db)
        with Line(db_url) as line:
            line.lose_the_answer_to("COMMIT")
            with run(line.url):
                eventually(lambda: in_state(db, "DELIVERED") == EVENTS)
            assert line.severed == [b"COMMIT"]
        check(db, receiver.requests)
        assert len(receiver.requests) == EVENTS


def test_leases_are_reclaimed_once_despite_a_lost_database_response(
    db: Connection[Any], db_url: str, run: Start, endpoint_keyring: Keyring
) -> None:
    with Receiver() as receiver:
        sub, _ = subscribe(db, endpoint_keyring, receiver.url)
        hold_back(db, run, db_url, sub)
        db.execute(
            "WITH held AS (UPDATE webhook_deliveries SET current_state = 'LEASED', worker_id = 'x',"
            " seq = seq + 1, fencing_token = 1, lease_expires_at = now() RETURNING id, seq)"
            " INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, worker_id,"
            " fencing_token) SELECT id, seq, 'LEASED', 'x', 1 FROM held"
        )
        with Line(db_url) as line:
            line.lose_the_answer_to("AS from_state FROM")
            with run(line.url):
                eventually(lambda: in_state(db, "DELIVERED") == EVENTS)
            assert line.severed == [b"AS from_state FROM"]
        check(db, receiver.requests)
    for (id_,) in db.execute("SELECT id FROM webhook_deliveries").fetchall():
        assert trail(db, id_).count("LEASE_EXPIRED") == 1
