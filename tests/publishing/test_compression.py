"""Payloads are stored compressed if the database says so, and arrive as they were published."""

import json
from contextlib import closing

import psycopg
import pytest

from fencepost import testing
from fencepost.errors import IdempotencyConflictError
from fencepost.expressions.sandbox import TransformedBody
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish, publish_event_batch
from fencepost.store.publishing import compression
from fencepost.store.sending import bodies
from fencepost.store.sending.leases import FreeWorkerCapacity, claim_due_deliveries
from support.libraries import LIBRARIES
from support.payloads import invoice, is_compressed
from support.relay import LEASE
from support.site import open_site


@pytest.fixture
def site(superuser_url, settings, keyring, endpoint_keyring):
    with open_site(superuser_url, settings, keyring, endpoint_keyring) as make:
        made = make(max_bytes_in_flight=500_000)
        with closing(made.worker):
            yield made


def publish_by_sql(site, payload):
    query = "SELECT webhook_publish('small', %s, tenant => 'small')"
    return site.db.execute(query, (payload,)).fetchone()[0]


@pytest.mark.slow
@pytest.mark.parametrize("choice", [True, False])
def test_sql_drivers_and_batches_follow_the_compression_setting(site, db_url, choice):
    compression.save_choice(site.db, compress=choice)
    published = {}
    for library in ("sql", "psycopg", "psycopg2", "asyncpg"):
        with LIBRARIES[library](db_url) as transaction:
            for size in (5000, 20_000):
                payload = invoice(size, len(published))
                id_ = transaction.publish("small", payload, tenant="small", producer=site.producer)
                published[id_] = payload
    with site.db.transaction():
        batch = [NewEvent("small", invoice(), tenant="small")] * 2
        for each in publish_event_batch(site.db, batch, producer=site.producer):
            published[each.id] = invoice()
    site.worker.steps["fanout"]()
    for _ in published:
        site.claim_until_idle()
        site.answer()
    assert sorted(request.body for request in site.sent) == sorted(published.values())
    assert {is_compressed(site.db, id_) for id_ in published} == {bool(choice)}


def test_setting_is_cached_for_a_minute_and_does_not_affect_idempotency(superuser, keyring):
    seconds = [1_800_000_000]
    producer = Producer(keyring, clock=lambda: seconds[0] * 10**9)

    def send(key, number=0):
        payload = invoice(number=number)
        return publish(superuser, "a.b", payload, idempotency_key=key, producer=producer)

    first = send("first")
    compression.save_choice(superuser, compress=False)
    assert is_compressed(superuser, send("second"))
    seconds[0] += 61
    assert not is_compressed(superuser, send("third"))
    assert send("first") == first
    with pytest.raises(IdempotencyConflictError):
        send("first", number=1)
    assert testing.published(superuser, producer=producer) == [("a.b", json.loads(invoice()))] * 3


@pytest.mark.parametrize(
    ("share", "message"), [(1, "has 300000 bytes, the limit"), (0.5, "must unpack to the size")]
)
def test_payload_limit_counts_uncompressed_bytes(conn, keyring, share, message):
    event = Producer(keyring, compress=True).seal(NewEvent("a.b", invoice(300_000)))
    query = "SELECT webhook_publish_sealed(%s, 'a.b', 'text/plain', NULL, %s, %s, %s, NULL, 'n')"
    with pytest.raises(psycopg.errors.InvalidParameterValue, match=message):
        conn.execute(query, (event.id, int(300_000 * share), event.key_id, event.sealed))


def test_claim_byte_budget_counts_uncompressed_bytes(site):
    for _ in range(2):
        publish_by_sql(site, invoice().ljust(260_000))
    site.worker.fan_out_without_room()
    site.claim_until_idle()
    assert len(site.sent) == 1


def test_the_fan_out_compresses_small_payloads_only_while_it_keeps_up(site):
    for count, expected in ((1, True), (20, False)):
        ids = [publish_by_sql(site, invoice(2000)) for _ in range(count)]
        site.worker.fan_out_without_room()
        assert is_compressed(site.db, ids[0]) == expected


def test_postgresql_compresses_the_plaintext_payload_in_the_outbox(superuser):
    for tenant in (None, "acme"):
        superuser.execute("SELECT webhook_publish('a.b', %s, tenant => %s)", (invoice(), tenant))
    best = "SELECT min(m) FROM pg_settings, unnest(enumvals) m WHERE name ~ 'toast_compression'"
    used = superuser.execute("SELECT pg_column_compression(payload) FROM webhook_tenant_outbox")
    assert used.fetchall() == superuser.execute(best).fetchall() * 2


def test_a_filter_reads_a_compressed_payload(site):
    site.subscribe("picky", "small", filter="payload.n == 1")
    site.publish("picky", "small", invoice(number=2))
    ((id_,),) = site.db.execute("SELECT event_id FROM webhook_filtered")
    assert is_compressed(site.db, id_)


def test_transformed_body_follows_the_compression_setting(site, keyring):
    publish_by_sql(site, b"{}")
    site.worker.fan_out_without_room()
    room = FreeWorkerCapacity(slots=1, share=1)
    (claimed,) = claim_due_deliveries(site.db, worker_id="w", lease=LEASE, room=room).claimed
    body = TransformedBody("application/json", invoice())
    for choice in (True, False):
        compression.save_choice(site.db, compress=choice)
        bodies.store_transformed_bodies(site.db, keyring, [(claimed, body)])
        ((is_small,),) = site.db.execute("SELECT length(sealed) < 5000 FROM webhook_bodies")
        assert is_small == choice
        assert bodies.read_transformed_body(site.db, keyring, claimed.lease.delivery_id) == body
