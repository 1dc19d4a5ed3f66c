"""``fencepost verify`` in a fleet. Each of its own rules is broken once."""

import json
from contextlib import closing

import pytest

from fencepost.store.fleet import verify as verify_fleet
from fencepost.store.fleet.moves import TenantMover
from fencepost.store.fleet.verify import FLEET_INVARIANTS
from fencepost.store.sending.settlements import pause_after_410_gone
from support.commands import Commands

AS_REPLICATION = "SET session_replication_role = replica; {}; RESET session_replication_role"


@pytest.fixture
def broken(fleet, environ):
    """Verifies from node b, and returns the rows of the rules that are broken."""

    def run(*args, status=1):
        printed = Commands(environ, fleet.b.url).run_quietly(
            "verify", "--json", *args, status=status
        )
        return {
            one["rule"]: one["rows"] for one in json.loads(printed.stdout)["rules"] if one["broken"]
        }

    return run


def test_verify_finds_tenants_and_events_on_the_wrong_node(fleet, broken, environ):
    fleet.tenant("acme", "b")
    fleet.tenant("globex", None)
    for node, tenant in ((fleet.b, "acme"), (fleet.a, "globex"), (fleet.a, "not created")):
        node.publish(tenant=tenant)
    printed = Commands(environ, fleet.a.url).run("verify").stdout
    assert all(f"ok      {rule} " in printed for rule in FLEET_INVARIANTS)
    assert printed.endswith("Checked all 0 deliveries and 3 events. Nodes: a, b.\n")

    fleet.a.rows("INSERT INTO webhook_residents (tenant) VALUES ('acme')")
    fleet.a.publish(tenant="acme")
    twice = [{"node": "a", "tenant": "acme", "listed_on": "b"}]
    assert broken() == {"residents": twice, "strays": twice}

    fleet.a.rows("UPDATE webhook_residents SET state = 'leaving', peer = 'b' WHERE tenant = 'acme'")
    assert broken(status=0) == {}

    fleet.a.rows("UPDATE webhook_residents SET state = 'gone' WHERE tenant = 'acme'")
    fleet.b.rows("DELETE FROM webhook_residents")
    assert broken() == {"residents": [twice[0] | {"node": "b"}], "strays": twice}


def test_verify_finds_differing_copies_but_allows_node_local_changes(fleet, broken, monkeypatch):
    paused, edited = (fleet.a.records.subscription(name).id for name in ("paused", "edited"))
    fleet.a.records.link()
    fleet.a.records.token()
    fleet.catch_up()
    fleet.b.rows("UPDATE webhook_api_tokens SET last_used_at = now()")
    fleet.b.rows("ALTER TABLE webhook_users ADD COLUMN upgraded boolean DEFAULT true")
    with fleet.b.records.conn.transaction():
        fleet.b.rows("SET LOCAL ROLE fencepost_worker")
        pause_after_410_gone(fleet.b.records.conn, [paused], worker_id="w")
    assert broken(status=0) == {}

    corruption = (
        f"UPDATE webhook_subscriptions SET name = 'other' WHERE id = '{edited}';"
        " DELETE FROM webhook_login_links; INSERT INTO webhook_event_types (name) VALUES ('a.b')"
    )
    fleet.b.rows(AS_REPLICATION.format(corruption))
    assert [(row["node"], row["table"], row["copy"]) for row in broken()["copies"]] == [
        ("b", "webhook_subscriptions", "differs"),
        ("b", "webhook_event_types", "extra"),
        ("b", "webhook_login_links", "missing"),
    ]

    monkeypatch.setattr(verify_fleet, "REPLICATION_TIMEOUT_SECONDS", 0.05)
    with fleet.b.records.conn.transaction():
        fleet.b.rows("LOCK webhook_nodes IN SHARE MODE")
        assert broken() == {"copies": [{"node": "b", "copy": "gets no changes"}]}


def test_verify_names_the_node_of_a_violation_and_an_unreachable_node(fleet, broken):
    event = fleet.a.publish()
    fleet.a.rows(AS_REPLICATION.format("DELETE FROM webhook_events"))
    for options in ((), ("--node", "a")):
        (row,) = broken(*options)["outbox"]
        assert (row["node"], row["event_id"]) == ("a", str(event))

    fleet.a.crash()
    assert [(rule, row["node"]) for rule, (row,) in broken().items()] == [("nodes", "a")]
    assert broken("--node", "b", status=0) == {}


def test_verify_passes_at_every_step_of_a_move(fleet, broken):
    fleet.tenant("acme", None)
    sub = fleet.a.records.subscription(tenant="acme")
    fleet.a.records.deliveries(sub.id, 2)
    fleet.a.publish(tenant="acme")
    with closing(TenantMover(fleet.a.url, in_schema="public", actor="test")) as mover:
        for _ in mover.move_tenant("acme", "b"):
            assert broken(status=0) == {}
    assert fleet.a.value("SELECT count(*) FROM webhook_departures") == 2
