"""SQL compares a repeat's payload with the first one, if SQL stored that."""

from functools import partial

import psycopg
import pytest

from fencepost import publish
from fencepost.producer import Producer
from fencepost.store.history.events import erase_event
from fencepost.worker.worker import Worker
from support.factories import subscribe
from support.receiver import Receiver
from support.waiting import eventually
from support.workers import WorkerThread

BY_JSON = "SELECT webhook_publish_json('a.b', %s::jsonb, idempotency_key => %s, tenant => %s)"
BY_BYTES = (
    "SELECT webhook_publish('a.b', convert_to(%s, 'UTF8'), idempotency_key => %s, tenant => %s)"
)
DIGESTS = "SELECT payload_digest FROM webhook_events"


def in_sql(conn, payload, key="k", tenant=None, statement=BY_JSON):
    with conn.transaction():
        return conn.execute(statement, (payload, key, tenant)).fetchone()[0]


@pytest.mark.parametrize("tenant", [None, "acme"])
@pytest.mark.parametrize("statement", [BY_JSON, BY_BYTES], ids=["json", "bytes"])
def test_another_payload_of_the_same_length_is_refused(db, tenant, statement):
    send = partial(in_sql, db, tenant=tenant, statement=statement)
    first = send('"paid"')
    with pytest.raises(psycopg.errors.UniqueViolation) as refused:
        send('"void"')
    assert refused.value.diag.constraint_name == "webhook_idempotency_keys_pkey"
    assert send('"paid"') == first


def test_the_same_json_in_another_order_is_a_repeat(db):
    assert in_sql(db, '{"a":1,"b":2}') == in_sql(db, '{ "b": 2, "a": 1 }')


def test_a_retry_passes_if_the_key_came_from_python_or_an_earlier_release(db, keyring):
    in_python = partial(publish, db, "a.b", b'"paid"', producer=Producer(keyring))
    assert in_python(idempotency_key="python") == in_sql(db, '"paid"', "python")
    assert in_sql(db, '"paid"', "sql") == in_python(idempotency_key="sql")
    db.execute("UPDATE webhook_events SET payload_digest = NULL")
    in_sql(db, '"paid"', "sql")
    with pytest.raises(psycopg.errors.UniqueViolation):
        in_sql(db, '"refunded"', "sql")


def test_digests_are_only_for_keys_from_sql_and_do_not_show_equal_payloads(db, keyring):
    in_sql(db, '"paid"', None)
    publish(db, "a.b", b'"paid"', idempotency_key="python", producer=Producer(keyring))
    assert db.execute(DIGESTS).fetchall() == [(None,)] * 2
    in_sql(db, '"paid"', "one")
    in_sql(db, '"paid"', "other")
    assert len({*db.execute(DIGESTS)} - {(None,)}) == 2


@pytest.mark.slow
def test_the_comparison_lasts_until_the_payload_is_erased(db_url, settings, endpoint_keyring):
    with Receiver() as receiver, psycopg.connect(db_url, autocommit=True) as conn:
        with conn.transaction():
            subscribe(conn, endpoint_keyring, receiver.url)
        first = in_sql(conn, '"paid"')
        with WorkerThread(Worker(settings(db_url))):
            delivered = "SELECT FROM webhook_deliveries WHERE current_state = 'DELIVERED'"
            eventually(lambda: conn.execute(delivered).rowcount)
        with pytest.raises(psycopg.errors.UniqueViolation):
            in_sql(conn, '"void"')
        with conn.transaction():
            erase_event(conn, first, reason="asked", actor="dana")
        assert conn.execute(DIGESTS).fetchall() == [(None,)]
        assert in_sql(conn, '"paid"') == first
    assert [each.body for each in receiver.requests] == [b'"paid"']
