"""A node that lacks an edit embargoes the affected work, and backfills the events it missed."""

import sys
from datetime import timedelta

import psycopg
import pytest
import requests

from fencepost.producer import Producer
from fencepost.publish import publish_internal_events
from fencepost.shapes import NOT_IN_FORCE
from fencepost.store import fleet as store_fleet
from fencepost.store.configuration import subscriptions
from fencepost.store.connections import connect, force_index_scans
from fencepost.store.fleet import edits, missed, nodes
from fencepost.store.schema import migrate
from fencepost.store.sending import fanout
from fencepost.store.sending.leases import FreeWorkerCapacity, claim_due_deliveries
from fencepost.worker.jobs.fleet import SyncWithOwnerNodeStep
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.worker import Worker
from support import dashboard
from support.commands import Commands
from support.dashboard import Api
from support.ports import free_port
from support.postgres import rows_read
from support.programs import PREVIOUS, Program, Running, migrate_as, of_release
from support.receiver import Receiver
from support.waiting import eventually
from support.workers import WorkerThread

LEASE = timedelta(seconds=30)


@pytest.fixture
def api(shared, new_app, monkeypatch):
    monkeypatch.setattr("fencepost.store.fleet.edits.REPLICATION_TIMEOUT_SECONDS", 0)
    yield Api(new_app(shared.a).test_client(), {"admin": shared.a.records.token("admin")})
    shared.a.rows("UPDATE webhook_subscriptions SET removed_at = now() WHERE removed_at IS NULL")
    shared.b.rows("DELETE FROM webhook_outbox; DELETE FROM webhook_tenant_outbox")
    shared.catch_up()


def free_to_fan_out(node):
    """Return the tenants and types of the events that a worker may fan out."""
    with connect(node.url, role="worker") as conn, conn.transaction():
        rows = fanout.read_outbox(conn, 100)
        assert fanout.poll_outbox(conn).is_waiting == bool(rows)
    return [(row.tenant, row.event_type) for row in rows]


def claimable(node):
    with connect(node.url, role="worker") as conn, conn.transaction(force_rollback=True):
        claims = claim_due_deliveries(
            conn, worker_id="w", lease=LEASE, room=FreeWorkerCapacity(slots=100, share=100)
        )
    return {str(one.subscription_id) for one in claims.claimed}


def is_announced(api, method, path, **options):
    answer = api.call(method, path, **options)
    assert answer.status_code < 300, answer.text
    return answer.headers.get(NOT_IN_FORCE)


def test_new_untenanted_or_all_tenant_subscription_embargoes_other_nodes(
    shared, api, tenant, keyring
):
    shared.tenant(tenant, "b")
    with shared.stalled():
        api.subscribe(name="of the owner's tenant", tenant=f"other-{tenant}")
        api.subscribe(name="own")
        shared.b.publish()
        shared.b.publish(tenant=tenant)
        assert free_to_fan_out(shared.b) == [(tenant, "a.b")]
        api.subscribe(name="archive", tenant="*")
        assert free_to_fan_out(shared.b) == []
        with connect(shared.b.url, role="worker") as conn, conn.transaction():
            publish_internal_events(conn, [("fencepost.alert", {})], producer=Producer(keyring))
        assert free_to_fan_out(shared.b) == [(None, "fencepost.alert")]
    assert len(free_to_fan_out(shared.b)) == 3


def test_fan_out_does_not_read_an_embargoed_backlog(shared, api, tenant):
    for each in (tenant, other := f"other-{tenant}"):
        shared.tenant(each, "b")
    with shared.stalled(), connect(shared.b.url, role="worker") as conn:
        api.subscribe(tenant=tenant)
        burst = (
            "SELECT webhook_publish_json('a.b', '{}', tenant => %s) FROM generate_series(1, 1000)"
        )
        shared.b.rows(burst, tenant)
        shared.b.publish(tenant=other)
        shared.b.rows("ANALYZE webhook_tenant_outbox")
        force_index_scans(conn)
        with conn.transaction():
            assert fanout.poll_outbox(conn).is_waiting
            fanout.try_lock_fan_out(conn)
            oldest = fanout.read_outbox(conn, 200)
            rows, _, _ = fanout.add_rows_of_next_tenants(conn, oldest, after="", ahead=200)
            assert [row.tenant for row in rows] == [other]
            assert rows_read(conn, "webhook_tenant_outbox") < 100


