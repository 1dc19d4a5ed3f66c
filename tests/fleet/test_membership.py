"""Joining and leaving, and what a node does with its copies."""

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

import fencepost
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.producer import Producer
from fencepost.store.access import identities
from fencepost.store.configuration import subscriptions, tenants
from fencepost.store.connections import connect
from fencepost.store.fleet import report_row_changes_to_owner
from fencepost.store.fleet.membership import REPLICATED_TABLES
from fencepost.store.sending import replays
from fencepost.worker.jobs.fleet import SyncWithOwnerNodeStep
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.programs import PREVIOUS, Program, of_release
from support.receiver import Receiver, in_turn
from support.waiting import eventually
from support.workers import WorkerThread


@pytest.fixture
def admin(servers, environ):
    """Runs commands as the owner's superuser."""
    return lambda *args, **more: Commands(environ, servers.a.superuser_url).run(*args, **more)


def report(node):
    db = ReconnectingDbConnection(node.url, name="test")
    try:
        SyncWithOwnerNodeStep(db, url=node.url, schema="public")()
    finally:
        db.close()


def copies(node):
    own = "'{created_at,updated_at,tenant_since,erased_at,mark,marked_at}'::text[]"
    return {
        table: node.rows(f"SELECT to_jsonb(t) - {own} FROM {table} t ORDER BY 1")
        for table in REPLICATED_TABLES
    }


def test_joined_node_copies_existing_and_new_configuration(servers, admin):
    a, b = servers.start("a"), servers.start("b")
    before = a.records.subscription("before", tenant="acme", max_in_flight=2)
    a.records.user()
    a.records.token(tenant="acme")
    assert "max_slot_wal_keep_size" in admin("node", "join", "b", b.superuser_url).stderr
    after = a.records.subscription("after", ordered=True)
    later = a.records.subscription("later")
    a.rows("UPDATE webhook_subscriptions SET rate_limit_per_second = 5 WHERE id = %s", later.id)
    version = b.value("SELECT version FROM webhook_catalogue_version")
    a.rows("INSERT INTO webhook_event_types (name) VALUES ('a.b')")
    servers.catch_up("b")

    assert copies(b) == copies(a)
    flows = {id_ for (id_,) in b.rows("SELECT subscription_id FROM webhook_flows")}
    assert flows == {before.id, after.id, later.id}
    assert b.rows("SELECT tenant FROM webhook_tenant_flows") == [("acme",)]
    assert b.value("SELECT version FROM webhook_catalogue_version") != version
    for sub in (before, after, later):  # it counts from its creation
        assert b.value("SELECT created_at FROM webhook_subscriptions WHERE id = %s", sub.id) == (
            sub.created_at
        )


def test_a_node_refuses_edits_and_the_events_of_other_nodes(fleet, keyring):
    fleet.a.records.subscription()
    fleet.tenant("near", "b")
    fleet.tenant("far", None)
    for edit in (
        "UPDATE webhook_subscriptions SET name = 'other'",
        "UPDATE webhook_tenants SET max_in_flight = 1",
        "DELETE FROM webhook_signing_secrets",
    ):
        with (
            connect(fleet.b.url, role="dashboard", name="test") as conn,
            pytest.raises(psycopg.Error, match=r"change it on the owner, node a \("),
        ):
            conn.execute(edit)

    fleet.b.publish(tenant="near")
    fleet.b.publish()
    fleet.a.publish(tenant="far")
    fleet.a.publish(tenant="unknown")
    for node, tenant, right in [("a", "near", "b"), ("b", "far", "a"), ("b", "unknown", "a")]:
        with (
            pytest.raises(fencepost.WrongNodeError, match=f"lives on node {right} ") as raised,
            psycopg.connect(fleet.nodes[node].url) as conn,
        ):
            fencepost.publish(conn, "a.b", {}, tenant=tenant, producer=Producer(keyring))
        assert raised.value.node == right
    with pytest.raises(psycopg.errors.CheckViolation, match="already has events"):
        fleet.tenant("unknown", "b")


