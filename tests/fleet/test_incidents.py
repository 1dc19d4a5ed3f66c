"""An incident is found on any node, and moves with its tenant."""

import re
from contextlib import closing

import pytest

from fencepost.store.connections import connect
from fencepost.store.fleet import moves, report_row_changes_to_owner
from fencepost.worker.jobs.health import SettleIncidentsStep
from fencepost.worker.loop import ReconnectingDbConnection
from support.dashboard import Api
from support.factories import fan_out, pass_time
from support.transitions import acting_as, track


def test_incident_moves_with_its_tenant_and_is_settled_on_the_new_node(fleet, new_app):
    fleet.tenant("acme", "b")
    api = Api(new_app(fleet.a).test_client(), {"admin": fleet.a.records.token("admin")})
    sub = api.subscribe(tenant="acme")["id"]
    fleet.catch_up()
    dead = fleet.b.records.dead(sub, 3)
    track(fleet.b.records.conn)
    (incident,) = api.get("/incidents")["data"]
    before = api.get(url := f"/incidents/{incident['id']}")
    assert before["account"]["dead"] == 3

    with closing(moves.TenantMover(fleet.a.url, in_schema="public", actor="test")) as mover:
        list(mover.move_tenant("acme", "a"))
    for node in (fleet.a, fleet.b):
        track(node.records.conn)
    assert api.get(url) == before
    assert api.get("/incidents")["data"] == [incident]
    assert fleet.a.value("SELECT failed FROM webhook_incidents") == 3, "counted again"

    assert api.post(f"{url}/send-missing")["replay"]["eligible"] == 3
    fleet.a.records.requeue()
    for delivery in dead:
        fleet.a.records.send(delivery, 200)
    pass_time(fleet.a.records.conn, 60)
    track(fleet.a.records.conn)
    assert api.get(url)["stage"] == "settled"


@pytest.fixture
def api(fleet, new_app):
    fleet.tenant("acme", "b")
    fleet.tenant("globex", "a")
    return Api(new_app(fleet.a).test_client(), {"admin": fleet.a.records.token("admin")})


def publish(node, tenant, count):
    for _ in range(count):
        node.publish(tenant=tenant)
    fan_out(node.records.conn)


def list_waiting(node):
    query = "SELECT id FROM webhook_deliveries WHERE next_attempt_at IS NOT NULL"
    return [id_ for (id_,) in node.rows(query)]


def answer_410_on_b(fleet, api):
    """Return the path of the incident."""
    fleet.catch_up()
    publish(fleet.b, "acme", 1)
    records = fleet.b.records
    records.attempt(lease := records.claim(*list_waiting(fleet.b)))
    with records.conn.transaction(), acting_as(records.conn, "worker"):
        records.settle(lease, 410)
    track(records.conn)
    with connect(fleet.b.url, role="worker") as conn, connect(fleet.a.url, role="worker") as owner:
        report_row_changes_to_owner(conn, owner)
    fleet.catch_up()
    (incident,) = api.get("/incidents")["data"]
    return f"/incidents/{incident['id']}"


def deliver_all(fleet):
    fleet.catch_up()
    for node in (fleet.a, fleet.b):
        track(node.records.conn)
        node.records.requeue()
        for id_ in list_waiting(node):
            node.records.send(id_, 200)
        track(node.records.conn)


def review(fleet, seconds):
    for node in (fleet.a, fleet.b):
        pass_time(node.records.conn, seconds)
    track(fleet.b.records.conn)
    with closing(ReconnectingDbConnection(fleet.b.url, name="test")) as db:
        SettleIncidentsStep(db, url=fleet.b.url)()


def move_to_a(fleet):
    with closing(moves.TenantMover(fleet.a.url, in_schema="public", actor="test")) as mover:
        list(mover.move_tenant("acme", "a"))


def test_410_turns_the_subscription_off_and_its_account_survives_a_move(fleet, api):
    path = f"/subscriptions/{api.subscribe(tenant='acme', off_when_gone=True)['id']}"
    url = answer_410_on_b(fleet, api)
    assert (api.get(path)["state"], api.get(path)["stop_cause"]) == ("off", "gone")
    publish(fleet.b, "acme", 2)
    account = api.get(url)["account"]
    assert (account["dead"], account["passed_by"]) == (1, 2)

    move_to_a(fleet)
    assert api.get(url)["account"] == account
    sent = api.post(f"{url}/send-missing", json={"count": 3})
    assert (sent["resumed"], sent["backfills"][0]["eligible"]) == (True, 2)