@pytest.mark.parametrize("refs", ["NULL", """'{"order": "1"}'"""], ids=["plain", "with references"])
def test_fan_out_does_not_read_embargoed_events_without_a_tenant(
    shared, api, tenant, keyring, refs
):
    shared.tenant(tenant, "b")
    read = """
        SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
         WHERE relname ~ '^webhook_(outbox|tenant_outbox|events)'"""
    with shared.stalled(), connect(shared.b.url, role="worker") as conn:
        api.subscribe(name="own")
        shared.b.rows(
            f"SELECT webhook_publish_json('a.b', '{{}}', refs => {refs})"
            " FROM generate_series(1, 1000)"
        )
        shared.b.rows("VACUUM ANALYZE webhook_outbox, webhook_tenant_outbox")  # of earlier tests
        force_index_scans(conn)
        with conn.transaction():
            publish_internal_events(conn, [("fencepost.alert", {})], producer=Producer(keyring))
        shared.b.publish(tenant=tenant)
        with conn.transaction():
            before = conn.execute(read).fetchone()[0]
            assert fanout.poll_outbox(conn).is_waiting
            fanout.try_lock_fan_out(conn)
            oldest = fanout.read_outbox(conn, 200)
            rows, _, _ = fanout.add_rows_of_next_tenants(conn, oldest, after="", ahead=200)
            assert [row.event_type for row in rows] == ["fencepost.alert", "a.b"]
            assert conn.execute(read).fetchone()[0] - before < 100


def test_ordered_all_tenant_subscription_extends_a_tenants_embargo(shared, api, tenant):
    shared.tenant(tenant, "b")
    api.subscribe(name="archive", tenant="*", ordered=True)
    shared.catch_up()
    with shared.stalled():
        shared.b.publish()
        api.subscribe(name="elsewhere", tenant=f"other-{tenant}")
        assert free_to_fan_out(shared.b)
        api.subscribe(tenant=tenant)
        assert not free_to_fan_out(shared.b)


def test_embargo_stops_claims_and_shows_in_node_list(shared, api, tenant, environ, monkeypatch):
    monkeypatch.setattr(nodes, "EMBARGO_WARN_SECONDS", 1e-6)
    shared.tenant(tenant, "b")
    subs = [
        api.subscribe(name=f"{name}-{whose}", tenant=whose)["id"]
        for name in ("removed", "kept")
        for whose in (tenant, None, "*")
    ]
    shared.catch_up()
    for id_ in subs:
        shared.b.records.deliveries(id_)
    with shared.stalled():
        for id_ in subs[:3]:
            api.call("DELETE", f"/subscriptions/{id_}", status=204)
        assert claimable(shared.b) & set(subs) == set(subs[3:])
        api.post(f"/subscriptions/{subs[3]}/pause")
        waiting = shared.b.rows("SELECT subscription_id::text FROM webhook_waiting_for_copies")
        assert {id_ for (id_,) in waiting} == set(subs[:4])
        listed = Commands(environ, shared.a.url).json("node", "list")[1]
        assert "stale" in listed["problems"]
        assert "webhooks have waited" in listed["verdict"]
    assert not shared.b.rows("SELECT FROM webhook_waiting_for_copies")


def test_embargoed_events_match_the_types_subscribed_when_published(shared, api, tenant):
    shared.tenant(tenant, "b")
    path = f"/subscriptions/{api.subscribe(tenant=tenant, event_types=['a.*'])['id']}"
    with shared.stalled():
        wanted = set()
        for prefix in "ba":
            api.call("PATCH", path, json={"event_types": [f"{prefix}.*"]}, status=200)
            wanted.add(
                {each: shared.b.publish(f"{each}.x", tenant=tenant) for each in "ab"}[prefix]
            )
        shared.join("b")
    conn, sealed = shared.b.records.conn, fanout.NewlySealedPayload("k", b"sealed", None)
    with conn.transaction():
        fanout.fan_out(conn, [(row, sealed) for row in fanout.read_outbox(conn, 10)], worker_id="w")
    while missed.backfill_late_subscription(conn):
        pass
    made = shared.b.rows("SELECT event_id FROM webhook_deliveries WHERE tenant = %s", tenant)
    assert {id_ for (id_,) in made} == wanted


