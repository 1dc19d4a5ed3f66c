"""Races between removing, creating and placing a tenant."""

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from fencepost.store.configuration import tenants
from support.commands import Commands
from support.waiting import eventually

PUBLISH = "SELECT webhook_publish_json('a.b', '{}', idempotency_key => 'k', tenant => %s)"


def remove(fleet, tenant):
    """Remove a tenant, and erase it on the owner only."""
    with fleet.a.records.conn.transaction():
        tenants.remove_tenant(fleet.a.records.conn, tenant, actor="test")
    tenants.erase_tenant_data_batch(fleet.a.records.conn, tenant)


def test_tenant_can_be_recreated_only_after_its_node_applied_the_removal(shared, tenant, environ):
    run = Commands(environ, shared.a.url).run
    shared.tenant(tenant, "b")
    with shared.stalled():
        remove(shared, tenant)
        assert "has not reached" in run("tenant", "create", tenant, status=1).stderr
    assert "still erasing" in run("tenant", "create", tenant, status=1).stderr
    tenants.erase_tenant_data_batch(shared.b.records.conn, tenant)
    run("tenant", "create", tenant)


def test_earlier_removal_does_not_erase_a_recreated_tenants_moved_events(shared, tenant, environ):
    run = Commands(environ, shared.a.url).run
    shared.tenant(tenant, None)
    remove(shared, tenant)
    run("tenant", "create", tenant)
    event = shared.a.publish(tenant=tenant)
    run("tenant", "move", tenant, "--to", "b")
    tenants.erase_tenant_data_batch(shared.b.records.conn, tenant)  # the node's first worker
    assert not shared.b.rows("SELECT FROM webhook_erasures WHERE event_id = %s", event)


def test_removals_replicated_together_erase_only_earlier_events(
    shared, tenant, environ, monkeypatch
):
    monkeypatch.setattr("fencepost.store.fleet.edits.REPLICATION_TIMEOUT_SECONDS", 0)
    run, b = Commands(environ, shared.a.url).run, shared.b
    shared.tenant(tenant, "b")
    run("tenant", "remove", tenant, "--yes")
    shared.catch_up()
    tenants.erase_tenant_data_batch(b.records.conn, tenant)
    with shared.stalled():
        assert "not in force" in run("tenant", "create", tenant).stderr
        run("tenant", "remove", tenant, "--yes")
        run("tenant", "create", tenant)
        # As if the first creation had arrived: its events must not be taken, only to be erased.
        with b.records.conn.transaction(force_rollback=True):
            b.rows("SET LOCAL session_replication_role = replica")
            b.rows("UPDATE webhook_tenants SET removed_at = NULL WHERE id = %s", tenant)
            b.rows("SET LOCAL session_replication_role = origin")
            with pytest.raises(psycopg.errors.InvalidParameterValue, match="was removed"):
                b.rows(PUBLISH, tenant)
        (earlier,) = b.rows(
            "INSERT INTO webhook_events (id, event_type, content_type, payload_bytes, node, tenant)"
            " VALUES (fencepost_uuid7(now()), 'a.b', 'text/plain', 0, 'n', %s) RETURNING id",
            tenant,
        )
    event = b.publish(tenant=tenant, key="k")
    while tenants.erase_tenant_data_batch(b.records.conn, tenant):
        pass
    erased = "SELECT id FROM webhook_events WHERE tenant = %s AND erased_at IS NOT NULL"
    assert b.rows(erased, tenant) == [earlier]
    assert not b.rows("SELECT FROM webhook_erasures WHERE tenant = %s", tenant)
    assert b.publish(tenant=tenant, key="k") == event


def test_open_producer_transaction_blocks_placing_its_tenant_elsewhere(shared, tenant, environ):
    place = ("tenant", "create", tenant, "--node", "b")
    run = Commands(environ, shared.a.url).run
    with psycopg.connect(shared.a.url) as producer:
        producer.execute(PUBLISH, (tenant,))
        assert "open transaction" in run(*place, status=1).stderr
    assert "already lives on node a" in run(*place, status=1).stderr


def test_a_producer_waits_for_a_tenant_that_is_being_placed(shared, tenant):
    with ThreadPoolExecutor(1) as threads:
        with psycopg.connect(shared.a.url) as conn, conn.transaction():
            tenants.create_tenant(conn, tenant, {}, node="b", actor="test")
            publishing = threads.submit(shared.a.publish, tenant=tenant)
            eventually(lambda: shared.a.rows("SELECT FROM pg_locks WHERE NOT granted"))
        with pytest.raises(psycopg.Error, match="lives on node b"):
            publishing.result()


def test_producer_with_an_older_snapshot_gets_a_serialization_failure(shared, tenant):
    with psycopg.connect(shared.a.url) as producer:
        producer.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        producer.execute(PUBLISH, (f"other-{tenant}",))
        producer.commit()
        producer.execute("SELECT")
        shared.tenant(tenant, "b")
        with pytest.raises(psycopg.errors.SerializationFailure):
            producer.execute(PUBLISH, (tenant,))
        producer.rollback()
