"""The command line in a fleet."""

from uuid import uuid4

import pytest

from fencepost import __version__
from fencepost.operations import context
from support.commands import WORKER, Commands
from support.waiting import LIMIT


@pytest.fixture
def on(environ):
    """Runs commands on a node, as in ``on(fleet.b).run(...)``."""
    return lambda node: Commands(environ, node.url)


def test_nodes_are_listed_from_a_copy_also_while_the_owner_is_away(fleet, on):
    fleet.tenant("acme", "b")
    fleet.b.rows(WORKER, "w-1", __version__, 0)

    a, b = on(fleet.b).json("node", "list")
    assert (a["is_owner"], a["tenants"], a["slot"], a["problems"]) == (
        True,
        0,
        None,
        ["no_workers"],
    )
    assert (b["workers"], b["tenants"], b["slot"]["state"], b["verdict"]) == (1, 1, "active", "ok")

    fleet.a.crash()
    a, b = on(fleet.b).json("node", "list")
    assert (a["workers"], a["problems"], b["slot"], b["tenants"]) == (None, ["away"], None, 1)
    listed = on(fleet.b).run("node", "list")
    assert listed.stdout.splitlines()[1].endswith("away")
    assert listed.stderr.startswith("Node a is away: ")


def test_an_edit_returns_once_the_nodes_have_it_or_names_them(fleet, on, monkeypatch):
    def add(name):
        return on(fleet.a).run("subscription", "add", name, "http://127.0.0.1/").stderr

    with fleet.b.stage.conn.transaction(), monkeypatch.context() as patch:
        fleet.b.rows("LOCK webhook_subscriptions IN SHARE MODE")
        patch.setattr(context, "COPY_SECONDS", 0.05)
        assert "Node b does not have this change yet" in add("late")
    monkeypatch.setattr(context, "COPY_SECONDS", LIMIT)
    assert "Node b" not in add("shop")
    assert fleet.b.value("SELECT count(*) FROM webhook_subscriptions") == 2

    fleet.b.crash()
    assert "Node b does not have this change yet" in add("missed")
    assert on(fleet.a).run("subscription", "list").stderr == ""
    assert "Node b is away" in on(fleet.a).run("subscription", "show", "shop").stderr


def test_commands_find_the_node_of_a_tenant_or_an_id(fleet, on):
    fleet.tenant("acme", "b")
    sub = fleet.a.stage.subscription("shop", tenant="acme")
    fleet.catch_up()
    (dead,) = fleet.b.stage.dead(sub.id, 1)
    a = on(fleet.a)

    published = a.json("publish", "a.b", "--data", "{}", "--tenant", "acme")["id"]
    tested = a.json("subscription", "test", "shop")["id"]
    assert fleet.a.value("SELECT count(*) FROM webhook_events") == 0
    assert [a.json("event", "show", id_)["tenant"] for id_ in (published, tested)] == ["acme"] * 2
    assert a.json("delivery", "show", dead)["state"] == "DLQ"
    assert a.json("subscription", "show", "shop")["deliveries"]["DLQ"] == 1

    assert a.run("dlq", "list").stderr == "This covers only node a, not b.\n"
    assert "1 DLQ" in a.run("stats", "--tenant", "acme").stdout
    assert (
        a.run("delivery", "list", "--tenant", "acme").stderr == "This covers only node b, not a.\n"
    )
    assert str(dead) in a.run("dlq", "list", "--subscription", "shop").stdout
    mixed = a.run("dlq", "replay", "--tenant", "acme", "--tenant", "globex", status=2)
    assert "nodes a and b" in mixed.stderr
    a.run("delivery", "replay", dead)
    assert fleet.b.value("SELECT dead_at FROM webhook_deliveries WHERE id = %s", dead) is None
    assert "node" not in a.run("delivery", "show", uuid4(), status=1).stderr

    fleet.b.crash()
    assert "node b is away" in a.run("delivery", "show", dead, status=1).stderr
    assert "needs node b" in a.run("subscription", "test", "shop", status=1).stderr
