"""``publish`` and ``fencepost.testing`` with FENCEPOST_OUTBOX."""

import asyncio
import base64
import uuid

import asyncpg
import psycopg
import psycopg2
import pytest
import sqlalchemy
from sqlalchemy.orm import Session

from fencepost import apublish, publish, testing
from fencepost.encryption.keyring import Keyring
from fencepost.errors import InvalidInputError, SchemaError, SettingsError
from fencepost.producer import NewEvent, Producer, _producer_of_this_process
from fencepost.publish import publish_event_batch
from fencepost.relay import rows
from fencepost.store.history import events

TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
GOLDEN = (
    "Ab+UTjoFdGVzdHO2L8JmBU951xe0BeN/k+nIJH/ouzCF7uPuoS/i3QH2p7Khj250YzrGC5QADaX0DQqMhUhxXImM"
    "wsJ5gdhx3xzlNxuRJCIZ894PLlhiOg9hlna6+yNrPMjCbTWK8X2Hn8aGY5p4iDuuz9QN4zuPLO1VTg=="
)


@pytest.fixture
def producer(keyring):
    return Producer(keyring, to_outbox=True)


@pytest.fixture
def outbox_setting(monkeypatch):
    for name in ("FENCEPOST_KEYS", "FENCEPOST_KEYS_FILE", testing.IGNORE_TEST_ATOMIC_ENV_VAR):
        monkeypatch.setenv(name, "")
    monkeypatch.setenv("FENCEPOST_OUTBOX", "1")
    yield
    _producer_of_this_process.cache_clear()


def test_the_row_is_encrypted_and_its_event_has_the_returned_id(app, ours, relay, producer):
    with app.conn.transaction():
        id_ = publish(
            app.conn, "invoice.paid", {"card": "secret"}, tenant=7, refs={"order": "hidden"},
            idempotency_key="k", traceparent=TRACE, producer=producer,
        )  # fmt: skip
    ((stored, encrypted),) = app.conn.execute("SELECT o::text, encrypted FROM fencepost_outbox o")
    assert not any(word in stored or word.encode() in encrypted for word in ("secret", "hidden"))
    ours.drain(relay)
    event = ours.event(id_)
    assert (event.tenant, event.idempotency_key, event.traceparent) == ("7", "k", TRACE)
    assert ours.payload(id_) == b'{"card":"secret"}'
    assert events.read_decrypted_refs(ours.conn, ours.keyring, id_) == {"order": "hidden"}


def test_row_whose_tenant_was_changed_cannot_be_decrypted(app, ours, relay, producer):
    with app.conn.transaction():
        publish(app.conn, "a.b", {}, tenant="acme", producer=producer)
    app.conn.execute("UPDATE fencepost_outbox SET tenant = 'globex'")
    ours.drain(relay)
    assert [row.code for row in ours.refused()] == ["undecryptable"]


def test_row_encrypted_by_version_0_5_can_be_decrypted():
    row = rows.Row(
        event_id=uuid.UUID("01940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f"),
        published=0,
        event_type="invoice.paid",
        tenant="acme",
        content_type="application/json",
        encrypted=base64.b64decode(GOLDEN),
    )
    opened = rows.decrypt_payload_and_refs(row, Keyring.parse(testing.KEYS))
    assert (opened.plaintext_payload, opened.refs) == (b'{"n":1}', '{"order": "7"}')


def test_every_driver_publishes_to_the_outbox_table(app, ours, relay, producer):
    ids = []
    with psycopg2.connect(app.url) as conn:
        ids.append(publish(conn, "a.b", {}, producer=producer))
    conn.close()
    engine = sqlalchemy.create_engine(
        "postgresql+psycopg://", creator=lambda: psycopg.connect(app.url)
    )
    with Session(engine) as session, session.begin():
        ids.append(publish(session, "a.b", {}, producer=producer))
    engine.dispose()

    async def with_asyncpg():
        conn = await asyncpg.connect(app.url)
        async with conn.transaction():
            ids.append(await apublish(conn, "a.b", {}, tenant="acme", producer=producer))
        await conn.close()

    asyncio.run(with_asyncpg())
    with app.conn.transaction():
        batch = publish_event_batch(app.conn, [NewEvent("a.b", b"{}")] * 2, producer=producer)
    ours.drain(relay)
    assert ours.event_ids() == [*ids, *(each.id for each in batch)]


