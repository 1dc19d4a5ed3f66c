"""Holds and discards of unsent events reach every node, with or without replication."""

from contextlib import closing
from unittest.mock import patch

from fencepost.errors import DatabaseUnavailableError
from fencepost.store.sending import bulk_portions, holds
from fencepost.worker.jobs.fleet import SyncWithOwnerNodeStep
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.dashboard import Api
from support.receiver import Receiver
from support.waiting import eventually
from support.workers import WorkerThread

DISCARD = ("dlq", "discard", "--unsent", "--event-type", "a.*", "--from", "-1h", "--yes")


def held(*nodes):
    return [node.value("SELECT webhook_held_types()") for node in nodes]


def sync(node):
    with closing(ReconnectingDbConnection(node.url, name="test")) as db:
        SyncWithOwnerNodeStep(db, url=node.url, schema="public")()


def test_a_node_that_was_away_learns_of_holds_and_releases(fleet, new_app, environ):
    a, b = fleet
    api = Api(new_app(b).test_client(), {"admin": a.records.token("admin")})
    fleet.catch_up()
    b.stop_copying()
    first = api.post("/holds", json={"reason": "x"})
    assert (first["in_force"], held(a, b)) == (True, [["%"]] * 2)

    a.crash()
    second = api.post("/holds", json={"reason": "x", "event_types": ["a.b"]})
    assert (second["in_force"], second["unreachable_nodes"]) == (False, ["a"])
    assert api.post(f"/holds/{first['id']}/release", json={})["unreachable_nodes"] == ["a"]
    a.start()
    sync(b)
    assert held(a, b) == [["a.b"]] * 2

    b.crash()
    fencepost = Commands(environ, a.url)
    fencepost.run("hold", "release")
    assert "Node b" in fencepost.run_quietly("hold", "start", "--reason", "x", status=1).stderr
    b.start()
    sync(b)
    assert held(a, b) == [["%"]] * 2


def test_a_worker_fetches_holds_after_a_start_and_after_an_outage(fleet, settings, monkeypatch):
    a, b = fleet
    monkeypatch.setattr("fencepost.worker.jobs.fleet.HOLD_FETCH_SECONDS", 30)

    def hold_on_b(type_):
        with b.records.conn.transaction():
            holds.add_hold(b.records.conn, [type_], "x", actor="test")

    def count_deferred():
        assert not receiver.requests
        return a.value("SELECT count(*) FROM webhook_deliveries WHERE deferred_for = 'hold'")

    with Receiver() as receiver:
        a.records.subscription(url=receiver.url)
        hold_on_b("a.b")
        a.publish("a.b")
        with WorkerThread(Worker(settings(a.url))):
            eventually(lambda: count_deferred() == 1)
            a.crash()
            hold_on_b("c.d")
            a.start()
            a.publish("c.d")
            eventually(lambda: count_deferred() == 2)

        monkeypatch.setattr("fencepost.worker.jobs.fleet.HOLD_FETCH_SECONDS", 0.05)
        a.publish("not.held")
        with b.frozen(), WorkerThread(Worker(settings(a.url))):
            eventually(lambda: receiver.requests)


def test_holds_and_discards_cover_new_nodes_and_moved_tenants(servers, environ):
    a = servers.start("a")
    fencepost = Commands(environ, a.url)
    fencepost.run("hold", "start", "--reason", "x")
    a.publish(tenant="acme")
    fencepost.run(*DISCARD)
    b = servers.join("b").b
    assert held(b) == [["%"]]
    assert b.value("SELECT state FROM webhook_discard_rules") == "DONE"

    b.rows("DELETE FROM webhook_sending_holds; DELETE FROM webhook_discard_rules")
    fencepost.run("tenant", "move", "acme", "--to", "b")
    assert held(b) == [["%"]]
    assert b.value("SELECT count(*) FROM webhook_discarded_events") == 1

    b.publish(tenant="acme")
    done = fencepost.json(*DISCARD)
    assert (done["state"], done["unsent"]["awaiting_fan_out"]) == ("DONE", 1)
    for node in (a, b):
        assert node.value("SELECT count(*) FROM webhook_discard_rules WHERE state = 'DONE'") == 2


def test_a_node_that_misses_a_discard_is_named_and_stops_the_release(fleet, new_app):
    a, b = fleet
    app = new_app(a)
    api = Api(app.test_client(), {"admin": a.records.token("admin")})
    operator = app.test_client()
    operator.set_cookie("fencepost_session", a.records.user())
    a.records.subscription()
    fleet.catch_up()
    release = f"/holds/{api.post('/holds', json={'reason': 'x'})['id']}/release"
    asked = {"unsent": True, "reason": "x", "filter": {"type": "a.*", "from": "-1h"}}
    start = f"/discards/{api.post('/discards', json=asked, status=201)['id']}/start"
    with patch.object(bulk_portions, "start_portion", side_effect=DatabaseUnavailableError("gone")):
        api.post(start, json={"confirm": 0}, status=503)
    assert "has not started on node b" in operator.get("/holds").text
    api.post(release, json={}, status=409)
    assert held(b) == [["%"]]
    api.post(start, json={"confirm": 0})
    assert "discard-gap" not in operator.get("/holds").text

    b.crash()
    assert "cannot be checked on node b" in operator.get("/holds").text
    a.rows("""UPDATE webhook_discards SET nodes = '{"a": 0, "b": null}'""")
    assert "was not made on node b" in api.post(release, json={}, status=409)["detail"]
    api.post(release, json={"force": True})

    a.records.beat()
    page = operator.get("/overview").text
    assert "Node b cannot be reached" in page.partition("<h1")[2].partition("</h1>")[0]
    assert "is not failing" not in page
