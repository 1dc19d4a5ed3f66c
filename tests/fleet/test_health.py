"""Health reports deliveries that wait for an edit to reach their node."""

from fencepost.operations.checks.sending import check_delivery_health
from fencepost.operations.checks.workers import check_workers_and_queue
from fencepost.store.health.status import DatabaseStatus
from support.dashboard import Api


def test_health_reports_node_behind_while_an_edit_is_not_replicated(fleet, new_app, monkeypatch):
    monkeypatch.setattr("fencepost.store.fleet.edits.REPLICATION_TIMEOUT_SECONDS", 0)
    client = new_app(fleet.a).test_client()
    fleet.tenant("acme", "b")
    tokens = {
        "admin": fleet.a.records.token("admin"),
        "viewer": fleet.a.records.token(tenant="acme"),
    }
    api = Api(client, tokens)
    id_ = api.subscribe(tenant="acme")["id"]
    fleet.catch_up()
    fleet.b.records.deliveries(id_, due="fencepost_now() - interval '2 minutes'")
    fleet.b.records.beat()
    fleet.b.rows("UPDATE webhook_workers SET beat_at = '2100-01-01'")

    def seen(role, id_=id_):
        found = api.get(f"/subscriptions/{id_}", role=role)
        return found["health"], *(each["code"] for each in found["problems"])

    with fleet.stalled():
        api.call("PATCH", f"/subscriptions/{id_}", json={"url": "https://new.example.test/in"})
        assert seen("admin") == ("failing", "node_behind")
        assert seen("viewer") == ("failing", "sender")
        new = api.subscribe(name="new", tenant="acme")["id"]
        fleet.b.rows("SELECT webhook_publish('invoice.paid', '{}', tenant => 'acme')")
        fleet.b.rows("UPDATE webhook_tenant_outbox SET created_at = now() - interval '2 minutes'")
        assert seen("admin", new) == ("failing", "node_behind")
        assert seen("viewer", new) == ("failing", "sender")
        api.post(f"/subscriptions/{id_}/pause")
        owner, node = fleet.a.records.conn, fleet.b.records.conn
        (found,) = check_delivery_health(node, with_pauses=False, owner=owner)
        assert found.message.startswith("acme/new is failing: ")
        metrics = client.get("/metrics", headers={"Authorization": f"Bearer {tokens['admin']}"})
        assert 'fencepost_subscriptions{health="failing"} 1.0' in metrics.text
        (stuck,) = (
            one for one in check_workers_and_queue(DatabaseStatus(node)) if one.subject == "outbox"
        )
        assert "node list" in stuck.fix
    assert seen("admin", new) == ("degraded", "fan_out")
    assert seen("admin") == ("paused", "paused")