def test_pause_and_token_use_are_reported_when_the_owner_is_back(fleet, settings):
    with Receiver(in_turn(410)) as receiver:
        fleet.a.records.subscription(url=receiver.url)
        token = fleet.a.records.token()
        fleet.catch_up()
        fleet.a.crash()
        fleet.b.publish()
        with WorkerThread(Worker(settings(fleet.b.url))):
            eventually(lambda: fleet.b.value("SELECT state = 'paused' FROM webhook_subscriptions"))
            with connect(fleet.b.url, role="dashboard") as conn:
                assert identities.authenticate_token(conn, token)
            fleet.a.start()
            eventually(lambda: not fleet.b.rows("SELECT FROM webhook_reports"))
    assert "410" in fleet.a.value("SELECT paused_reason FROM webhook_subscriptions")
    assert fleet.a.value("SELECT last_used_at FROM webhook_api_tokens")


def test_410_on_one_node_turns_the_subscription_off_until_resumed(fleet, settings):
    def wait_until_fanned_out():
        eventually(lambda: not fleet.b.rows("SELECT FROM webhook_outboxes"))

    with Receiver(in_turn(410, 200)) as receiver, WorkerThread(Worker(settings(fleet.b.url))):
        sub = fleet.a.records.subscription(url=receiver.url, off_when_gone=True)
        fleet.catch_up()
        fleet.b.publish()
        eventually(lambda: fleet.a.value("SELECT off_at FROM webhook_subscriptions"))
        fleet.catch_up()
        fleet.b.publish()
        wait_until_fanned_out()
        with psycopg.connect(fleet.a.url) as conn, conn.transaction():
            subscriptions.resume_subscription(conn, sub.id, actor="test")
        fleet.catch_up()
        later = fleet.b.publish()
        assert receiver.wait_for(2)[1].header("webhook-id") == str(later)
    assert fleet.b.value("SELECT count(*) FROM webhook_deliveries") == 2


def test_reported_pause_is_ignored_if_the_subscription_changed_since(fleet):
    sub = fleet.a.records.subscription()
    fleet.catch_up()
    with connect(fleet.b.url, role="worker") as conn:
        conn.execute(
            "UPDATE webhook_subscriptions"
            " SET state = 'paused', paused_reason = '410', paused_at = now()"
        )
    assert len(fleet.b.rows("SELECT FROM webhook_reports")) == 1
    with psycopg.connect(fleet.a.url) as conn, conn.transaction():
        subscriptions.pause_subscription(conn, sub.id, actor="test", reason="work")
        subscriptions.resume_subscription(conn, sub.id, actor="test")
    report(fleet.b)
    fleet.catch_up()
    assert [node.value("SELECT state FROM webhook_subscriptions") for node in fleet] == [
        "active"
    ] * 2


def test_change_during_a_report_is_kept_for_the_next_report(fleet, monkeypatch):
    fleet.a.records.token()
    fleet.catch_up()
    use = "UPDATE webhook_api_tokens SET last_used_at = now()"
    fleet.b.rows(use)
    with connect(fleet.b.url, role="worker") as conn, connect(fleet.a.url, role="worker") as owner:
        monkeypatch.setattr(owner, "execute", lambda *_: fleet.b.rows(use))
        report_row_changes_to_owner(conn, owner)
    assert len(fleet.b.rows("SELECT FROM webhook_reports")) == 1


def test_each_node_erases_its_part_of_a_removed_tenant(fleet):
    fleet.tenant("acme", "b")
    sub = fleet.a.records.subscription(tenant="acme")
    fleet.catch_up()
    fleet.b.records.dead(sub.id, 3)
    with fleet.b.records.conn.transaction():
        replays.draft_replay(fleet.b.records.conn, DeliveryFilter(tenant=("acme",)), actor="test")
    with fleet.a.records.conn.transaction():
        tenants.remove_tenant(fleet.a.records.conn, "acme", actor="test")
    tenants.erase_tenant_data_batch(fleet.a.records.conn, "acme")
    fleet.catch_up()
    assert fleet.b.value("SELECT erased_at FROM webhook_tenants") is None
    assert fleet.b.value("SELECT state FROM webhook_replays") == "CANCELLED"
    while tenants.erase_tenant_data_batch(fleet.b.records.conn, "acme"):
        pass
    assert fleet.b.value("SELECT erased_at FROM webhook_tenants")
    assert not fleet.b.rows("SELECT FROM webhook_payloads")


