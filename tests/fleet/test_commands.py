"""The command line in a fleet."""

from uuid import uuid4

import pytest

from fencepost import __version__, operations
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


def test_edit_waits_for_replication_or_names_the_lagging_nodes(fleet, on, monkeypatch):
    def add(name):
        return on(fleet.a).run("subscription", "add", name, "http://127.0.0.1/").stderr

    with fleet.b.records.conn.transaction(), monkeypatch.context() as patch:
        fleet.b.rows("LOCK webhook_subscriptions IN SHARE MODE")
        patch.setattr("fencepost.store.fleet.edits.REPLICATION_TIMEOUT_SECONDS", 0.05)
        assert "Node b does not have this change yet" in add("late")
    monkeypatch.setattr("fencepost.store.fleet.edits.REPLICATION_TIMEOUT_SECONDS", LIMIT)
    assert "Node b" not in add("shop")
    assert fleet.b.value("SELECT count(*) FROM webhook_subscriptions") == 2

    fleet.b.crash()
    assert "Node b does not have this change yet" in add("missed")
    assert on(fleet.a).run("subscription", "list").stderr.startswith("Node b is away")
    assert "Node b is away" in on(fleet.a).run("subscription", "show", "shop").stderr


def test_commands_find_the_node_of_a_tenant_or_an_id(fleet, on):
    fleet.tenant("acme", "b")
    sub = fleet.a.records.subscription("shop", tenant="acme")
    fleet.catch_up()
    (dead,) = fleet.b.records.dead(sub.id, 1)
    a = on(fleet.a)

    published = a.json("publish", "a.b", "--data", "{}", "--tenant", "acme")["id"]
    tested = a.json("subscription", "test", "shop")["id"]
    assert fleet.a.value("SELECT count(*) FROM webhook_events") == 0
    assert [a.json("event", "show", id_)["tenant"] for id_ in (published, tested)] == ["acme"] * 2
    assert a.json("delivery", "show", dead)["state"] == "DLQ"
    assert a.json("subscription", "show", "shop")["deliveries"]["DLQ"] == 1

    assert a.run("dlq", "list").stderr == "This leaves out node b. To cover all, add --all-nodes.\n"
    assert "1 DLQ" in a.run("stats", "--tenant", "acme").stdout
    assert a.run("delivery", "list", "--tenant", "acme").stderr == ""
    assert str(dead) in a.run("dlq", "list", "--subscription", "shop").stdout
    assert a.json("dlq", "replay", "--tenant=acme", "--tenant=globex", "--dry-run")["matched"] == 1
    a.run("delivery", "replay", dead)
    assert fleet.b.value("SELECT dead_at FROM webhook_deliveries WHERE id = %s", dead) is None
    assert "node" not in a.run("delivery", "show", uuid4(), status=1).stderr

    fleet.b.crash()
    assert "node b, which is away" in a.run("delivery", "show", dead, status=1).stderr
    assert "needs node b" in a.run("subscription", "test", "shop", status=1).stderr


def test_commands_can_cover_all_nodes(fleet, on):
    sub = fleet.a.records.subscription("shop")
    fleet.catch_up()
    dead = [str(each) for node in fleet for each in node.records.dead(sub.id, 2)]
    b = on(fleet.b)

    def ids(*command):
        return sorted(each["id"] for each in b.json(*command)["data"])

    def drafts():
        return [node.value("SELECT count(*) FROM webhook_replays") for node in fleet]

    assert ids("dlq", "list") == sorted(dead[2:])
    assert (
        ids("dlq", "list", "--all-nodes") == ids("delivery", "list", "--all-nodes") == sorted(dead)
    )
    first = b.json("dlq", "list", "--all-nodes", "--limit=3")
    assert len(b.json("dlq", "list", "--all-nodes", "--after", first["next"])["data"]) == 1
    assert (ids("search", dead[0]), ids("search", dead[0], "--all-nodes")) == ([], dead[:1])

    assert b.json("dlq", "replay", "--all-nodes", "--dry-run")["eligible"] == 4
    assert drafts() == [0, 0]
    chosen = ("--id", dead[0], "--id", dead[2], "--all-nodes", "--yes")
    assert b.json("dlq", "discard", *chosen)["discarded"] == 2
    assert b.json("dlq", "replay", "--all-nodes", "--yes")["eligible"] == 2
    for node in fleet:
        assert node.rows("SELECT state, eligible FROM webhook_replays") == [("RUNNING", 1)]

    fleet.a.crash()
    listed = b.run("dlq", "list", "--all-nodes")
    assert (dead[3] in listed.stdout, listed.stderr) == (
        True,
        "Node a is away, so this leaves it out.\n",
    )
    assert "needs node a" in b.run("dlq", "discard", "--all-nodes", "--yes", status=1).stderr


def test_a_replay_is_not_awaited_on_a_node_without_a_worker(fleet, on, monkeypatch):
    sub = fleet.a.records.subscription("shop")
    fleet.catch_up()
    for node in fleet:
        node.records.dead(sub.id, 1)
    fleet.a.records.beat()
    awaits_worker = operations.bulk.is_replay_awaiting_worker

    def after_a_is_done(db, replay):
        assert not awaits_worker(db, replay)
        fleet.a.rows("UPDATE webhook_replays SET state = 'DONE', finished_at = now() RETURNING 1")
        return awaits_worker(db, replay)

    monkeypatch.setattr(operations.bulk, "is_replay_awaiting_worker", after_a_is_done)
    assert "No worker is alive" in on(fleet.a).run("dlq", "replay", "--all-nodes", "--yes").stderr


@pytest.mark.parametrize("verb", ["replay", "discard"])
def test_a_bulk_command_fails_if_a_node_goes_away_half_way(fleet, on, monkeypatch, verb):
    sub = fleet.a.records.subscription("shop")
    fleet.catch_up()
    fleet.b.records.dead(sub.id, 1)
    fleet.a.records.dead(sub.id, 1)
    start = operations.bulk.start_drafted_action

    def then_crash(*args, **kwargs):
        started = start(*args, **kwargs)
        fleet.b.crash()
        return started

    monkeypatch.setattr(operations.bulk, "start_drafted_action", then_crash)
    ended = on(fleet.a).run_quietly("dlq", verb, "--all-nodes", "--yes", status=1)
    assert "is not finished on node b; it continues when that is back." in ended.stderr


def test_an_updated_event_type_is_shown_with_its_usage_on_all_nodes(fleet, on):
    fleet.a.rows("INSERT INTO webhook_event_types VALUES ('a.b')")
    fleet.b.rows("INSERT INTO webhook_published_types VALUES ('a.b', now())")
    assert on(fleet.a).json("event-type", "update", "a.b", "--group", "A")["last_published_at"]


def test_an_edit_on_any_node_goes_to_the_owner(fleet, on):
    on(fleet.b).run("subscription", "add", "shop", "https://hooks.example.test/")
    for node in fleet:
        assert node.value("SELECT name FROM webhook_subscriptions") == "shop"
    fleet.a.crash()
    assert "needs node a" in on(fleet.b).run("subscription", "pause", "shop", status=1).stderr
