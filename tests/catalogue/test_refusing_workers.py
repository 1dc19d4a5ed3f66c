"""Under ``refuse``, a worker checks what a producer could not, and never sends a mismatch."""

import json
import sys
from unittest.mock import Mock

import pytest

from fencepost import publish
from fencepost.catalogue import schema_checker
from fencepost.expressions import schemas
from fencepost.producer import Producer
from fencepost.store.history.deliveries import replay_delivery
from fencepost.store.history.events import read_payload_check_failure
from fencepost.worker.jobs.payload_checks import PayloadSchemaCheckStep
from support.costly_schemas import BAD_ORDERS, GOOD_ORDER, ORDER_SCHEMA
from support.factories import describe
from support.receiver import Receiver
from support.sending import Sending
from support.waiting import eventually

pytestmark = pytest.mark.slow

TYPE = "invoice.paid"
SCHEMA = {"properties": {"total": {"type": "integer"}}}
GOOD, BAD = b'{"total":7}', b'{"total":"4111"}'


@pytest.fixture
def receiver():
    with Receiver() as listening:
        yield listening


@pytest.fixture
def sending(records, settings, endpoint_keyring, db_url, receiver):
    """One subscription, and a type that refuses mismatches."""
    describe(records.conn, schema=SCHEMA, validation="refuse")
    made = Sending(records, lambda **chosen: settings(db_url, **chosen), endpoint_keyring)
    made.subscription, _ = made.subscribe(receiver.url)
    return made


def in_sql(sending, payload):
    return sending.db.execute("SELECT webhook_publish(%s, %s)", (TYPE, payload)).fetchone()[0]


def in_python(sending, keyring, payload):
    with sending.db.transaction():
        return publish(sending.db, TYPE, payload, producer=Producer(keyring))


def dead_letters(sending):
    """Wait until nothing is unfinished, and return the dead letters' events and errors."""
    unfinished = (
        "SELECT FROM webhook_tenant_outbox"
        " UNION ALL SELECT FROM webhook_deliveries WHERE next_attempt_at IS NOT NULL"
    )
    eventually(lambda: not sending.db.execute(unfinished).rowcount, within=60)
    dead = "SELECT event_id, last_error FROM webhook_deliveries WHERE current_state = 'DLQ'"
    return sending.db.execute(dead).fetchall()


def await_background_checks(sending):
    waiting = "SELECT FROM webhook_tenant_outbox UNION ALL SELECT FROM webhook_unchecked_events"
    eventually(lambda: not sending.db.execute(waiting).rowcount, within=60)


def replay(sending):
    ((id_,),) = sending.db.execute("SELECT id FROM webhook_deliveries")
    with sending.db.transaction():
        replay_delivery(sending.db, id_, actor="dana")


def bodies(receiver):
    return [each.body for each in receiver.requests]


@pytest.mark.parametrize("terms", [{}, {"ordered": True}, {"filter": "payload.total > 1"}])
def test_a_mismatch_from_sql_becomes_a_dead_letter(sending, receiver, terms):
    sending.change(sending.subscription, **terms)
    bad = in_sql(sending, BAD)
    in_sql(sending, GOOD)
    with sending.worker():
        assert dead_letters(sending) == [(bad, "schema_mismatch")]
    assert bodies(receiver) == [GOOD]


def test_a_mismatch_from_python_without_the_validator_becomes_a_dead_letter(
    sending, receiver, keyring, monkeypatch
):
    describe(sending.db, schema=SCHEMA | {"title": "never compiled"}, validation="refuse")
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "jsonschema_rs", None)
        bad = in_python(sending, keyring, BAD)
        in_python(sending, keyring, GOOD)
    with sending.worker():
        assert dead_letters(sending) == [(bad, "schema_mismatch")]
    assert bodies(receiver) == [GOOD]


def test_a_replay_is_sent_only_once_the_schema_allows_it(sending, receiver):
    bad = in_sql(sending, BAD)
    with sending.worker():
        dead_letters(sending)
        await_background_checks(sending)
        replay(sending)
        assert (dead_letters(sending), bodies(receiver)) == ([(bad, "schema_mismatch")], [])
        describe(sending.db, schema={"required": ["total"]}, validation="refuse")
        replay(sending)
        assert (dead_letters(sending), bodies(receiver)) == ([], [BAD])


def test_a_later_schema_does_not_stop_what_has_passed_a_check(sending, receiver, keyring):
    sending.db.execute("UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'test'")
    in_sql(sending, GOOD)
    with sending.worker():
        await_background_checks(sending)
    checked = in_python(sending, keyring, GOOD)
    describe(sending.db, schema=False, validation="refuse")
    with sending.worker():
        eventually(lambda: read_payload_check_failure(sending.db, checked))
        sending.db.execute(
            "UPDATE webhook_subscriptions SET state = 'active', paused_reason = NULL"
        )
        assert dead_letters(sending) == []
    assert bodies(receiver) == [GOOD] * 2


def test_a_mismatch_is_sent_if_it_is_only_noted(sending, receiver):
    describe(sending.db, schema=SCHEMA, validation="note")
    in_sql(sending, BAD)
    with sending.worker():
        assert dead_letters(sending) == []
    assert bodies(receiver) == [BAD]


@pytest.fixture
def costly(sending, monkeypatch):
    """A schema that needs a child process, and no background check that would answer first."""
    describe(sending.db, schema=ORDER_SCHEMA, validation="refuse")
    monkeypatch.setattr(PayloadSchemaCheckStep, "__call__", lambda _: 60)


@pytest.mark.usefixtures("costly")
def test_a_costly_check_runs_once_for_all_deliveries(sending, receiver, monkeypatch):
    find = Mock(wraps=schemas.find_schema_violation)
    monkeypatch.setattr(schemas, "find_schema_violation", find)
    sending.subscribe(receiver.url, name="other")
    bad = [in_sql(sending, json.dumps(each).encode()) for each in BAD_ORDERS.values()]
    in_sql(sending, good := json.dumps(GOOD_ORDER).encode())
    with sending.worker():
        assert sorted(dead_letters(sending)) == sorted((id_, "schema_mismatch") for id_ in bad * 2)
    assert (bodies(receiver), find.call_count) == ([good] * 2, len(bad) + 1)


@pytest.mark.usefixtures("costly")
def test_a_delivery_waits_while_no_checker_runs(sending, receiver, monkeypatch):
    monkeypatch.setattr(schema_checker.CheckerPool, "run", Mock(side_effect=BlockingIOError))
    in_sql(sending, json.dumps(GOOD_ORDER).encode())
    with sending.worker():
        ((_, message),) = sending.rows("RELEASED")
    assert "could not be checked" in message
    assert (sending.attempts_used(), bodies(receiver)) == (0, [])