def test_subscription_that_is_not_yet_replicated_is_a_503(shared, api, tenant):
    shared.tenant(tenant, "b")
    with shared.stalled():
        id_ = api.subscribe(tenant=tenant)["id"]
        api.post(f"/subscriptions/{id_}/test", status=503)
        api.publish(f"a.b?tenant={tenant}&subscription={id_}", b"{}", status=503)
    api.post(f"/subscriptions/{id_}/test", status=202)


def test_a_worker_of_the_release_before_obeys_an_embargo(shared, api, tenant, environ, tmp_path):
    shared.tenant(tenant, "b")
    with Receiver() as receiver:
        held = api.subscribe(tenant=tenant, name="held", url=f"{receiver.url}/held")["id"]
        api.subscribe(tenant=tenant, name="free", url=f"{receiver.url}/free")
        shared.catch_up()
        old = of_release(PREVIOUS, environ(shared.b.url))
        with shared.stalled(), Program(old, tmp_path / "log", name="old"):
            assert not is_announced(api, "POST", f"/subscriptions/{held}/pause")
            for count in (1, 2):
                shared.b.publish(tenant=tenant)
                receiver.wait_for(count)
    assert [got.target for got in receiver.requests] == ["/free", "/free"]


def test_worker_sync_embargoes_edits_made_by_other_workers(shared, api, tenant, monkeypatch):
    monkeypatch.setattr(store_fleet, "REPLICATION_MARK_INTERVAL", timedelta())
    shared.tenant(tenant, "b")
    id_ = api.subscribe(tenant="*")["id"]
    shared.catch_up()
    shared.b.records.deliveries(id_)
    with shared.stalled():
        with connect(shared.a.url, role="worker") as conn:  # as after a 410
            conn.execute(
                "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = '410'"
                " WHERE id = %s",
                (id_,),
            )
        assert id_ in claimable(shared.b)
        db = ReconnectingDbConnection(shared.b.url, name="test")
        SyncWithOwnerNodeStep(db, url=shared.b.url, schema="public")()
        db.close()
        assert id_ not in claimable(shared.b)


def test_node_unreachable_during_an_edit_is_reported_and_backfills_later(
    shared, api, tenant, environ, settings, monkeypatch
):
    monkeypatch.setattr(missed, "EVENTS_PER_BATCH", 2)
    shared.tenant(tenant, "b")
    wish = {"name": tenant, "role": "admin", "tenant": tenant}
    theirs = {"Authorization": f"Bearer {api.post('/tokens', json=wish, status=201)['token']}"}
    verify = Commands(environ, shared.a.url).run_quietly
    with Receiver() as receiver:
        new = {"name": "late", "url": receiver.url, "ordered": True, "event_types": ["a.*"]}
        with shared.stalled():
            shared.b.crash()
            id_ = api.call("POST", "/subscriptions", json=new | {"tenant": tenant})
            assert id_.headers[NOT_IN_FORCE] == "b"
            rotate = f"/subscriptions/{id_.json['id']}/rotate-secret"
            assert is_announced(api, "POST", rotate, headers=theirs) == "*"
            assert is_announced(api, "POST", f"/subscriptions/{id_.json['id']}/resume") == "b"
            elsewhere = new | {"tenant": f"other-{tenant}"}
            assert not is_announced(api, "POST", "/subscriptions", json=elsewhere)
            shared.b.start()
            events = [str(shared.b.publish(tenant=tenant)) for _ in range(5)]
            shared.b.publish("other.type", tenant=tenant)
            with monkeypatch.context() as patch:
                patch.setattr(edits, "embargo_missing_edits", lambda *_: None)
                with WorkerThread(Worker(settings(shared.b.url))):
                    eventually(lambda: not shared.b.rows("SELECT FROM webhook_outboxes"))
            assert not shared.b.rows("SELECT FROM webhook_edits WHERE subject = %s", id_.json["id"])
            age = "SELECT now() - created_at > '1 s' FROM webhook_subscriptions WHERE id = %s"
            eventually(lambda: shared.a.value(age, id_.json["id"]))

        found = verify("verify", "--node", "b", status=1).stdout
        assert all(event in found for event in events)
        events.append(str(shared.b.publish(tenant=tenant)))
        with WorkerThread(Worker(settings(shared.b.url))):
            eventually(lambda: len(receiver.requests) == len(events))
    assert [request.header("webhook-id") for request in receiver.requests] == events
    verify("verify", "--node", "b", "--since", "-1h")


