"""Removing a tenant erases all of its data, and no other tenant's."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial

import psycopg
import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.errors import ConflictError
from fencepost.store.configuration import tenants
from fencepost.store.configuration.secrets import unseal_urls
from fencepost.store.history.events import index_refs_for_search
from fencepost.store.history.retention import delete_expired_events
from fencepost.store.sending import replays
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.jobs.batch_size import BatchSize
from fencepost.worker.jobs.upkeep import erase_removed_tenants
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import fan_out, pass_time
from support.invariants import check
from support.transitions import acting_as
from support.waiting import eventually

PUBLISH = """SELECT webhook_publish('a.b', '{}', idempotency_key => %s, tenant => %s,
                                    refs => '{"order": "4711"}')"""
TABLES = ("payloads", "references", "reference_hashes", "idempotency_keys")


def publish(records, key, tenant="acme"):
    event = records.value(PUBLISH, key, tenant)
    fan_out(records.conn)
    return event


def kept(records, event):
    query = "SELECT true FROM webhook_{} WHERE event_id = %s"
    return {table for table in TABLES if records.value(query.format(table), event)}


def delivery(records, event, sub):
    query = "SELECT id FROM webhook_deliveries WHERE event_id = %s AND subscription_id = %s"
    return records.value(query, event, sub.id)


def change(records, function, *args):
    with records.conn.transaction(), acting_as(records.conn, "dashboard"):
        return function(records.conn, "acme", *args, actor="test")


def erase(records, *, hours=0):
    pass_time(records.conn, hours * 3600)
    with records.conn.transaction(), acting_as(records.conn, "worker"):
        while tenants.erase_tenant_data_batch(records.conn, "acme"):
            pass
    return tenants.get_tenant(records.conn, "acme")


def test_removal_erases_payloads_and_secrets_and_keeps_metadata(records, keyring, endpoint_keyring):
    sub = records.subscription(tenant="acme", url="https://acme.test/in", headers={"X-Key": "hush"})
    other = records.subscription(tenant="globex")
    events = [publish(records, key) for key in "abcd"]
    foreign = publish(records, "a", "globex")
    index_refs_for_search(records.conn, keyring, [*events, foreign])
    for event, status in zip(events, (200, 404, 503), strict=False):
        records.send(delivery(records, event, sub), status)
        records.answer(delivery(records, event, sub), 1, b"private")
    with records.conn.transaction():
        for tenant in ("acme", "globex"):
            replays.draft_replay(records.conn, DeliveryFilter(tenant=(tenant,)), actor="test")

    assert change(records, tenants.remove_tenant).state == "removing"
    assert erase(records).state == "removed"

    assert not any(kept(records, event) for event in events)
    assert kept(records, foreign) == set(TABLES)
    assert unseal_urls(records.conn, endpoint_keyring, [sub.id, other.id]).keys() == {other.id}
    for query, expected in {
        "responses": 0,
        "signing_secrets": 1,
        "replays WHERE state = 'CANCELLED'": 1,
        "events WHERE erased_at IS NOT NULL AND idempotency_key IS NULL": 4,
        "deliveries WHERE discarded_at IS NOT NULL": 3,
        "subscriptions s WHERE s::text ~ 'acme.test' OR headers_sealed IS NOT NULL": 0,
        "operator_actions WHERE params::text ~ 'acme.test'": 0,
        "operator_actions WHERE action IN ('subscription.add', 'tenant.remove')": 3,
    }.items():
        assert records.value(f"SELECT count(*) FROM webhook_{query}") == expected, query
    sealed = records.value(
        "SELECT endpoint_sealed FROM webhook_subscriptions WHERE id = %s", sub.id
    )
    assert endpoint_keyring.rewrap_with_context(sealed, context=("endpoint", str(sub.id)))
    check(records.conn)


def test_erasure_waits_for_requests_in_flight_and_all_tenant_subscriptions(records):
    own = records.subscription(tenant="acme")
    sending = publish(records, "a")
    lease = records.claim(delivery(records, sending, own))
    records.attempt(lease)
    every = records.subscription(tenant="*")
    events = [sending, publish(records, "b"), records.value(PUBLISH, "c", "acme")]
    change(records, tenants.remove_tenant)
    assert tenants.read_health_and_erasure(records.conn, erase(records)).events_to_erase == 3
    fan_out(records.conn)
    assert erase(records, hours=1).state == "removing"
    assert all("payloads" in kept(records, event) for event in events)

    assert records.settle(lease, 404)
    records.answer(lease.delivery_id, 1, b"late")
    for event in events[1:]:
        records.send(delivery(records, event, every), 200)
    removed = erase(records, hours=2)
    assert removed.state == "removed"
    assert tenants.read_health_and_erasure(records.conn, removed).dead_letters == 0
    assert not any(kept(records, event) for event in events)
    assert records.value("SELECT count(*) FROM webhook_responses") == 0


def test_late_commit_is_erased_but_events_of_the_recreated_tenant_are_kept(records):
    first = publish(records, "a")
    with psycopg.connect(records.url) as producer:
        ((late,),) = producer.execute(PUBLISH, ("late", "acme"))
        change(records, tenants.remove_tenant)
        assert erase(records).state == "removed"
        with pytest.raises(psycopg.Error, match="removed"):
            publish(records, "b")
        change(records, tenants.create_tenant, {})
        sub = records.subscription(tenant="acme")
    new = publish(records, "a")
    assert tenants.next_tenant_to_erase(records.conn) == "acme"
    assert erase(records).state == "active"
    assert new != first
    assert not kept(records, late)
    assert delivery(records, late, sub) is None
    assert "payloads" in kept(records, new)
    records.send(delivery(records, new, sub), 200)

    change(records, tenants.remove_tenant)
    erase(records)
    assert not kept(records, new)


def test_a_worker_continues_where_a_batch_ended(records, db_url):
    records.deliveries(records.subscription(tenant="acme").id, 5)
    removed = change(records, tenants.remove_tenant)
    assert tenants.erase_tenant_data_batch(records.conn, "acme", maximum=2)
    assert tenants.read_health_and_erasure(records.conn, removed).events_to_erase == 3
    with pytest.raises(ConflictError, match="still erasing"):
        change(records, tenants.create_tenant, {})
    db = ReconnectingDbConnection(db_url, name="test")
    step = partial(erase_removed_tenants, db, BatchSize(), clock=lambda: 0)
    assert [step(), step()] == [0.5, USUAL_PAUSE]
    db.close()
    assert tenants.get_tenant(records.conn, "acme").state == "removed"


def test_adding_a_subscription_during_a_removal_is_a_conflict(records):
    records.subscription(tenant="acme")
    blockers, pid = "SELECT pg_blocking_pids(%s)", records.conn.info.backend_pid
    with ThreadPoolExecutor(1) as pool, psycopg.connect(records.url) as remover:
        remover.execute("SELECT FROM webhook_tenants FOR NO KEY UPDATE")  # a removal's first step
        adding = pool.submit(records.subscription, tenant="acme")
        eventually(lambda: remover.execute(blockers, (pid,)).fetchone()[0])
        tenants.remove_tenant(remover, "acme", actor="test")
    assert isinstance(adding.exception(), ConflictError)


def test_retention_deletes_references_and_keys_but_spares_the_outbox(records, keyring):
    old, waiting = publish(records, "a"), records.value(PUBLISH, "b", "acme")
    index_refs_for_search(records.conn, keyring, [old])
    assert kept(records, old) == set(TABLES)
    pass_time(records.conn, 2 * 86_400)
    assert delete_expired_events(records.conn, keep=timedelta(days=1)).events == 1
    assert not kept(records, old)
    assert records.value("SELECT id FROM webhook_events") == waiting
