"""Health says so when deliveries wait for an edit to reach their node."""

from fencepost.dashboard import fleet as dashboard_fleet
from support.dashboard import Api


def test_a_node_that_lacks_an_edit_is_the_reason(fleet, new_app, monkeypatch):
    monkeypatch.setattr(dashboard_fleet, "COPY_SECONDS", 0)
    client = new_app(fleet.a).test_client()
    fleet.tenant("acme", "b")
    tokens = {"admin": fleet.a.stage.token("admin"), "viewer": fleet.a.stage.token(tenant="acme")}
    api = Api(client, tokens)
    id_ = api.subscribe(tenant="acme")["id"]
    fleet.catch_up()
    fleet.b.stage.deliveries(id_, due="fencepost_now() - interval '2 minutes'")
    fleet.b.stage.beat()
    fleet.b.rows("UPDATE webhook_workers SET beat_at = '2100-01-01'")

    def seen(role):
        found = api.get(f"/subscriptions/{id_}", role=role)
        return found["health"], *(each["code"] for each in found["problems"])

    with fleet.stalled():
        api.call("PATCH", f"/subscriptions/{id_}", json={"url": "https://new.example.test/in"})
        assert seen("admin") == ("failing", "node_behind")
        assert seen("viewer") == ("failing", "sender")
    assert seen("admin") == ("degraded", "busy")
