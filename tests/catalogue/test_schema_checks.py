"""Payloads are checked against the catalogue, and published types are recorded."""

import asyncio
import json
import sys
import threading
import time
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from unittest.mock import Mock
from uuid import uuid4

import psycopg
import pytest

from fencepost import (
    IdempotencyConflictError,
    InvalidInputError,
    PayloadMismatchError,
    apublish,
    connections,
    publish,
)
from fencepost.catalogue import json_schemas, schema_checker
from fencepost.catalogue.json_schemas import PayloadSchema, compile_schema, find_schema_violation
from fencepost.encryption.keyring import Keyring
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish_event_batch, validate_and_seal_events
from fencepost.store.history.events import (
    get_event,
    list_payload_check_failures,
    read_payload_check_failure,
)
from fencepost.store.history.retention import delete_expired_events
from fencepost.store.publishing.publish import publish_test_event
from fencepost.store.statistics import rollups
from fencepost.worker.jobs import payload_checks
from fencepost.worker.sending import fanout
from fencepost.worker.worker import Worker
from support import factories, libraries
from support.costly_schemas import BAD_ORDERS, GOOD_ORDER, ORDER_SCHEMA, expression
from support.factories import describe, make_subscription
from support.receiver import Receiver
from support.waiting import eventually
from support.workers import WorkerThread

TYPE = "invoice.paid"
SCHEMA = {"properties": {"total": {"type": "integer"}}, "required": ["total"]}
GOOD, BAD = b'{"total":7}', b'{"total":"secret"}'
FINDING = '$.total: the value is not of type "integer" (rule: type)'
SECOND = 10**9
BACKTRACKING = r"^(a|aa)+\1(?=c)"


@pytest.fixture
def producer(keyring):
    return Producer(keyring, clock=Mock(return_value=time.time_ns()))


def fan_out(db, keyring):
    db.execute("SET ROLE fencepost_worker")
    link = Mock(opened=0, borrow=lambda: nullcontext(db))
    fanout.FanOutStep(link, keyring=keyring, worker_id="w", on_new=Mock(), idle_wait=Mock())()
    check = payload_checks.PayloadSchemaCheckStep(link, keyring=keyring, clock=time.monotonic)
    while check() == 0:
        pass
    check.close()
    db.execute("RESET ROLE")


@pytest.mark.parametrize(
    "schema", ["{}", [], None, {"type": "text"}, {"pattern": "("}, {"$ref": "#/no"}, {"const": {1}}]
)
def test_an_invalid_schema_is_rejected(schema):
    with pytest.raises(InvalidInputError) as refused:
        compile_schema(schema)
    assert refused.value.field == "schema"


def test_a_reference_reads_neither_files_nor_urls(tmp_path):
    file = tmp_path / "schema.json"
    file.write_text("{}")
    with Receiver() as receiver:
        for address in (file.as_uri(), receiver.url):
            for keyword in ("$ref", "$schema"):
                with pytest.raises(InvalidInputError):
                    compile_schema({keyword: address})
    assert not receiver.requests


@pytest.mark.parametrize(
    ("schema", "payload", "path"),
    [
        ({"items": SCHEMA}, '[{"total":1.0},{"total":"4111"}]', "$[1].total"),
        ({"additionalProperties": SCHEMA}, '{"4111":{"total":0.5}}', "$.*.total"),
        ({**SCHEMA, "additionalProperties": False}, '{"total":1,"4111":1}', "$"),
        ({"unevaluatedProperties": False}, '{"4111":1}', "$"),
        ({"propertyNames": {"maxLength": 1}}, '{"4111":1}', "$"),
        ({"anyOf": [{"const": "€"}, {"enum": [1]}]}, "4111", "$"),
        ({"const": "€\0"}, "4111", "$"),
        ({"maximum": 2**53}, str(2**53 + 1), "$"),
        ({"maximum": 1}, "4111e99999999999999999999", "$"),
        pytest.param({"maximum": 1}, "4111" * 5000, "$", id="digits"),
        ({"maxLength": 9}, r'"4111\ud800"', "$"),
        ({"pattern": r"^(a|aa)+\1(?=c)"}, f'"{"a" * 99}4111"', "$"),
        pytest.param({"items": {"$ref": "#"}}, "[" * 9999 + "]" * 9999, "$", id="deep"),
        (True, "<a>4111</a>", "$"),
        (False, "4111", "$"),
    ],
)
def test_a_violation_message_has_the_path_but_no_payload_values(schema, payload, path):
    found = find_schema_violation(compile_schema(schema), payload.encode())
    assert found.startswith(f"{path}: ")
    assert "4111" not in found
    assert found.isascii()
    assert found.isprintable()