def test_an_invalid_event_is_refused_before_anything_is_written(app, producer):
    with app.conn.transaction():
        with pytest.raises(InvalidInputError, match="event 2"):
            publish_event_batch(
                app.conn, [NewEvent("a.b", b"{}"), NewEvent("a b", b"{}")], producer=producer
            )
        assert app.count() == 0


def test_producer_needs_only_insert_grants_and_errors_name_missing_setup(server, app, producer):
    name = f"shop_{uuid.uuid4().hex}"
    with psycopg.connect(server.superuser_url(app.conn.info.dbname)) as conn:
        conn.execute(f"CREATE ROLE {name}; SET ROLE {name}")
        with pytest.raises(SettingsError, match="fencepost_outbox_id_seq"), conn.transaction():
            publish(conn, "a.b", {}, producer=producer)
        conn.execute(f"RESET ROLE; GRANT INSERT ON fencepost_outbox TO {name}")
        conn.execute(f"GRANT USAGE ON fencepost_outbox_id_seq TO {name}; SET ROLE {name}")
        publish(conn, "a.b", {}, producer=producer)
        conn.execute("RESET ROLE; DROP TABLE fencepost_outbox")
        with pytest.raises(SchemaError, match="fencepost source sql"):
            publish(conn, "a.b", {}, producer=producer)
        conn.rollback()


def test_aws_kms_key_is_rejected_with_advice_to_use_a_local_key(app):
    producer = Producer(Keyring.parse("aws-kms:alias/webhooks"), to_outbox=True)
    with app.conn.transaction(), pytest.raises(SettingsError, match="local key"):
        publish(app.conn, "a.b", {}, producer=producer)


@pytest.mark.usefixtures("outbox_setting")
def test_an_applications_tests_install_read_and_reset_the_table(fresh_database):
    with fresh_database("template0") as url, psycopg.connect(url) as conn:
        testing.install(conn)
        testing.install(conn)
        publish(conn, "invoice.paid", {"n": 1}, tenant="acme", refs={"order": 7})
        conn.execute(
            "INSERT INTO fencepost_outbox (event_type, payload, refs)"
            """ VALUES ('a.b', '[1]', '{"order": 8}')"""
        )
        first, second = testing.published(conn)
        assert (first, first.tenant, first.refs) == (
            ("invoice.paid", {"n": 1}),
            "acme",
            {"order": "7"},
        )
        assert (second, second.refs) == (("a.b", [1]), {"order": "8"})
        assert testing.published(conn, tenant="acme") == [first]
        conn.commit()
        testing.reset(conn)
        assert testing.published(conn) == []
        tables = conn.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
        assert tables.fetchall() == [("fencepost_outbox",)]


@pytest.mark.usefixtures("outbox_setting")
def test_testing_module_uses_the_schema_setting_and_deduplicates_by_key(
    fresh_database, monkeypatch
):
    monkeypatch.setenv("FENCEPOST_SCHEMA", "shop")
    with fresh_database("template0") as url, psycopg.connect(url) as conn:
        testing.install(conn)
        for tenant in ("acme", "acme", "globex"):
            publish(conn, "a.b", {}, tenant=tenant, idempotency_key="k")
        assert [event.tenant for event in testing.published(conn)] == ["acme", "globex"]


@pytest.mark.usefixtures("outbox_setting")
def test_a_table_that_is_not_marked_for_tests_is_never_reset(app):
    app.insert()
    with pytest.raises(SettingsError, match="Nothing was deleted"):
        testing.reset(app.conn)
    assert app.count() == 1
