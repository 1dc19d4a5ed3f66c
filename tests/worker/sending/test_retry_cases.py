"""Retry, replay and wake-up failures known from other projects, run against a whole worker."""

import socket
import threading
from collections import Counter
from collections.abc import Iterator
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.store.configuration import subscriptions
from fencepost.store.history.deliveries import replay_delivery
from fencepost.subscriptions.spec import parse_subscription_change
from fencepost.worker.worker import Worker
from support.factories import pass_time, publish, subscribe, trail
from support.invariants import check
from support.ports import free_port
from support.receiver import Answer, Receiver
from support.records import RULES
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow

HOUR = {"backoff_base_seconds": 3600, "backoff_cap_seconds": 3600}


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def worker(settings: Any, db_url: str) -> Iterator[WorkerThread]:
    with WorkerThread(Worker(settings(db_url))) as running:
        yield running


def wait_for(db: Connection[Any], state: str, *, attempts: int) -> UUID:
    """Wait for the only delivery to be in ``state`` after so many attempts."""
    row = eventually(
        lambda: db.execute(
            "SELECT id FROM webhook_deliveries WHERE current_state = %s AND attempt_count = %s",
            (state, attempts),
        ).fetchone()
    )
    assert row is not None
    return UUID(str(row[0]))


@pytest.mark.usefixtures("worker")
def test_c36_delivery_succeeds_once_dns_resolves_again(
    db: Connection[Any], endpoint_keyring: Keyring, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_back, real = threading.Event(), socket.getaddrinfo

    def look_up(host: str, *more: Any, **options: Any) -> Any:
        if host == "hooks.example.test":
            if not is_back.is_set():
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            host = "127.0.0.1"
        return real(host, *more, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with Receiver() as receiver:
        url = f"http://hooks.example.test:{receiver.port}/"
        subscribe(db, endpoint_keyring, url, max_attempts=1000)
        publish(db, "a.b")
        eventually(
            lambda: (
                db.execute(
                    "SELECT FROM webhook_delivery_attempts"
                    " WHERE state = 'FAILED' AND detail ->> 'class' = 'dns'"
                ).rowcount
                >= 3
            )
        )
        is_back.set()
        eventually(
            lambda: (
                db.execute(
                    "SELECT FROM webhook_deliveries WHERE current_state = 'DELIVERED'"
                ).rowcount
            )
        )
        check(db, receiver.requests)
    assert len(receiver.requests) == 1


@pytest.mark.usefixtures("worker")
def test_c37_each_refused_connection_is_recorded_as_a_failed_attempt(
    db: Connection[Any], endpoint_keyring: Keyring
) -> None:
    subscribe(db, endpoint_keyring, f"http://127.0.0.1:{free_port()}/", max_attempts=3)
    publish(db, "a.b")
    id_ = wait_for(db, "DLQ", attempts=3)
    told = db.execute(
        "SELECT detail ->> 'class', http_status_code, latency_ms IS NOT NULL"
        "  FROM webhook_delivery_attempts WHERE delivery_id = %s AND state = 'FAILED'",
        (id_,),
    ).fetchall()
    assert told == [("connect", None, True)] * 3
    check(db, [])


@pytest.mark.usefixtures("worker")
def test_c42_each_replay_by_hand_is_a_request_and_names_its_operator(
    db: Connection[Any], people: Connection[Any], endpoint_keyring: Keyring
) -> None:
    with Receiver(422) as receiver:
        subscribe(db, endpoint_keyring, receiver.url)
        publish(db, "a.b")
        for attempts, operator in enumerate(("dana", "eve"), 1):
            id_ = wait_for(db, "DLQ", attempts=attempts)
            with people.transaction():
                replay_delivery(people, id_, actor=operator)
        wait_for(db, "DLQ", attempts=3)
        check(db, receiver.requests)
    assert len(receiver.requests) == 3
    told = db.execute(
        "SELECT detail ->> 'operator' FROM webhook_delivery_attempts WHERE state = 'REPLAYED'"
        " ORDER BY seq"
    ).fetchall()
    assert told == [("dana",), ("eve",)]


@pytest.mark.usefixtures("worker")
def test_c43_manual_retry_does_not_start_a_second_retry_schedule(
    db: Connection[Any], people: Connection[Any], endpoint_keyring: Keyring
) -> None:
    with Receiver(503) as receiver:
        subscribe(db, endpoint_keyring, receiver.url, max_attempts=3, **HOUR)
        publish(db, "a.b")
        id_ = wait_for(db, "RETRIED", attempts=1)
        with people.transaction():
            replay_delivery(people, id_, actor="dana")
        wait_for(db, "RETRIED", attempts=2)
        pass_time(db, 3601)
        wait_for(db, "DLQ", attempts=3)
        check(db, receiver.requests)
    assert [got.header("fencepost-attempt") for got in receiver.requests] == ["1", "2", "3"]
    assert Counter(trail(db, id_))["REPLAYED"] == 1


@pytest.mark.usefixtures("worker")
def test_c99_large_payload_and_1000_events_in_one_commit_are_delivered(
    db: Connection[Any], endpoint_keyring: Keyring
) -> None:
    with Receiver() as receiver:
        subscribe(db, endpoint_keyring, receiver.url)
        eventually(lambda: db.execute("SELECT FROM webhook_workers").rowcount)
        with db.transaction():
            db.execute("SELECT webhook_publish_json('a.b', to_jsonb(repeat('x', 262142)))")
            publish(db, "a.b", 1000)
        receiver.wait_for(1001, timeout=60)
        eventually(
            lambda: (
                db.execute(
                    "SELECT FROM webhook_deliveries WHERE current_state = 'DELIVERED'"
                ).rowcount
                == 1001
            )
        )
        check(db, receiver.requests)
    assert max(len(got.body) for got in receiver.requests) == 262144


@pytest.mark.usefixtures("worker")
def test_c122_retry_uses_and_records_the_edited_url(
    db: Connection[Any], people: Connection[Any], endpoint_keyring: Keyring
) -> None:
    with Receiver() as receiver:
        receiver.script = lambda got: Answer(503, hold=True) if got.target == "/v1" else Answer(200)
        sub, _ = subscribe(db, endpoint_keyring, f"{receiver.url}/v1")
        publish(db, "a.b")
        receiver.wait_for(1)
        with people.transaction():
            now = subscriptions.lock_subscription(people, sub)
            change = parse_subscription_change({"url": f"{receiver.url}/v2"}, now, RULES)
            subscriptions.update_subscription(people, endpoint_keyring, sub, change, actor="dana")
        receiver.release()
        wait_for(db, "DELIVERED", attempts=2)
        assert [got.target for got in receiver.requests] == ["/v1", "/v2"]
        check(db, receiver.requests)
    told = db.execute(
        "SELECT detail ->> 'url' FROM webhook_delivery_attempts"
        " WHERE state = 'ATTEMPTED' ORDER BY seq"
    ).fetchall()
    assert [url for (url,) in told] == [f"{receiver.url}/v1", f"{receiver.url}/v2"]