def test_a_mismatch_raises_in_every_library_and_leaves_the_transaction_usable(db_url, keyring):
    with psycopg.connect(db_url, autocommit=True) as conn:
        describe(conn, schema=SCHEMA, validation="refuse")
        accepted = set()
        for name in libraries.LIBRARIES.keys() - {"sql"}:
            producer = Producer(keyring)
            with libraries.LIBRARIES[name](db_url) as transaction:
                transaction.execute("SET LOCAL ROLE fencepost_producer")
                with pytest.raises(PayloadMismatchError) as refused:
                    transaction.publish(TYPE, BAD, idempotency_key="new", producer=producer)
                assert str(refused.value).endswith(FINDING)
                accepted.add((transaction.publish(TYPE, GOOD, producer=producer),))
        assert set(conn.execute("SELECT id FROM webhook_events")) == accepted


@pytest.mark.slow
def test_a_costly_payload_is_refused_and_a_valid_one_is_not(db, producer):
    describe(db, schema=ORDER_SCHEMA, validation="refuse")
    for finding, order in BAD_ORDERS.items():
        with pytest.raises(PayloadMismatchError) as refused:
            publish(db, TYPE, order, producer=producer)
        assert finding in str(refused.value)
        publish(db, TYPE, GOOD_ORDER, producer=producer)


@pytest.mark.slow
def test_an_event_loop_does_not_wait_for_a_checker(db_url, producer, monkeypatch):
    threads, run = set(), schema_checker.CheckerPool.run

    def watched(*arguments):
        threads.add(threading.current_thread())
        return run(*arguments)

    async def publish_both():
        async with await psycopg.AsyncConnection.connect(db_url) as conn:
            await apublish(conn, TYPE, GOOD_ORDER, producer=producer)
            with pytest.raises(PayloadMismatchError):
                await apublish(conn, TYPE, {"count": "x"}, producer=producer)

    monkeypatch.setattr(schema_checker.CheckerPool, "run", watched)
    with psycopg.connect(db_url) as conn:
        describe(conn, schema=ORDER_SCHEMA, validation="refuse")
    asyncio.run(publish_both())
    assert threads
    assert threading.current_thread() not in threads


@pytest.mark.slow
def test_a_shared_commit_skips_events_whose_schema_check_is_costly(db, producer):
    describe(db, schema=ORDER_SCHEMA, validation="refuse")
    events = [NewEvent(TYPE, json.dumps(each).encode()) for each in ({"count": "x"}, GOOD_ORDER)]
    costly, good = validate_and_seal_events(
        connections.join_transaction(db, writes_to=None), events, producer=producer
    )
    assert (costly, good.event) == (None, events[1])


@pytest.mark.slow
def test_a_worker_finds_the_wrong_leaf_of_a_recursive_union(db, producer, keyring):
    describe(db, schema=ORDER_SCHEMA, validation="note")
    event_id = publish(db, TYPE, {"rule": expression(12, "x")}, producer=producer)
    fan_out(db, keyring)
    assert read_payload_check_failure(db, event_id).startswith("$.rule: ")


