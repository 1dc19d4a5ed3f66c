"""How the relay turns the columns of an outbox row into an event."""

import uuid
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from fencepost.deliveries.explanation import describe_trail_row
from fencepost.ids import uuid7_timestamp
from fencepost.store.history import events
from fencepost.store.history.deliveries import read_trail
from fencepost.store.relay.outbox import MAX_RELAY_BATCH_BYTES, outbox_table_ddl
from support.factories import make_subscription
from support.postgres import unusual_strings
from support.relay import Application

TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
BODY = '{ "z": 1.10, "a": "é\\u00e9\\\\ \'\\"%s",\r\n"z": 1e999 }\n'

FORMAT = """CREATE TABLE fencepost_outbox ( id bigserial PRIMARY KEY,
event_type text NOT NULL, tenant text, payload text, binary_payload bytea, content_type text,
idempotency_key text, refs jsonb, traceparent text, subscription uuid, event_id uuid NOT NULL
DEFAULT ( lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7' ||
substr(gen_random_uuid()::text, 16))::uuid, published_at timestamptz NOT NULL DEFAULT
clock_timestamp(), encrypted bytea, relayed_at timestamptz )"""


def test_the_format_of_the_table_never_changes():
    words = " ".join(line.partition("--")[0] for line in outbox_table_ddl().splitlines()).split()
    assert words[: words.index("WITH")] == FORMAT.split()


def test_a_row_becomes_its_event_and_leaves_the_source(app, ours, relay):
    id_ = app.insert(
        BODY, tenant="acme", idempotency_key="inv-1", refs={"invoice": 7}, traceparent=TRACE
    )
    ours.drain(relay)
    event = ours.event(id_)
    assert (event.event_type, event.tenant, event.idempotency_key, event.traceparent) == (
        "invoice.paid", "acme", "inv-1", TRACE,
    )  # fmt: skip
    assert (event.content_type, event.sealed_by) == ("application/json", "relay")
    assert ours.payload(id_) == BODY.encode()
    assert events.read_decrypted_refs(ours.conn, ours.keyring, id_) == {"invoice": "7"}
    assert id_.version == 7
    assert abs(uuid7_timestamp(id_) - datetime.now(UTC)) < timedelta(minutes=1)
    assert app.count() == 0


def test_binary_payload_is_relayed_unchanged(app, ours, relay):
    body = bytes(range(256))
    id_ = app.insert(None, binary_payload=body, content_type="application/octet-stream")
    ours.drain(relay)
    assert ours.payload(id_) == body


def test_jsonb_payload_and_integer_tenant_can_be_inserted(app, ours, relay):
    app.conn.execute(
        "INSERT INTO fencepost_outbox (event_type, tenant, payload)"
        " VALUES ('a.b', 4711, jsonb_build_object('n', 1))"
    )
    ours.drain(relay)
    (id_,) = ours.event_ids()
    assert (ours.event(id_).tenant, ours.payload(id_)) == ("4711", b'{"n": 1}')


def test_rolled_back_row_creates_no_event(app, ours, relay):
    with app.conn.transaction(force_rollback=True):
        app.insert()
    ours.drain(relay)
    assert ours.event_ids() == []


def test_an_invalid_trace_is_dropped_and_the_event_is_not(app, ours, relay):
    id_ = app.insert(traceparent="nonsense")
    ours.drain(relay)
    assert ours.event(id_).traceparent is None


def test_a_repeated_key_with_the_same_content_is_one_event(app, ours, relay):
    first = app.insert(idempotency_key="k", tenant="acme")
    app.insert(idempotency_key="k", tenant="acme")
    other = app.insert(idempotency_key="k", tenant="globex")
    ours.drain(relay)
    app.insert(idempotency_key="k", tenant="acme")
    ours.drain(relay)
    assert (ours.event_ids(), ours.refused(), app.count()) == ([first, other], [], 0)


def test_an_orms_own_uuid_makes_one_event_for_each_row_even_if_it_is_constant(app, ours, relay):
    constant = uuid.uuid4()
    for _ in range(2):
        app.insert(event_id=constant)
    ours.drain(relay)
    assert [id_.version for id_ in set(ours.event_ids())] == [7, 7]


def test_duplicate_row_creates_no_second_event(app, ours, relay):
    id_ = app.insert()
    app.insert(event_id=id_)
    ours.drain(relay)
    assert (ours.event_ids(), app.count()) == ([id_], 0)


def test_a_batch_of_large_rows_is_bounded_in_bytes(app, ours, relay):
    for _ in range(12):
        app.insert(f'"{"x" * 250_000}"')
    assert relay() == 0
    assert len(ours.event_ids()) == MAX_RELAY_BATCH_BYTES // 250_000 + 1
    ours.drain(relay)
    assert len(ours.event_ids()) == 12


@pytest.mark.parametrize("encoding", ["LATIN1", "WIN1252", "SQL_ASCII"])
def test_a_source_may_have_another_encoding(server, ours, encoding):
    name = f"source_{uuid.uuid4().hex}"
    with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name} TEMPLATE template0 ENCODING {encoding} LOCALE 'C'")
        with Application(server.superuser_url(name)) as app:
            app.conn.execute(
                "INSERT INTO fencepost_outbox (event_type, payload)"
                " VALUES ('a.b', convert_from('\\x2281', current_setting('server_encoding')))"
            )
            id_ = app.insert('"Müller"', tenant="müller")
            ours.add(app.url)
            relay = ours.relay()
            ours.drain(relay)
            relay.close()
        admin.execute(f"DROP DATABASE {name} WITH (FORCE)")
    assert (ours.event(id_).tenant, ours.payload(id_)) == ("müller", '"Müller"'.encode())
    assert [row.code for row in ours.refused()] == ["invalid_json"]


def test_source_database_settings_do_not_affect_relaying(app, ours):
    for setting in (
        "default_transaction_isolation = serializable",
        "DateStyle = 'German, DMY'",
        "TimeZone = 'Asia/Kathmandu'",
        "bytea_output = escape",
        f"standard_conforming_strings = {unusual_strings(app.conn)}",
        "search_path = nowhere",
    ):
        app.conn.execute(f"ALTER DATABASE {app.conn.info.dbname} SET {setting}")
    id_ = app.insert(BODY)
    ours.add(app.url, keep_seconds=60)
    ours.drain(ours.relay())
    assert ours.payload(id_) == BODY.encode()
    assert app.count("now() - relayed_at BETWEEN '0 s' AND '1 min'") == 1


def test_the_timeline_begins_in_the_outbox(app, ours, records):
    make_subscription(records.conn, created_at=datetime.now(UTC) - timedelta(days=1))
    app.insert(published_at=datetime.now(UTC) - timedelta(minutes=5))
    ours.add(app.url)
    ours.drain(ours.relay())
    ours.fan_out()
    received, encrypted = read_trail(ours.conn, records.value("SELECT id FROM webhook_deliveries"))
    assert round((encrypted.created_at - received.created_at) / timedelta(minutes=1)) == 5
    assert describe_trail_row(received) == "Written to the outbox of source billing"
    assert describe_trail_row(encrypted).startswith("Encrypted by the relay")
