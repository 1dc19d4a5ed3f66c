"""The producer's trace context is stored with the event and sent to the receiver."""

import logging
from collections.abc import Iterator
from typing import Any, Final

import psycopg
import pytest
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, use_span
from psycopg import Connection

from fencepost import publish
from fencepost.encryption.keyring import Keyring
from fencepost.producer import Producer
from fencepost.worker.worker import Worker
from support import libraries
from support.dumps import RELEASES, Dump
from support.factories import subscribe
from support.receiver import Answer, Receiver, in_turn
from support.samples import INVALID, TRACE, VALID
from support.workers import WorkerThread

TRACED: Final = VALID[0]
OTHER: Final = TRACED.replace("0af7", "1bf8")


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


def traces(db: Connection[Any]) -> list[str | None]:
    """Return the traceparent of every event, in publish order."""
    rows = db.execute(
        "SELECT e.traceparent FROM webhook_tenant_outbox o"
        " JOIN webhook_events e ON e.id = o.event_id"
        " ORDER BY o.id"
    )
    return [row[0] for row in rows]


def states(db):
    rows = db.execute(
        "SELECT e.tracestate FROM webhook_tenant_outbox o"
        " JOIN webhook_events e ON e.id = o.event_id"
        " ORDER BY o.id"
    )
    return [row[0] for row in rows]


@pytest.mark.parametrize("name", sorted(libraries.LIBRARIES.keys() - {"sql"}))
def test_traceparent_applies_to_later_events_in_the_transaction(
    db: Connection[Any], db_url: str, keyring: Keyring, name: str
) -> None:
    producer = Producer(keyring)
    with libraries.LIBRARIES[name](db_url) as transaction:
        transaction.publish("a.b", {}, producer=producer)
        transaction.publish("a.b", {}, producer=producer, traceparent=OTHER, idempotency_key="k")
        transaction.publish("a.b", {}, producer=producer)
        transaction.execute(f"SET LOCAL fencepost.traceparent = '{TRACED}'")
        transaction.publish("a.b", {}, producer=producer)
        transaction.publish("a.b", {}, producer=producer, traceparent=INVALID[-1])
    with libraries.LIBRARIES[name](db_url) as transaction:
        transaction.publish("a.b", {}, producer=producer)
    assert traces(db) == [None, OTHER, OTHER, TRACED, TRACED, None]


@pytest.mark.parametrize("name", sorted(libraries.LIBRARIES.keys() - {"sql"}))
def test_a_tracestate_stays_with_its_parent(db, db_url, keyring, name):
    with libraries.LIBRARIES[name](db_url) as transaction:
        for trace in (
            {"traceparent": 7.5, "tracestate": "a=0"},
            {"traceparent": TRACED, "tracestate": "a=1,b=\0"},
            {},
            {"traceparent": OTHER},
        ):
            transaction.publish("a.b", {}, producer=Producer(keyring), **trace)
    assert states(db) == [None, "a=1", "a=1", None]


def test_the_database_keeps_a_tracestate_printable_and_bounded(db):
    for value in ("a=1,\tb=2", "", "a=1\r\nb: 2", "a=1\n", "a=ü", "a=1," * 3000):
        with db.transaction():
            db.execute("SELECT set_config('fencepost.tracestate', %s, true)", (value,))
            db.execute("SELECT webhook_publish('a.b', '{}')")
    assert states(db) == ["a=1,\tb=2", *[None] * 4, "a=1," * 2048 + "a"]


def test_current_opentelemetry_span_is_the_default_traceparent(
    db: Connection[Any], db_url: str, keyring: Keyring
) -> None:
    span = NonRecordingSpan(
        SpanContext(int(TRACE, 16), 0xB7AD6B7169203331, is_remote=False, trace_flags=TraceFlags(1))
    )
    with psycopg.connect(db_url) as conn, use_span(span):
        publish(conn, "a.b", {}, producer=Producer(keyring))
        publish(conn, "a.b", {}, producer=Producer(keyring), traceparent=OTHER)
    with psycopg.connect(db_url) as conn:
        publish(conn, "a.b", {}, producer=Producer(keyring))
    assert traces(db) == [TRACED, OTHER, None]


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES[RELEASES.index("0.3.0") :])  # the first with tenants
def test_a_producer_may_be_upgraded_before_the_schema(release: str, fresh_database: Any) -> None:
    dump = Dump(release)
    with fresh_database("template0") as url:
        dump.restore(url)
        with psycopg.connect(url) as conn:
            producer = Producer(dump.keyring)
            assert publish(conn, "a.b", {}, producer=producer, traceparent=TRACED, tracestate="a=1")