def test_without_a_checker_a_payload_is_published_with_a_warning(db, producer, monkeypatch, caplog):
    describe(db, schema=ORDER_SCHEMA, validation="refuse")
    monkeypatch.setattr(schema_checker.CheckerPool, "run", Mock(side_effect=BlockingIOError))
    publish(db, TYPE, BAD, producer=producer)
    assert "is not checked" in caplog.text


@pytest.fixture
def slow_checks(db, producer, monkeypatch):
    """A mock that is called for each check, which takes a second on the producer's clock."""
    describe(db, schema=SCHEMA, validation="refuse")
    on_check = Mock()
    is_quickly_valid = PayloadSchema.is_quickly_valid

    def check_slowly(*arguments):
        on_check()
        producer.clock.return_value += SECOND
        return is_quickly_valid(*arguments)

    monkeypatch.setattr(PayloadSchema, "is_quickly_valid", check_slowly)
    return on_check


def test_slow_checks_do_not_leave_a_batchs_transaction_idle(
    db, superuser_url, producer, slow_checks
):
    query = "SELECT state_change FROM pg_stat_activity WHERE pid = %s"
    idle_since = []
    with psycopg.connect(superuser_url, autocommit=True) as watcher:
        slow_checks.side_effect = lambda: idle_since.extend(
            watcher.execute(query, [db.info.backend_pid]).fetchone()
        )
        assert len(publish_event_batch(db, [NewEvent(TYPE, GOOD)] * 20, producer=producer)) == 20
    assert max(map(idle_since.count, idle_since)) <= 5


def test_a_shared_commit_has_one_time_limit_for_its_checks(db, producer, slow_checks):
    events = [NewEvent(TYPE, GOOD)] * 3 + [NewEvent("has.no_schema", GOOD)]
    sealed = validate_and_seal_events(
        connections.join_transaction(db, writes_to=None), events, producer=producer
    )
    assert [each is not None for each in sealed] == [True, False, False, True]
    assert slow_checks.call_count == 1


def test_a_batch_looks_for_only_one_violation(db, keyring, producer, monkeypatch):
    publish(db, TYPE, BAD, idempotency_key="used", producer=Producer(keyring))
    describe(db, schema=SCHEMA, validation="refuse")
    find = Mock(wraps=find_schema_violation)
    monkeypatch.setattr(json_schemas, "find_schema_violation", find)
    events = [NewEvent(TYPE, BAD, idempotency_key="used")] * 3 + [NewEvent(TYPE, BAD)] * 3
    with pytest.raises(PayloadMismatchError, match="event 4"):
        publish_event_batch(db, events, producer=producer)
    assert find.call_count == 1


def test_one_mismatch_refuses_the_whole_batch(db, producer):
    describe(db, schema=SCHEMA, validation="refuse")
    good = NewEvent(TYPE, GOOD)
    with pytest.raises(PayloadMismatchError, match=r"^event 1002: "):
        publish_event_batch(db, [*[good] * 1001, NewEvent(TYPE, BAD), good], producer=producer)
    assert not db.execute("SELECT FROM webhook_events").rowcount


def test_the_content_type_neither_evades_nor_fails_the_check(db, producer):
    describe(db, schema=SCHEMA | {"additionalProperties": {"type": "number"}}, validation="refuse")
    for payload in (GOOD, b'{"total":1,"more":1e999}'):
        publish(db, TYPE, payload, content_type="application/cloudevents+json", producer=producer)
    for payload in (BAD, b"\xff", b""):
        with pytest.raises(PayloadMismatchError):
            publish(db, TYPE, payload, content_type="text/plain", producer=producer)


def test_a_stricter_schema_applies_in_five_seconds_and_a_looser_immediately(db, producer):
    publish(db, TYPE, BAD, producer=producer)
    for schema, payload in ((SCHEMA, BAD), (False, GOOD)):
        describe(db, schema=schema, validation="refuse")
        producer.clock.return_value += 5 * SECOND
        with pytest.raises(PayloadMismatchError):
            publish(db, TYPE, payload, producer=producer)
    describe(db, schema=False, validation="note")
    publish(db, TYPE, BAD, producer=producer)


