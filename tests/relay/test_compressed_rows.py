"""Compressed outbox rows: the producer's and the installation's settings, and size limits."""

import json

import pytest

from fencepost import publish, testing
from fencepost.encryption.keyring import Keyring
from fencepost.producer import Producer
from fencepost.settings.producing import load_producer_settings
from fencepost.store.connections import connect
from fencepost.store.publishing import compression
from fencepost.store.relay import refusals
from support.payloads import invoice, is_compressed


def write(app, keyring, payload):
    producer = Producer(keyring, max_payload_bytes=len(payload), to_outbox=True, compress=True)
    with app.conn.transaction():
        return publish(app.conn, "a.b", payload, content_type="text/plain", producer=producer)


@pytest.mark.parametrize(("is_told", "is_on"), [(None, True), (True, False)])
def test_producer_and_relay_each_follow_their_own_compression_setting(
    app, ours, relay, environ, is_told, is_on
):
    with connect(ours.url, role="owner") as owner:
        compression.save_choice(owner, compress=is_on)
    producer = Producer.of(load_producer_settings(environ(outbox=1, outbox_compression=is_told)))
    with app.conn.transaction():
        id_ = publish(app.conn, "a.b", invoice(), refs={"order": 1}, producer=producer)
    assert app.count("length(encrypted) < 5000") == bool(is_told)
    assert testing.published(app.conn, producer=producer) == [("a.b", json.loads(invoice()))]
    ours.drain(relay)
    assert (ours.payload(id_), is_compressed(ours.conn, id_)) == (invoice(), is_on)


def test_duplicate_check_compares_the_decompressed_payload(app, ours, relay):
    id_ = app.insert(invoice().decode())
    ours.drain(relay)
    with connect(ours.url, role="owner") as owner:
        owner.execute("UPDATE webhook_idempotency_keys SET mac = NULL")
    for number in (0, 1):
        app.insert(invoice(number=number).decode(), event_id=id_)
    ours.drain(relay)
    assert list(map(ours.payload, ours.event_ids())) == [invoice(), invoice(number=1)]
    assert is_compressed(ours.conn, id_)


def test_size_limits_count_uncompressed_bytes(app, ours, relay, keyring):
    write(app, keyring, bytes(300_000))
    huge = write(app, keyring, bytes(9_000_000))
    for damaged in (b"", b"\2", b"\2" * 7, b"\2" + b"\xff" * 99):
        app.insert(None, encrypted=damaged)
    ours.drain(relay)
    assert sorted(row.code for row in ours.refused()) == ["too_large"] * 2 + ["undecryptable"] * 4
    assert app.conn.execute("SELECT event_id FROM fencepost_outbox").fetchall() == [(huge,)]


def test_retry_batch_limit_counts_uncompressed_bytes(app, ours, relay, monkeypatch):
    missing = Keyring.parse(testing.KEYS)
    for _ in range(3):
        write(app, missing, bytes(100_000))
    ours.drain(relay)
    monkeypatch.setattr(refusals, "MAX_RELAY_BATCH_BYTES", 150_000)
    with connect(ours.url, role="owner") as owner:
        owner.execute("UPDATE webhook_source_refusals SET state = 'retrying'")
        assert len(refusals.read_rows_to_retry(owner, relay.lease, ours.keyring, 0)) == 2