def test_joining_again_repairs_a_node_whose_slot_was_lost(fleet, admin):
    kept = fleet.a.records.subscription("kept")
    fleet.a.records.user()
    fleet.catch_up()
    arrived = fleet.b.value("SELECT created_at FROM webhook_subscriptions")
    fleet.b.records.deliveries(kept.id, 2)
    fleet.b.crash()
    fleet.a.rows("ALTER SYSTEM SET max_slot_wal_keep_size = '1MB'")
    fleet.a.rows("SELECT pg_reload_conf()")

    def is_lost():
        fleet.a.rows("SELECT webhook_mark_copies(), pg_switch_wal()")
        fleet.a.rows("CHECKPOINT")
        return fleet.a.value("SELECT wal_status FROM pg_replication_slots") == "lost"

    eventually(is_lost)
    fleet.a.rows("DELETE FROM webhook_sessions")
    fleet.a.rows("UPDATE webhook_subscriptions SET ordered = true")
    fleet.a.rows("INSERT INTO webhook_tenants (id, node) VALUES ('new', 'b')")
    fleet.b.start()
    admin("node", "join", "b", fleet.b.superuser_url)

    assert copies(fleet.b) == copies(fleet.a)
    assert fleet.b.value("SELECT created_at FROM webhook_subscriptions") == arrived
    assert fleet.b.rows("SELECT is_ordered FROM webhook_deliveries") == [(True,), (True,)]
    fleet.b.publish(tenant="new")


def test_rejoin_removes_rows_that_the_owner_lost_in_a_failover(fleet, admin):
    fleet.a.records.subscription(tenant="acme")
    fleet.catch_up()
    fleet.b.rows(
        f"ALTER SUBSCRIPTION {fleet.b.value('SELECT subname FROM pg_subscription')} DISABLE"
    )
    fleet.a.rows("TRUNCATE webhook_subscriptions, webhook_tenants, webhook_residents CASCADE")
    admin("node", "join", "b", fleet.b.superuser_url)
    assert fleet.b.value("SELECT removed_at FROM webhook_subscriptions")
    fleet.tenant("acme", "b")
    fleet.b.publish(tenant="acme")


def test_a_worker_of_the_release_before_runs_on_a_node(fleet, environ, tmp_path):
    with Receiver(in_turn(410)) as receiver:
        fleet.a.records.subscription(url=receiver.url, ordered=True)
        fleet.catch_up()
        fleet.b.publish()
        fleet.b.publish()
        old = of_release(PREVIOUS, environ(fleet.b.url))
        with Program(old, tmp_path / "worker.log", name="old"):
            eventually(lambda: fleet.a.value("SELECT state FROM webhook_subscriptions") == "paused")
    assert fleet.b.rows("SELECT last_status FROM webhook_deliveries ORDER BY 1") == [
        (410,),
        (None,),
    ]


def test_a_node_that_is_upgraded_after_the_owner_catches_up(fleet):
    add = "ALTER TABLE webhook_subscriptions ADD COLUMN {} text"
    fleet.b.rows(add.format("node_first"))
    fleet.a.records.subscription("one")
    fleet.catch_up()
    fleet.a.rows(add.format("owner_first"))
    fleet.a.records.subscription("two")
    eventually(lambda: fleet.b.value("SELECT apply_error_count FROM pg_stat_subscription_stats"))
    fleet.b.publish()
    fleet.b.rows(add.format("owner_first"))
    fleet.catch_up()
    assert fleet.b.value("SELECT count(*) FROM webhook_subscriptions") == 2


def test_a_join_that_cannot_work_says_why_and_leaves_nothing_behind(servers, admin, environ):
    a, b = servers.start("a"), servers.start("b", wal_level="replica")
    b.records.subscription()

    def refusal(*args, status=1):
        return admin("node", "join", *args, status=status).stderr

    assert "lowercase" in refusal("B!", b.superuser_url, status=2)
    assert "a host and a database" in refusal("b", "db2", status=2)
    assert "same database" in refusal("b", a.superuser_url)
    assert "subscriptions of its own" in refusal("b", b.superuser_url)
    assert "superuser" in refusal("b", b.url, status=2)
    assert "fencepost migrate" in refusal("b", b.server.superuser_url("postgres"))
    from_b = Commands(environ, b.superuser_url)
    assert "wal_level" in from_b.run("node", "join", "a", a.superuser_url, status=2).stderr
    b.rows("TRUNCATE webhook_subscriptions CASCADE")
    nowhere = a.server.superuser_url("missing")
    assert "--replication-url" in refusal(
        "b", b.superuser_url, "--replication-url", nowhere, status=2
    )
    for left in ("webhook_nodes", "pg_replication_slots", "pg_publication", "pg_subscription"):
        assert not a.rows(f"SELECT FROM {left}") + b.rows(f"SELECT FROM {left}")

    admin("node", "join", "b", b.superuser_url)
    assert "--replication-url" in refusal(
        "b", b.superuser_url, "--replication-url", nowhere, status=2
    )
    servers.catch_up("b")
    assert "is node b" in refusal("c", b.superuser_url)
    assert "node remove b" in refusal("b", servers.start("c").superuser_url)
    assert (
        "not node b"
        in admin("node", "leave", "b", "--url", servers.c.superuser_url, status=1).stderr
    )
    assert "set it to the owner" in from_b.run("node", "leave", "b", status=1).stderr