def test_a_check_needs_no_round_trip(db, producer, keyring, monkeypatch):
    describe(db, schema=SCHEMA, validation="refuse")
    publish(db, TYPE, GOOD, producer=producer)
    run = Mock(wraps=connections.join_transaction(db, writes_to=None))
    monkeypatch.setattr(connections, "join_transaction", Mock(return_value=run))
    publish(db, TYPE, GOOD, producer=producer)
    assert run.call_count == 1
    run.reset_mock()
    publish(db, TYPE, GOOD, producer=Producer(keyring, clock=producer.clock))
    assert run.call_count == 3  # a new producer reads its rights and the workers' keys


@pytest.mark.parametrize("tenant", [None, "acme"])
def test_an_idempotent_repeat_returns_the_first_id_despite_a_stricter_schema(db, keyring, tenant):
    def send(payload, tenant):
        return publish(
            db, TYPE, payload, idempotency_key="k", tenant=tenant, producer=Producer(keyring)
        )

    first = send(BAD, tenant)
    describe(db, schema=SCHEMA, validation="refuse")
    assert send(BAD, tenant) == first
    with pytest.raises(IdempotencyConflictError):
        send({}, tenant)
    with pytest.raises(PayloadMismatchError):
        send(BAD, "globex")


@pytest.mark.slow
def test_note_mode_fans_out_mismatches_and_decrypts_only_checked_types(db, producer, keyring):
    make_subscription(db)
    describe(db, schema=SCHEMA, validation="note")
    describe(db, "other", schema=SCHEMA)
    events = [NewEvent(TYPE, GOOD), NewEvent(TYPE, BAD), NewEvent("other", BAD)]
    ids = [each.id for each in publish_event_batch(db, events, producer=producer)]
    watched = Mock(wraps=keyring)
    fan_out(db, watched)
    assert [read_payload_check_failure(db, id_) for id_ in ids] == [None, FINDING, None]
    assert [(each.event_id, each.message) for each in list_payload_check_failures(db, TYPE)] == [
        (ids[1], FINDING)
    ]
    assert watched.unseal_payload.call_count == 2
    assert db.execute("SELECT FROM webhook_deliveries").rowcount == 3


@pytest.mark.slow
def test_mismatches_that_a_producer_missed_are_recorded_until_events_expire(
    db, producer, keyring, monkeypatch, caplog
):
    describe(db, schema=SCHEMA | {"title": uuid4().hex}, validation="refuse")  # never compiled
    db.execute("SELECT webhook_publish(%s, %s)", (TYPE, BAD))
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "jsonschema_rs", None)
        for tenant in (None, "acme"):
            publish(db, TYPE, BAD, tenant=tenant, producer=producer)
    assert not caplog.text
    db.execute("DROP FUNCTION webhook_refusing_schema")
    publish(db, TYPE, BAD, producer=Producer(keyring))
    fan_out(db, keyring)
    assert [each.message for each in list_payload_check_failures(db, TYPE)] == [FINDING] * 4
    factories.pass_time(db, timedelta(days=3).total_seconds())
    assert delete_expired_events(db, keep=timedelta(days=1)).events == 4
    assert not list_payload_check_failures(db, TYPE)


@pytest.mark.parametrize("lacking", ["key", "schema", "time"])
def test_a_check_that_cannot_run_is_recorded_and_does_not_block_fan_out(
    db, producer, keyring, monkeypatch, lacking
):
    backtracking = {"items": {"not": {"pattern": BACKTRACKING}}}
    schema = {"key": SCHEMA, "schema": {"type": 7}, "time": backtracking}[lacking]
    describe(db, schema=schema, validation="note" if lacking == "time" else "refuse")
    payload = ["a" * 16] * 10_000 if lacking == "time" else GOOD
    event_id = publish(db, TYPE, payload, producer=producer)
    monkeypatch.setattr(payload_checks, "SECOND_TRY_CPU_LIMIT_SECONDS", 0.01)
    fan_out(db, Keyring([("other", bytes(range(32)))]) if lacking == "key" else keyring)
    assert read_payload_check_failure(db, event_id).startswith("not checked: ")
    assert get_event(db, event_id).is_fanned_out


