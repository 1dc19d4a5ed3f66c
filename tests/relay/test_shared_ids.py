"""Different rows that share an event id are each relayed or refused; duplicates are one event."""

from concurrent.futures import ThreadPoolExecutor
from uuid import UUID

import psycopg
import pytest

from fencepost import publish
from fencepost.encryption.keyring import Keyring
from fencepost.producer import Producer
from fencepost.relay.identity import derive_id
from fencepost.relay.rows import Row
from fencepost.store.configuration import rewrapping
from fencepost.store.connections import connect
from fencepost.store.relay import intake, refusals
from support.relay import Application, Relaying
from support.waiting import eventually

ID = UUID("01900000-0000-7000-8000-000000000001")
VARIANTS = (
    {},
    {"tenant": "acme"},
    {"tenant": "globex"},
    {"event_type": "a.b"},
    {"payload": "[]"},
    {"refs": {"order": 1}},
    {"refs": {"order": 2}},
    {"content_type": "text/plain"},
    {"idempotency_key": "k"},
    {"subscription": UUID(int=1)},  # refused, like those below
    {"payload": "{"},
    {"payload": "["},
)


def payloads(ours):
    return [ours.payload(id_).decode() for id_ in ours.event_ids()]


@pytest.fixture
def send(app, ours, relay):
    def insert_and_relay(*bodies, event_id=ID, **columns):
        for body in bodies:
            app.insert(body, event_id=event_id, **columns)
        ours.drain(relay)
        assert app.count() == 0

    return insert_and_relay


def test_a_derived_id_is_the_same_in_every_version():
    row = Row(event_id=ID, published=0, event_type="a.b", payload=b"{}")
    assert str(derive_id(ID, row)) == "01900000-0000-7000-8000-98240fa5ba58"


@pytest.mark.parametrize("is_one_batch", [True, False])
def test_each_distinct_row_with_a_shared_id_is_stored_once(app, ours, relay, is_one_batch):
    for variants in (VARIANTS * 2, VARIANTS[::-1]):
        for columns in variants:
            app.insert(event_id=ID, **columns)
            if not is_one_batch:
                ours.drain(relay)
        ours.drain(relay)
        assert (len(ours.event_ids()), len(ours.refused()), app.count()) == (9, 3, 0)
    assert ours.payload(ID) == b"{}"


def test_a_repeat_is_recognised_after_the_first_event_with_its_id_is_gone(ours, send, records):
    send("1", "2", "3")
    for table in ("webhook_tenant_outbox", "webhook_payloads", "webhook_idempotency_keys"):
        records.conn.execute(f"DELETE FROM {table} WHERE event_id = %s", (ID,))
    records.conn.execute("DELETE FROM webhook_events WHERE id = %s", (ID,))
    send("3")
    assert payloads(ours) == ["2", "3"]


def test_row_is_deduplicated_against_a_directly_published_event(ours, send, records):
    with records.conn.transaction():
        id_ = publish(records.conn, "invoice.paid", b"1", producer=Producer(ours.keyring))
    send("1", "2", event_id=id_)
    assert payloads(ours) == ["1", "2"]


def test_other_references_under_one_id_and_key_are_refused(ours, send):
    for order in (1, 2, 2):
        send("1", idempotency_key="k", refs={"order": order})
    assert (ours.event_ids(), [row.code for row in ours.refused()]) == ([ID], ["key_reused"])


@pytest.mark.parametrize("state", ["refused", "by 0.5.0", "discarded"])
def test_refused_row_does_not_block_different_content_with_its_id(ours, send, records, state):
    send("{")
    if state == "discarded":
        ours.decide(refusals.discard_refused_source_rows)
    if state == "by 0.5.0":
        records.conn.execute("UPDATE webhook_source_refusals SET mac = NULL")
    send("{", "1")
    assert (payloads(ours), len(ours.refused())) == (["1"], state != "discarded")


def test_duplicate_row_does_not_restore_an_erased_payload(ours, send, records):
    send("1")
    records.conn.execute(
        "DELETE FROM webhook_tenant_outbox;"  # an event that waits for fan-out cannot be erased
        " UPDATE webhook_events SET erased_at = now(); DELETE FROM webhook_payloads"
    )
    send("1", "2")
    assert payloads(ours) == ["2"]
    assert ours.refused() == []


