"""Removing a tenant erases all that is its own, and nothing else."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import psycopg
import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.errors import ConflictError
from fencepost.store import bulk, tenants
from fencepost.store.events import index_refs
from fencepost.store.retention import expire_events
from fencepost.store.subscriptions import open_urls
from fencepost.worker.loop import StepConnection
from fencepost.worker.upkeep import ERASURE_SECONDS, Erasure
from support.factories import fan_out, pass_time
from support.invariants import check
from support.moves import acting_as
from support.waiting import eventually

PUBLISH = """SELECT webhook_publish('a.b', '{}', idempotency_key => %s, tenant => %s,
                                    refs => '{"order": "4711"}')"""
TABLES = ("payloads", "references", "reference_hashes", "tenant_idempotency_keys")


def publish(stage, key, tenant="acme"):
    event = stage.value(PUBLISH, key, tenant)
    fan_out(stage.conn)
    return event


def kept(stage, event):
    query = "SELECT true FROM webhook_{} WHERE event_id = %s"
    return {table for table in TABLES if stage.value(query.format(table), event)}


def delivery(stage, event, sub):
    query = "SELECT id FROM webhook_deliveries WHERE event_id = %s AND subscription_id = %s"
    return stage.value(query, event, sub.id)


def change(stage, function, *args):
    with stage.conn.transaction(), acting_as(stage.conn, "dashboard"):
        return function(stage.conn, "acme", *args, actor="test")


def erase(stage, *, hours=0):
    pass_time(stage.conn, hours * 3600)
    with stage.conn.transaction(), acting_as(stage.conn, "worker"):
        while tenants.erase_batch(stage.conn, "acme"):
            pass
    return tenants.get_tenant(stage.conn, "acme")


def test_only_the_skeleton_stays(stage, keyring, endpoint_keyring):
    sub = stage.subscription(tenant="acme", url="https://acme.test/in", headers={"X-Key": "hush"})
    other = stage.subscription(tenant="globex")
    events = [publish(stage, key) for key in "abcd"]
    foreign = publish(stage, "a", "globex")
    index_refs(stage.conn, keyring, [*events, foreign])
    for event, status in zip(events, (200, 404, 503), strict=False):
        stage.send(delivery(stage, event, sub), status)
        stage.answer(delivery(stage, event, sub), 1, b"private")
    with stage.conn.transaction():
        for tenant in ("acme", "globex"):
            bulk.draft_replay(stage.conn, DeliveryFilter(tenant=(tenant,)), actor="test")

    assert change(stage, tenants.remove_tenant).state == "removing"
    assert erase(stage).state == "removed"

    assert not any(kept(stage, event) for event in events)
    assert kept(stage, foreign) == set(TABLES)
    assert open_urls(stage.conn, endpoint_keyring, [sub.id, other.id]).keys() == {other.id}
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
        assert stage.value(f"SELECT count(*) FROM webhook_{query}") == expected, query
    sealed = stage.value("SELECT endpoint_sealed FROM webhook_subscriptions WHERE id = %s", sub.id)
    assert endpoint_keyring.rewrap(sealed, context=("endpoint", str(sub.id)))
    check(stage.conn)


def test_requests_in_flight_and_deliveries_to_all_finish_first(stage):
    own = stage.subscription(tenant="acme")
    sending = publish(stage, "a")
    lease = stage.claim(delivery(stage, sending, own))
    stage.attempt(lease)
    every = stage.subscription(tenant="*")
    events = [sending, publish(stage, "b"), stage.value(PUBLISH, "c", "acme")]
    change(stage, tenants.remove_tenant)
    assert tenants.read_activity(stage.conn, erase(stage)).events_to_erase == 3
    fan_out(stage.conn)
    assert erase(stage, hours=1).state == "removing"
    assert all("payloads" in kept(stage, event) for event in events)

    assert stage.settle(lease, 404)
    stage.answer(lease.delivery_id, 1, b"late")
    for event in events[1:]:
        stage.send(delivery(stage, event, every), 200)
    removed = erase(stage, hours=2)
    assert removed.state == "removed"
    assert tenants.read_activity(stage.conn, removed).dead_letters == 0
    assert not any(kept(stage, event) for event in events)
    assert stage.value("SELECT count(*) FROM webhook_responses") == 0


def test_a_late_commit_is_erased_but_nothing_after_creating_it_again(stage):
    first = publish(stage, "a")
    with psycopg.connect(stage.url) as producer:
        ((late,),) = producer.execute(PUBLISH, ("late", "acme"))
        change(stage, tenants.remove_tenant)
        assert erase(stage).state == "removed"
        with pytest.raises(psycopg.Error, match="removed"):
            publish(stage, "b")
        change(stage, tenants.create_tenant, {})
        sub = stage.subscription(tenant="acme")
    new = publish(stage, "a")
    assert tenants.pick_to_erase(stage.conn) == "acme"
    assert erase(stage).state == "active"
    assert new != first
    assert not kept(stage, late)
    assert delivery(stage, late, sub) is None
    assert "payloads" in kept(stage, new)
    stage.send(delivery(stage, new, sub), 200)

    change(stage, tenants.remove_tenant)
    erase(stage)
    assert not kept(stage, new)


def test_a_worker_continues_where_a_batch_ended(stage, db_url):
    stage.deliveries(stage.subscription(tenant="acme").id, 5)
    removed = change(stage, tenants.remove_tenant)
    assert tenants.erase_batch(stage.conn, "acme", most=2)
    assert tenants.read_activity(stage.conn, removed).events_to_erase == 3
    with pytest.raises(ConflictError, match="still erasing"):
        change(stage, tenants.create_tenant, {})
    db = StepConnection(db_url, name="test")
    step = Erasure(db, clock=lambda: 0)
    assert step() < step() == ERASURE_SECONDS
    db.close()
    assert tenants.get_tenant(stage.conn, "acme").state == "removed"


def test_a_subscription_cannot_slip_past_a_removal(stage):
    stage.subscription(tenant="acme")
    blockers, pid = "SELECT pg_blocking_pids(%s)", stage.conn.info.backend_pid
    with ThreadPoolExecutor(1) as pool, psycopg.connect(stage.url) as remover:
        remover.execute("SELECT FROM webhook_tenants FOR NO KEY UPDATE")  # its first step
        adding = pool.submit(stage.subscription, tenant="acme")
        eventually(lambda: remover.execute(blockers, (pid,)).fetchone()[0])
        tenants.remove_tenant(remover, "acme", actor="test")
    assert isinstance(adding.exception(), ConflictError)


def test_retention_deletes_references_and_keys_but_spares_the_outbox(stage, keyring):
    old, waiting = publish(stage, "a"), stage.value(PUBLISH, "b", "acme")
    index_refs(stage.conn, keyring, [old])
    assert kept(stage, old) == set(TABLES)
    pass_time(stage.conn, 2 * 86_400)
    assert expire_events(stage.conn, keep=timedelta(days=1)).events == 1
    assert not kept(stage, old)
    assert stage.value("SELECT id FROM webhook_events") == waiting
