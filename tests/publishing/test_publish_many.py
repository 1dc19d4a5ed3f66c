"""A batch is published as a whole or not at all, in its order."""

from typing import Any
from uuid import uuid4

import psycopg
import pytest
from psycopg import Connection

from fencepost import (
    IdempotencyConflictError,
    InvalidInputError,
    KeyUnavailableError,
    NotInTransactionError,
    publish,
)
from fencepost.encryption.keyring import Keyring
from fencepost.events import InvalidJsonError
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish_event_batch, publish_test_to_subscription
from fencepost.store.installation.migration import migrate
from support.factories import report_worker
from support.transitions import acting_as


@pytest.fixture
def producer(keyring: Keyring) -> Producer:
    return Producer(keyring)


def stored(conn: Connection[Any], keyring: Keyring) -> list[bytes]:
    """Open the payloads of the outbox, in its order."""
    rows = conn.execute(
        "SELECT e.id, e.content_type, e.event_type, p.sealed FROM webhook_tenant_outbox o"
        " JOIN webhook_events e ON e.id = o.event_id JOIN webhook_payloads p ON p.event_id = e.id"
        " ORDER BY o.id"
    ).fetchall()
    return [
        keyring.unseal_payload(
            sealed, event_id=id_, content_type=content_type, event_type=event_type
        )
        for id_, content_type, event_type, sealed in rows
    ]


@pytest.mark.parametrize("texts", [[None], [None, "NULL", '{"a",\\n}', None]])
def test_each_event_of_a_batch_keeps_its_own_tenant_and_key(conn, producer, texts):
    events = [NewEvent("a.b", b"{}", idempotency_key=text, tenant=text) for text in texts]
    published = publish_event_batch(conn, events, producer=producer)
    query = "SELECT tenant, idempotency_key FROM webhook_events WHERE id = %s"
    found = [conn.execute(query, (each.id,)).fetchone() for each in published]
    assert found == [(text, text) for text in texts]


@pytest.mark.parametrize("name", ["event_type", "content_type", "idempotency_key", "tenant"])
def test_a_line_break_cannot_shift_the_values_of_a_batch(conn, producer, name):
    fields = {"event_type": "a/b", "payload": b"{}", name: "a/b\n"}
    with conn.transaction(), pytest.raises(InvalidInputError):
        publish_event_batch(conn, [NewEvent(**fields)], producer=producer)


def test_batch_stores_every_event_in_order(
    conn: Connection[Any], producer: Producer, keyring: Keyring
) -> None:
    events = [NewEvent("order.paid", b"%d" % number) for number in range(2500)]
    events[7] = NewEvent("file.stored", bytes(range(256)), "application/octet-stream")
    published = publish_event_batch(conn, events, producer=producer)
    assert stored(conn, keyring) == [event.payload for event in events]
    ids = conn.execute("SELECT event_id FROM webhook_tenant_outbox ORDER BY id").fetchall()
    assert [(event.id, event.duplicate) for event in published] == [(id_, False) for (id_,) in ids]


def test_batch_is_rejected_when_workers_lack_the_producers_key(
    conn: Connection[Any], producer: Producer, keyring: Keyring, endpoint_keyring: Keyring
) -> None:
    report_worker(conn, endpoint_keyring, keyring)  # the two settings are swapped
    theirs = endpoint_keyring.sealing_key_id
    with pytest.raises(KeyUnavailableError, match=f"but {theirs}: give both sides the same"):
        publish_event_batch(conn, [NewEvent("a.b", b"{}")] * 3, producer=producer)
    with pytest.raises(KeyUnavailableError, match="FENCEPOST_KEYS"):
        publish_test_to_subscription(conn, uuid4(), {}, producer=producer)
    assert conn.execute("SELECT FROM webhook_events").fetchall() == []


@pytest.mark.parametrize(
    "change",
    [
        "DELETE FROM webhook_workers",
        "UPDATE webhook_workers SET key_checks = NULL",  # as an older release leaves it
        "DROP FUNCTION webhook_worker_keys",
        "REVOKE EXECUTE ON FUNCTION webhook_worker_keys FROM fencepost_producer",
    ],
)
def test_any_key_is_accepted_while_worker_keys_are_unknown(
    superuser: Connection[Any], producer: Producer, endpoint_keyring: Keyring, change: str
) -> None:
    report_worker(superuser, endpoint_keyring)
    superuser.execute(change.encode())
    with acting_as(superuser, "producer"):
        assert publish_event_batch(superuser, [NewEvent("a.b", b"{}")], producer=producer)


def test_the_keys_of_workers_are_read_once_a_minute(
    conn: Connection[Any], keyring: Keyring, endpoint_keyring: Keyring
) -> None:
    now = [0]
    producer = Producer(keyring, clock=lambda: now[0])
    report_worker(conn, keyring)
    publish_event_batch(conn, [NewEvent("a.b", b"{}")], producer=producer)
    conn.execute("DELETE FROM webhook_workers")
    report_worker(conn, endpoint_keyring)
    publish_event_batch(conn, [NewEvent("a.b", b"{}")], producer=producer)
    now[0] = 60 * 10**9
    with pytest.raises(KeyUnavailableError):
        publish_event_batch(conn, [NewEvent("a.b", b"{}")], producer=producer)