@pytest.mark.parametrize("has_arrived", [True, False])
def test_backfilled_events_still_count_as_arrived_after_a_move(fleet, api, has_arrived):
    sub = api.subscribe(tenant="acme", off_when_gone=True)["id"]
    url = answer_410_on_b(fleet, api)
    publish(fleet.b, "acme", 5)
    api.post(f"/subscriptions/{sub}/resume")
    fleet.catch_up()
    publish(fleet.b, "acme", 1)
    deliver_all(fleet)
    api.post(f"{url}/send-missing")
    fleet.b.records.requeue()
    if has_arrived:
        deliver_all(fleet)
        review(fleet, 60)
        assert api.get(url)["account"]["arrived"] == 6
    move_to_a(fleet)
    deliver_all(fleet)
    assert api.get(url)["account"]["arrived"] == 6


def test_events_missed_on_another_node_keep_the_incident_unsettled(fleet, api):
    sub = api.subscribe(tenant="*", off_when_gone=True)["id"]
    url = answer_410_on_b(fleet, api)
    publish(fleet.a, "globex", 20)
    api.post(f"/subscriptions/{sub}/resume")
    fleet.b.records.send_again(fleet.b.value("SELECT id FROM webhook_deliveries"))
    deliver_all(fleet)
    review(fleet, 60)
    incident = api.get(url)
    assert (incident["stage"], incident["account"]["missing"]) == ("recovered", 20)

    api.post(f"{url}/send-missing", json={"count": 19}, status=409)
    api.post(f"{url}/send-missing", json={"count": 20})
    deliver_all(fleet)
    review(fleet, 120)
    incident = api.get(url)
    assert (incident["stage"], incident["account"]["arrived"]) == ("settled", 21)


def test_incident_reports_deliveries_discarded_on_another_node(fleet, api):
    sub = api.subscribe(tenant="*")["id"]
    url = answer_410_on_b(fleet, api)
    publish(fleet.a, "globex", 20)
    api.post(f"/subscriptions/{sub}/resume", json={"waiting": "discard"})
    api.post(f"{url}/send-missing")
    deliver_all(fleet)
    review(fleet, 60)
    incident = api.get(url)
    assert "20 were discarded by token ci admin" in incident["summary"]
    listed = api.get(f"/deliveries?incident={incident['id']}&account=discarded")
    assert len(listed["data"]) == 20


def test_send_and_discard_missing_are_a_503_while_a_node_is_unreachable(fleet, api):
    sub = api.subscribe(tenant="*")["id"]
    publish(fleet.a, "globex", 1)
    fleet.a.records.send(*list_waiting(fleet.a), 410)
    track(fleet.a.records.conn)
    (incident,) = api.get("/incidents")["data"]
    fleet.b.crash()
    for verb in ("send", "discard"):
        api.post(f"/incidents/{incident['id']}/{verb}-missing", status=503)
    assert api.get(f"/subscriptions/{sub}")["state"] == "paused"


def test_incident_pages_sum_the_counts_of_all_nodes(fleet, api, new_app):
    sub = api.subscribe(tenant="*")["id"]
    fleet.catch_up()
    for node, tenant, count in ((fleet.b, "acme", 3), (fleet.a, "globex", 1)):
        publish(node, tenant, count)
        for id_ in list_waiting(node):
            node.records.send(id_, 404)
    track(fleet.b.records.conn)
    client = new_app(fleet.a).test_client()
    client.set_cookie("fencepost_session", fleet.a.records.user("dana", "admin"))
    page = client.get("/incidents").text
    assert "4 events" in page
    assert re.findall(r", open: ?</span>(\d+)", page) == ["1"]
    for path in (f"/incidents/latest?sub={sub}", "/dlq?group=type"):
        page = client.get(path, follow_redirects=True).text
        assert re.findall(r'href="[^"]*type=[^>]*>(\d+)<', page) == ["4"]