@pytest.mark.slow
def test_a_slow_check_is_postponed_until_after_quick_checks(
    db, producer, keyring, monkeypatch, caplog
):
    describe(
        db, schema={"type": "array", "items": {"not": {"pattern": BACKTRACKING}}}, validation="note"
    )
    slow, quick = (publish(db, TYPE, each, producer=producer) for each in (["a" * 16] * 10_000, {}))
    monkeypatch.setattr(payload_checks, "SECOND_TRY_CPU_LIMIT_SECONDS", 0.01)
    fan_out(db, keyring)
    assert [each.args[1] for each in caplog.records if "findings" in each.msg] == [quick, slow]


@pytest.mark.slow
def test_a_running_worker_checks_the_payloads_of_new_events(db_url, settings, producer):
    with psycopg.connect(db_url, autocommit=True) as conn, WorkerThread(Worker(settings(db_url))):
        describe(conn, schema=SCHEMA, validation="note")
        for _ in range(2):  # the second event must wake the idle step
            with conn.transaction():
                event_id = publish(conn, TYPE, BAD, producer=producer)
            assert eventually(partial(read_payload_check_failure, conn, event_id)) == FINDING


def test_published_types_include_history_and_late_events(db, producer, monkeypatch):
    def record(seconds):
        factories.pass_time(db, seconds)
        db.execute("SET ROLE fencepost_worker")
        for _ in range(4):
            rollups.roll_up_new_trail_rows(db)
        db.execute("RESET ROLE")
        return dict(db.execute("SELECT * FROM webhook_published_types").fetchall())

    def send(name, age):
        aged = Producer(producer.keyring, clock=lambda: producer.clock() - age * SECOND)
        return get_event(db, publish(db, name, {}, producer=aged)).created_at

    monkeypatch.setattr(rollups, "EVENT_TYPE_SCAN_BATCH_SIZE", 2)
    ages = [("old", 99_999), ("old", 99_998), ("older", 999_999), ("new", 1), ("new", 0)]
    expected = {name: send(name, age) for name, age in ages}
    publish_test_event(db, make_subscription(db), producer=producer, actor="dana")
    assert record(1) == expected
    expected["late"] = send("late", 1800)
    assert record(3600) == expected


@pytest.mark.slow
def test_a_test_event_sends_the_types_example_with_the_test_header(
    db_url, settings, producer, endpoint_keyring
):
    example = {"total": 7, "currency": "€"}
    with Receiver() as receiver, psycopg.connect(db_url) as conn:
        describe(conn, example=example)
        describe(conn, "bare")
        describe(conn, "x" * 128)
        id_, _ = factories.subscribe(conn, endpoint_keyring, receiver.url)
        for name in ("unknown", "a\0", "fencepost.dlq.growing", "x" * 128, 7):
            with pytest.raises(InvalidInputError) as refused:
                publish_test_event(conn, id_, producer=producer, actor="dana", event_type=name)
            assert refused.value.field == "event_type"
        for name in (TYPE, "bare", None):
            event_id = publish_test_event(
                conn, id_, producer=producer, actor="dana", event_type=name
            )
            assert get_event(conn, event_id).event_type.startswith("fencepost.test")
        conn.commit()
        with WorkerThread(Worker(settings(db_url))):
            requests = receiver.wait_for(3)
    bodies = {got.header("Fencepost-Event-Type"): json.loads(got.body) for got in requests}
    assert bodies.keys() == {TYPE, "bare", "fencepost.test"}
    assert (bodies[TYPE], bodies["bare"]["type"]) == (example, "bare")
    assert {got.header("Fencepost-Test") for got in requests} == {"true"}