def test_empty_batch_returns_an_empty_list(conn: Connection[Any], producer: Producer) -> None:
    assert publish_event_batch(conn, [], producer=producer) == []


def test_batch_results_flag_duplicate_events(
    conn: Connection[Any], producer: Producer, keyring: Keyring
) -> None:
    known = publish(conn, "a", b"[1]", idempotency_key="known", producer=producer)
    published = publish_event_batch(
        conn,
        [
            NewEvent("a", b"[1]", idempotency_key="known"),
            NewEvent("a", b"[2]", idempotency_key="new"),
            NewEvent("a", b"[2]"),
            NewEvent("a", b"[2]", idempotency_key="new"),
        ],
        producer=producer,
    )
    assert [event.duplicate for event in published] == [True, False, False, True]
    assert published[0].id == known
    assert published[1].id == published[3].id != published[2].id
    assert stored(conn, keyring) == [b"[1]", b"[2]", b"[2]"]


def test_invalid_event_rejects_the_batch_and_its_position_is_reported(
    conn: Connection[Any], producer: Producer, keyring: Keyring
) -> None:
    fine = NewEvent("a", b"[1]")
    with pytest.raises(InvalidJsonError, match=r"^event 2: this is not JSON") as caught:
        publish_event_batch(conn, [fine, NewEvent("a", b"{"), fine], producer=producer)
    assert caught.value.field == "payload"
    with pytest.raises(InvalidInputError, match=r"^event 3: ") as invalid:
        publish_event_batch(conn, [fine, fine, NewEvent("a b", b"[]")], producer=producer)
    assert invalid.value.field == "event_type"
    assert stored(conn, keyring) == []


def test_idempotency_conflict_reports_the_events_position(
    conn: Connection[Any], producer: Producer
) -> None:
    publish(conn, "a", b"[1]", idempotency_key="k", producer=producer)
    events = [NewEvent("a", b"[1]"), NewEvent("a", b"[2]", idempotency_key="k")]
    with pytest.raises(IdempotencyConflictError, match=r"^event 2: "):
        publish_event_batch(conn, events, producer=producer)
    within = [
        NewEvent("a", b"[1]", idempotency_key="j"),
        NewEvent("b", b"[1]", idempotency_key="j"),
    ]
    with pytest.raises(IdempotencyConflictError, match=r"^event 2: "):
        publish_event_batch(conn, within, producer=producer)


def test_database_error_reports_the_events_position(
    conn: Connection[Any], keyring: Keyring
) -> None:
    generous = Producer(keyring, max_payload_bytes=1_000_000)
    events = [NewEvent("a", b"x", "text/plain"), NewEvent("a", b"x" * 300_000, "text/plain")]
    with pytest.raises(psycopg.errors.InvalidParameterValue, match=r"\(event 2\)"):
        publish_event_batch(conn, events, producer=generous)


def test_a_batch_needs_a_transaction(db_url: str, producer: Producer) -> None:
    with psycopg.connect(db_url, autocommit=True) as conn, pytest.raises(NotInTransactionError):
        publish_event_batch(conn, [NewEvent("a", b"[]")], producer=producer)


def test_fingerprint_is_stored_only_with_an_idempotency_key(
    conn: Connection[Any], producer: Producer
) -> None:
    publish(conn, "a", b"[1]", producer=producer)
    publish(conn, "a", b"[1]", idempotency_key="k", producer=producer)
    ((key, mac),) = conn.execute("SELECT key, mac FROM webhook_idempotency_keys").fetchall()
    assert key == "k"
    assert producer.keyring.key_ids[0].encode() in mac


def test_a_test_event_is_for_one_subscription(
    conn: Connection[Any], producer: Producer, keyring: Keyring
) -> None:
    subscription_id = producer.seal(NewEvent("a", b"")).id
    event_id = publish_test_to_subscription(
        conn, subscription_id, {"hello": "simulation"}, producer=producer
    )
    row = conn.execute("SELECT id, event_type, only_subscription_id FROM webhook_events").fetchone()
    assert row == (event_id, "fencepost.test", subscription_id)
    assert stored(conn, keyring) == [b'{"hello":"simulation"}']


@pytest.mark.slow
def test_another_schema_has_events_of_its_own(db_url: str, keyring: Keyring) -> None:
    migrate(db_url, "hooks")
    with psycopg.connect(db_url) as conn:
        publish(conn, "a", b"[1]", producer=Producer(keyring, schema="hooks"))
        conn.execute("SET search_path = hooks")
        assert stored(conn, keyring) == [b"[1]"]
        conn.execute("SET search_path = public")
        assert stored(conn, keyring) == []


def test_reprs_omit_plaintext_and_sealed_payloads(producer: Producer) -> None:
    event = NewEvent("a", b"c1ear-text", idempotency_key="k")
    shown = f"{producer!r} {event!r} {producer.seal(event)!r}"
    assert "c1ear-text" not in shown
    assert "sealed=" not in shown


def test_payload_cannot_be_decrypted_with_another_keyring(
    conn: Connection[Any], producer: Producer
) -> None:
    publish(conn, "a", b"[1]", producer=producer)
    with pytest.raises(KeyUnavailableError):
        stored(conn, Keyring.parse(Keyring.generate_key_setting()))
