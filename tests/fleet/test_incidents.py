"""An incident is found on any node, and moves with its tenant."""

from contextlib import closing

from fencepost.store.fleet import moves
from support.dashboard import Api
from support.factories import pass_time
from support.moves import track


def test_it_moves_and_what_is_missing_is_sent_from_the_new_node(fleet, new_app):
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