def test_rows_are_compared_after_a_key_rotation(app, ours, relay, send, environ):
    send("1", "2", "{", refs={"a": "b"})
    new = Keyring.generate_key_setting()
    with connect(ours.url, role="owner") as conn:
        for kind in rewrapping.REWRAPPABLE_DATA_KINDS:
            keyring = Keyring.parse(f"{new},{environ()[kind.setting]}")
            list(rewrapping.rewrap_in_batches(conn, keyring, kind))
    ours.keyring = ours.endpoint_keyring = Keyring.parse(new)
    for body in "{321":
        app.insert(body, event_id=ID, refs={"a": "b"})
    ours.drain(ours.take_over(relay))
    assert (payloads(ours), len(ours.refused())) == (["1", "2", "3"], 1)


def test_a_row_that_cannot_be_compared_waits_for_a_retry(app, ours, relay, send):
    send("1")
    ours.keyring = Keyring.parse(Keyring.generate_key_setting())
    app.insert("2", event_id=ID)
    ours.drain(successor := ours.take_over(relay))
    (refusal,) = ours.refused()
    ours.decide(refusals.mark_refused_rows_for_retry)
    ours.tidy(successor)
    assert (ours.payload(refusal.id), ours.refused()) == (b"2", [])


def test_an_encrypted_row_is_retried_under_its_derived_id(app, ours, relay, send, environ):
    new = Keyring.generate_key_setting()
    with app.conn.transaction():
        id_ = publish(app.conn, "a.b", b"2", producer=Producer(Keyring.parse(new), to_outbox=True))
    app.conn.execute("CREATE TABLE backup AS SELECT * FROM fencepost_outbox")
    send("1", event_id=id_, id=0)
    app.conn.execute("INSERT INTO fencepost_outbox SELECT * FROM backup")
    keyring = Keyring.parse(f"{environ()['FENCEPOST_KEYS']},{new}")
    ours.drain(ours.take_over(relay, keyring=keyring))
    assert (payloads(ours), ours.refused(), app.count()) == (["1", "2"], [], 0)


@pytest.mark.parametrize(
    ("module", "write", "bodies"),
    [(intake, "publish_rows", "12"), (refusals, "store_refused_rows", "[{")],
)
def test_both_rows_are_kept_when_two_sources_race_for_an_event_id(
    ours, send, fresh_database, monkeypatch, module, write, bodies
):
    original = getattr(module, write)
    with (
        fresh_database("template0") as url,
        Application(url) as other,
        Relaying(ours.url, ours.keyring, ours.endpoint_keyring) as worker,
    ):
        ours.add(url, "shop")
        other.insert(bodies[0], event_id=ID)

        def after_the_other(*args, **options):
            monkeypatch.setattr(module, write, original)
            worker.drain(worker.relay("b"))
            return original(*args, **options)

        monkeypatch.setattr(module, write, after_the_other)
        send(bodies[1])
    assert len([*ours.event_ids(), *ours.refused(), *ours.refused("shop")]) == 2


@pytest.mark.parametrize(
    "act", [refusals.discard_refused_source_rows, refusals.mark_refused_rows_for_retry]
)
def test_refused_rows_are_locked_in_id_order(ours, send, db_url, act):
    for step in (2, 1, 0):
        send("{", event_id=UUID(int=ID.int + step))
    lock = "SELECT FROM webhook_source_refusals WHERE id <= %s FOR UPDATE NOWAIT"
    blockers = f"SELECT pg_blocking_pids({ours.conn.info.backend_pid})"
    with ThreadPoolExecutor(1) as threads, psycopg.connect(db_url) as conn:
        conn.execute(lock, (ID,))
        count = threads.submit(ours.decide, act)
        eventually(lambda: conn.execute(blockers).fetchone()[0])
        conn.execute(lock, (UUID(int=ID.int + 2),))
    assert count.result() == 3


def test_row_without_the_first_rows_idempotency_key_is_not_a_duplicate(ours, send):
    send("1", idempotency_key="k")
    send("1")
    assert payloads(ours) == ["1", "1"]