def test_a_node_leaves_only_when_it_is_empty_and_then_refuses_events(fleet, admin):
    fleet.tenant("acme", "b")
    fleet.a.records.token()
    fleet.b.publish()
    assert "'acme'" in admin("node", "leave", "b", status=1).stderr
    fleet.a.rows("UPDATE webhook_tenants SET node = NULL")
    fleet.catch_up()
    assert "not fanned out" in admin("node", "leave", "b", status=1).stderr
    fleet.b.publish()
    fleet.b.rows("DELETE FROM webhook_outbox")
    admin("node", "leave", "b")

    with pytest.raises(psycopg.Error, match="has left its fleet; publish on node a"):
        fleet.b.publish()
    assert not fleet.b.rows("SELECT FROM webhook_api_tokens")
    assert not fleet.a.rows("SELECT FROM pg_replication_slots")
    assert not fleet.a.rows("SELECT FROM pg_trigger WHERE starts_with(tgname, 'webhook_fleet')")
    fleet.a.publish(tenant="acme")

    admin("node", "join", "b", fleet.b.superuser_url)
    assert copies(fleet.b) == copies(fleet.a)
    fleet.b.publish()


def test_lost_node_cannot_rejoin_and_its_tenants_go_to_the_owner(servers, admin):
    servers.join("b", "c").tenant("acme", "b")
    servers.b.crash()
    assert (
        "cannot be reached" in admin("node", "leave", "c", "--url", servers.b.url, status=1).stderr
    )
    admin("node", "leave", "b", "--lost", "--yes")
    servers.a.publish(tenant="acme")
    servers.b.start()
    assert "lost" in admin("node", "join", "b", servers.b.superuser_url, status=1).stderr


def test_leaving_node_needs_pending_removals_and_erases_its_endpoints(fleet, admin):
    fleet.tenant("acme", "b")
    fleet.a.records.subscription(tenant="other")
    fleet.catch_up()
    name = fleet.b.value("SELECT subname FROM pg_subscription")
    fleet.b.rows(f"ALTER SUBSCRIPTION {name} DISABLE")
    eventually(lambda: not fleet.a.value("SELECT active FROM pg_replication_slots"))
    with fleet.a.records.conn.transaction():
        tenants.remove_tenant(fleet.a.records.conn, "acme", actor="test")
    assert "has not reached it" in admin("node", "leave", "b", status=1).stderr
    admin("node", "join", "b", fleet.b.superuser_url)
    tenants.erase_tenant_data_batch(fleet.b.records.conn, "acme")
    admin("node", "leave", "b")
    assert fleet.b.value("SELECT endpoint_origin FROM webhook_subscriptions") == "(erased)"
    admin("node", "join", "b", fleet.b.superuser_url)
    assert copies(fleet.b) == copies(fleet.a)


def test_a_report_is_kept_if_the_owners_address_leads_elsewhere(fleet):
    fleet.a.records.subscription()
    fleet.a.rows(
        "UPDATE webhook_nodes SET address = (SELECT address FROM webhook_nodes WHERE name = 'b')"
    )
    fleet.catch_up()
    with connect(fleet.b.url, role="worker") as conn:
        conn.execute("UPDATE webhook_subscriptions SET state = 'paused', paused_reason = '410'")
    report(fleet.b)
    assert fleet.b.rows("SELECT FROM webhook_reports")


def test_a_failed_join_leaves_no_password_in_the_servers_log(servers, admin):
    a, b = servers.start("a"), servers.start("b")
    nowhere = make_conninfo(a.server.superuser_url("missing"), password="hunter2")
    admin("node", "join", "b", b.superuser_url, "--replication-url", nowhere, status=2)
    b.rows("DO $$BEGIN RAISE LOG 'the end'; END$$")
    read = "SELECT pg_read_file(pg_current_logfile())"
    eventually(lambda: "the end" in b.value(read))
    assert "hunter2" not in b.value(read)
