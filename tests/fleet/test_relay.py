"""Each row of a source goes to its tenant's node, also during a move."""

from contextlib import closing

import psycopg
import pytest

from fencepost.store.fleet.moves import TenantMover
from fencepost.store.relay import finished
from fencepost.store.relay.outbox import MAX_BATCH_ROWS
from support.commands import Commands
from support.relay import Application, Relaying
from support.waiting import eventually


@pytest.fixture
def app(fresh_database):
    with fresh_database("template0") as url, Application(url) as application:
        yield application


@pytest.fixture
def ours(fleet, keyring, endpoint_keyring):
    fleet.tenant("acme", "b")
    with Relaying(fleet.a.url, keyring, endpoint_keyring) as relaying:
        yield relaying


def waiting(node, tenant):
    query = "SELECT event_id FROM webhook_outboxes WHERE tenant IS NOT DISTINCT FROM %s ORDER BY id"
    return [id_ for (id_,) in node.rows(query, tenant)]


def settle(ours, app, relay):
    def is_done():
        ours.clock.skipped += 2.1
        ours.drain(relay)
        return app.count("relayed_at IS NULL") == 0

    eventually(is_done)


def test_rows_go_to_their_tenants_nodes(fleet, app, ours):
    ours.add(app.url)
    ids = [app.insert(tenant=tenant) for tenant in ("acme", "globex", None, "acme")]
    refused = app.insert("{", tenant="acme")
    settle(ours, app, ours.relay())
    assert waiting(fleet.b, "acme") == [ids[0], ids[3]]
    assert ours.event_ids() == ids[1:3]
    assert [row.id for row in ours.refused()] == [refused]


def test_a_node_that_is_away_holds_up_only_its_own_tenants(fleet, app, ours):
    ours.add(app.url)
    relay = ours.relay()
    settle(ours, app, relay)
    fleet.b.crash()
    app.insert_many(500, tenant="'acme'")
    held = [id_ for (id_,) in app.conn.execute("SELECT event_id FROM fencepost_outbox ORDER BY id")]
    other = app.insert(tenant="globex")
    for _ in range(5):
        ours.clock.skipped += 1.1
        relay()
    ours.report(relay)
    assert ours.event_ids() == [other]
    assert "node b is away" in ours.source().problem
    assert ours.source().backlog == 500
    fleet.b.start()
    held.append(app.insert(tenant="acme"))
    settle(ours, app, relay)
    assert waiting(fleet.b, "acme") == held
    assert relay.current_status().problem is None


def test_rows_that_wait_for_their_node_take_no_place_in_a_batch(fleet, app, ours):
    ours.add(app.url)
    relay = ours.relay()
    settle(ours, app, relay)
    fleet.b.crash()
    app.insert(tenant="acme")
    relay()
    app.insert_many(2 * MAX_BATCH_ROWS, tenant="'acme'")
    other = app.insert(tenant="globex")
    relay()
    assert ours.event_ids() == [other]


@pytest.mark.parametrize("is_deleted", [True, False], ids=["", "read again after every step"])
def test_during_a_move_each_row_is_one_event_in_its_order(
    fleet, app, ours, monkeypatch, is_deleted
):
    ours.add(app.url)
    relay = ours.relay()
    ids, others = [app.insert(tenant="acme")], []
    with monkeypatch.context() as patch:
        if not is_deleted:
            patch.setattr(finished, "delete_rows", lambda *_: None)
        eventually(lambda: ours.drain(relay) or waiting(fleet.b, "acme"))
        with closing(TenantMover(fleet.a.url, in_schema="public", actor="test")) as mover:
            for _ in mover.move_tenant("acme", "a"):
                ids.append(app.insert(tenant="acme"))
                others.append(app.insert(tenant="globex"))
                ours.clock.skipped += 0.2
                ours.drain(relay)
                assert waiting(fleet.a, "globex") == others
    settle(ours, app, relay)
    assert (waiting(fleet.a, "acme"), waiting(fleet.b, "acme")) == (ids, [])
    assert ours.refused() == []