def test_database_stores_valid_traceparents_and_ignores_invalid_ones(db: Connection[Any]) -> None:
    for value in (*VALID, *INVALID):
        with db.transaction():
            db.execute("SELECT set_config('fencepost.traceparent', %s, true)", (value,))
            db.execute("SELECT webhook_publish('a.b', '{}')")
    assert traces(db) == [value[:55] for value in VALID] + [None] * len(INVALID)


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["requests", "native"])
def test_every_attempt_sends_the_trace_headers_and_logs_the_trace_id(
    db: Connection[Any],
    db_url: str,
    settings: Any,
    endpoint_keyring: Keyring,
    caplog: pytest.LogCaptureFixture,
    transport: str,
) -> None:
    caplog.set_level(logging.INFO, "fencepost.worker.sending.send")
    answers = in_turn(Answer(500), Answer(204))  # for each event
    with (
        Receiver(answers) as receiver,
        WorkerThread(Worker(settings(db_url, transport=transport))),
    ):
        subscribe(db, endpoint_keyring, receiver.url, backoff_base_seconds=0.01)
        with db.transaction():
            db.execute(f"SET LOCAL fencepost.traceparent = '{TRACED}'".encode())
            db.execute("SET LOCAL fencepost.tracestate = 'a=1, invalid'")
            db.execute("SELECT webhook_publish('a.b', '{}')")
        first, second = receiver.wait_for(2)
        db.execute("SELECT webhook_publish('a.b', '{}')")
        *_, untraced = receiver.wait_for(4)
    assert [got.header("traceparent") for got in (first, second)] == [TRACED, TRACED]
    assert [got.header("tracestate") for got in (first, second)] == ["a=1", "a=1"]
    assert "traceparent" not in {name.lower() for name, _ in untraced.headers}
    lines = "\n".join(record.getMessage() for record in caplog.records).splitlines()
    assert [line.rpartition(" trace_id=")[2] for line in lines] == [TRACE, TRACE, "None", "None"]


@pytest.mark.slow
def test_custom_traceparent_header_replaces_the_events_trace_headers(
    db: Connection[Any], db_url: str, settings: Any, endpoint_keyring: Keyring
) -> None:
    with Receiver() as receiver, WorkerThread(Worker(settings(db_url))):
        subscribe(db, endpoint_keyring, receiver.url, headers={"TraceParent": OTHER})
        with db.transaction():
            db.execute(f"SET LOCAL fencepost.traceparent = '{TRACED}'".encode())
            db.execute("SET LOCAL fencepost.tracestate = 'a=1, invalid'")
            db.execute("SELECT webhook_publish('a.b', '{}')")
        (got,) = receiver.wait_for(1)
    assert [value for name, value in got.headers if name.lower().startswith("trace")] == [OTHER]


@pytest.mark.slow
def test_only_the_operators_own_subscriptions_get_the_tracestate(
    db, db_url, settings, keyring, endpoint_keyring
):
    with Receiver() as theirs, Receiver() as ours:
        subscribe(db, endpoint_keyring, theirs.url, tenant="acme")
        subscribe(db, endpoint_keyring, ours.url, tenant="*")
        with db.transaction():
            trace = {"traceparent": TRACED, "tracestate": "a=1"}
            publish(db, "a.b", {}, tenant="acme", producer=Producer(keyring), **trace)
        with WorkerThread(Worker(settings(db_url, tenant_allow_networks="127.0.0.0/8"))):
            requests = [each.wait_for(1)[0] for each in (theirs, ours)]
    assert [
        {name: value for name, value in each.headers if name.lower().startswith("trace")}
        for each in requests
    ] == [{"traceparent": TRACED}, trace]