def test_revoked_token_fails_on_the_fast_path_and_without_the_owner(fleet, environ, tmp_path):
    fleet.tenant("acme", "b")
    revoked, kept = fleet.a.records.token("operator"), fleet.a.records.token("admin")
    fleet.catch_up()
    address = f"127.0.0.1:{free_port()}"
    settings = environ(fleet.a.url, bind=address, dashboard_processes=1)
    process = dashboard.start(settings, tmp_path / "log", f"http://{address}")

    def post(token):
        url, headers = f"http://{address}/api/v1/events/a.b", {"Authorization": f"Bearer {token}"}
        answer = requests.post(url, json={}, params={"tenant": "acme"}, headers=headers, timeout=60)
        return answer.status_code

    try:
        assert [post(revoked), post(revoked)] == [202, 202]
        fleet.b.stop_copying()
        eventually(lambda: not fleet.a.value("SELECT active FROM pg_replication_slots"))
        Commands(environ, fleet.a.url).run("token", "revoke", "ci operator")
        assert post(revoked) == 401
        fleet.a.crash()
        assert [post(revoked), post(kept)] == [503, 202]
    finally:
        dashboard.stop(process)


def test_an_edit_that_has_arrived_survives_a_crash_of_the_node(servers, environ):
    servers.start("b", wal_writer_delay="10s")
    fleet = servers.join("b")
    name = fleet.b.value("SELECT subname FROM pg_subscription")
    fleet.b.rows(f"ALTER SUBSCRIPTION {name} SET (synchronous_commit = off)")  # as 0.3 made it
    fleet.catch_up()
    Commands(environ, fleet.a.url).run("subscription", "add", "shop", "http://127.0.0.1/")
    fleet.a.crash()
    fleet.b.crash()
    fleet.b.start()
    assert fleet.b.rows("SELECT FROM webhook_subscriptions UNION SELECT FROM webhook_holds")


def test_fleet_joined_by_0_3_records_edits_of_the_previous_release(servers, environ, tmp_path):
    urls = {}
    for name in "ab":
        node = servers.start(name)
        node.rows("CREATE DATABASE old OWNER fencepost")
        urls[name] = node.server.superuser_url("old")

    def run_as(release, *args):
        command = [sys.executable, "-P", "-m", "fencepost", *args]
        with Running(command, of_release(release, environ(urls["a"])), log) as program:
            assert program.wait() == 0

    log = tmp_path / "log"
    for name in "ab":
        migrate_as(of_release("0.3.0", environ(urls[name])), log)
    run_as("0.3.0", "node", "join", "b", urls["b"])
    for name in "ba":
        migrate(urls[name])
    with psycopg.connect(urls["a"]) as owner, psycopg.connect(urls["b"]) as copy:
        for conn in (owner, copy):
            assert not nodes.list_missing_fleet_triggers(
                conn, store_fleet.read_fleet(conn).connected_node
            )
        run_as(PREVIOUS, "subscription", "add", "shop", "http://127.0.0.1/")
        noted = owner.execute("SELECT kind FROM webhook_edits ORDER BY kind").fetchall()
        assert noted == [("events",), ("subscription",)]
        assert subscriptions.get_subscription_by_id_or_name(copy, "shop")