def test_a_row_whose_event_is_still_on_the_former_node_is_recognised(fleet, app, ours):
    ours.add(app.url)
    relay = ours.relay()
    id_ = app.insert(tenant="acme")
    settle(ours, app, relay)
    fleet.b.rows("DELETE FROM webhook_tenant_outbox")  # as its fan-out would, so that it is history
    with closing(TenantMover(fleet.a.url, in_schema="public", actor="test")) as mover:
        for _ in mover.move_tenant("acme", "a"):
            app.insert(tenant="acme", event_id=id_)
            ours.clock.skipped += 0.2
            ours.drain(relay)
    settle(ours, app, relay)
    assert (ours.event_ids(), ours.refused()) == ([], [])
    assert [node.value("SELECT count(*) FROM webhook_events") for node in fleet] == [1, 0]


def test_a_row_that_shares_the_id_of_a_moving_event_waits_to_be_compared(fleet, app, ours):
    ours.add(app.url)
    relay = ours.relay()
    id_ = app.insert(tenant="acme")
    settle(ours, app, relay)
    fleet.b.rows("DELETE FROM webhook_tenant_outbox")
    with closing(TenantMover(fleet.a.url, in_schema="public", actor="test")) as mover:
        for steps, _ in enumerate(mover.move_tenant("acme", "a"), 1):
            app.insert(tenant="acme", event_id=id_, refs=f'{{"order": "{steps}"}}')
            ours.clock.skipped += 0.2
            ours.drain(relay)
    settle(ours, app, relay)
    assert (len(waiting(fleet.a, "acme")), ours.refused()) == (steps, [])


def test_event_lost_by_a_node_is_relayed_again(fleet, app, ours):
    ours.add(app.url, keep_seconds=600)
    relay = ours.relay()
    id_ = app.insert(tenant="acme")
    settle(ours, app, relay)
    with psycopg.connect(fleet.b.superuser_url) as conn:
        for table in ("tenant_outbox", "payloads", "tenant_idempotency_keys", "events"):
            conn.execute(f"DELETE FROM webhook_{table}")
        conn.execute("UPDATE webhook_source_marks SET relayed_at = NULL")
    fleet.b.crash()
    fleet.b.start()
    eventually(lambda: settle(ours, app, relay) or waiting(fleet.b, "acme") == [id_])


def test_erasures_of_another_nodes_tenant_reach_the_source(fleet, app, ours, environ):
    fencepost = Commands(environ, fleet.a.url)
    ours.add(app.url, keep_seconds=600)
    relay = ours.relay()
    erased, _ = (app.insert(tenant="acme") for _ in range(2))
    settle(ours, app, relay)
    fleet.b.rows("DELETE FROM webhook_tenant_outbox")  # as its fan-out would
    fencepost.run("event", "erase", erased, "--yes")
    ours.tidy(relay)
    assert (app.count(), app.count(f"event_id = '{erased}'")) == (1, 0)
    fencepost.run("tenant", "remove", "acme", "--yes")
    fleet.catch_up()
    shown = Commands(environ, fleet.b.url).json("tenant", "show", "acme")
    assert shown["awaited_sources"] == ["billing"]
    app.insert(tenant="acme")
    fleet.b.crash()
    ours.tidy(relay)
    assert fleet.a.value("SELECT count(*) FROM webhook_source_erasures") == app.count()
    fleet.b.start()
    eventually(lambda: ours.tidy(relay) or not fleet.a.rows("TABLE webhook_source_erasures"))
    assert app.count() == 0


def test_an_erasure_reaches_the_source_after_its_tenant_has_moved(fleet, app, ours, environ):
    ours.add(app.url, keep_seconds=86400)
    id_ = app.insert(tenant="acme")
    settle(ours, app, relay := ours.relay())
    fleet.b.rows("DELETE FROM webhook_tenant_outbox")  # as its fan-out would
    Commands(environ, fleet.a.url).run("event", "erase", id_, "--yes")
    with closing(TenantMover(fleet.a.url, in_schema="public", actor="test")) as mover:
        list(mover.move_tenant("acme", "a"))
    eventually(lambda: ours.tidy(relay) or not app.count())
