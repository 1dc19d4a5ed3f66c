"""Edits and logins need the owner node; other requests work while it is unreachable."""

import re
import time

import pytest

from fencepost.dashboard.__main__ import try_load_encryption_keys
from fencepost.shapes import NODES_AWAY
from fencepost.store.configuration.tenants import ERASE_BATCH_SIZE, erase_tenant_data_batch
from support.dashboard import Api, assert_nothing_internal, form_token, portal_client, portal_link
from support.kms import AwsKms
from support.records import PASSWORD
from support.waiting import eventually

NEW = {"name": "orders", "url": "http://127.0.0.1:9009/hook"}


@pytest.fixture
def app(fleet, new_app):
    return new_app(fleet.b)


@pytest.fixture
def api(fleet, app):
    return Api(app.test_client(), {"admin": fleet.a.records.token("admin")})


def bound(api, tenant):
    wish = {"name": tenant, "role": "admin", "tenant": tenant}
    return {"Authorization": f"Bearer {api.post('/tokens', json=wish, status=201)['token']}"}


def log_in(client):
    form = {"name": "dana", "password": PASSWORD}
    return client.post("/login", data=form | {"csrf_token": form_token(client.get("/login").text)})


def test_edit_waits_for_replication_up_to_a_timeout(fleet, api):
    assert api.post("/tenants", json={"tenant": "acme", "node": "b"}, status=201)["node"] == "b"
    assert api.post("/tenants", json={"tenant": "x", "node": "z"}, status=422)["field"] == "node"
    fleet.b.rows(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql"
        " AS $$ BEGIN PERFORM pg_sleep(0.2); RETURN NEW; END $$;"
        "CREATE TRIGGER slow BEFORE INSERT ON webhook_subscriptions"
        " FOR EACH ROW EXECUTE FUNCTION slow();"
        "ALTER TABLE webhook_subscriptions ENABLE REPLICA TRIGGER slow"
    )
    path = f"/subscriptions/{api.subscribe()['id']}"
    assert fleet.b.value("SELECT count(*) FROM webhook_subscriptions") == 1

    mark = fleet.a.value("SELECT max(mark) FROM webhook_nodes")
    api.post(f"{path}/reveal-secret")
    api.publish("a.b", b"{}")
    assert fleet.a.value("SELECT max(mark) FROM webhook_nodes") == mark

    fleet.b.rows(
        f"ALTER SUBSCRIPTION {fleet.b.value('SELECT subname FROM pg_subscription')} DISABLE"
    )
    began = time.monotonic()
    api.post(f"{path}/pause")
    assert time.monotonic() - began < 10


def test_a_tenant_cannot_redirect_earlier_deliveries_of_any_node(fleet, api):
    sub = api.subscribe()["id"]
    (earlier,) = fleet.b.records.deliveries(sub)
    api.call("PATCH", f"/subscriptions/{sub}", json={"tenant": "heir"}, status=200)
    theirs, moved = bound(api, "heir"), {"url": "http://127.0.0.1:9010/"}
    own = api.post("/subscriptions", json=NEW, headers=theirs, status=201)["id"]
    api.call("PATCH", f"/subscriptions/{sub}", json=moved, headers=theirs, status=409)
    fleet.b.records.discard(earlier)
    api.call("PATCH", f"/subscriptions/{sub}", json=moved, headers=theirs, status=200)
    fleet.b.crash()
    api.call("PATCH", f"/subscriptions/{sub}", json=NEW, headers=theirs, status=503)
    api.call("PATCH", f"/subscriptions/{own}", json=moved, headers=theirs, status=200)


def test_only_edits_and_logins_fail_while_the_owner_is_unreachable(fleet, app, api):
    api.post("/tenants", json={"tenant": "acme", "node": "b"}, status=201)
    sub, theirs = api.subscribe(tenant="acme")["id"], bound(api, "acme")
    dead, obsolete = fleet.b.records.dead(sub, 2)
    fleet.a.records.user("dana", "admin")
    link = portal_link(fleet.a.records)
    operator, customer = app.test_client(), portal_client(app, fleet.a.records)
    assert log_in(operator).status_code == 303
    fleet.a.crash()

    assert api.client.get("/readyz").status_code == 200
    api.publish("a.b", b"{}", headers=theirs)
    api.post(f"/deliveries/{dead}/replay", headers=theirs)
    api.post(f"/deliveries/{obsolete}/discard")
    api.post(f"/subscriptions/{sub}/test", status=202)
    assert api.call("GET", "/tenants").headers[NODES_AWAY] == "a"
    assert customer.get("/portal/subscriptions").status_code == 200
    form = {"csrf_token": form_token(operator.get("/subscriptions").text)}

    stranger = app.test_client()
    for refused in (
        api.call("POST", "/subscriptions", json=NEW),
        api.call("DELETE", "/tenants/acme"),
        operator.post(f"/subscriptions/{sub}/pause", data=form),
        operator.post("/settings/end-sessions", data=form),
    ):
        assert refused.status_code == 503
        assert "node a, the owner" in refused.text
    for refused in (log_in(stranger), logout := operator.post("/logout", data=form)):
        assert refused.status_code == 503
        assert "Changes and new logins are not possible" in refused.text
    assert "could not be ended" in logout.text
    assert operator.get("/overview").status_code == 302

    for refused in (
        api.call("POST", "/subscriptions", json=NEW, headers=theirs),
        customer.post(f"/portal/subscriptions/{sub}/pause"),
        stranger.post(link, data={"csrf_token": form_token(stranger.get(link).text)}),
        logout := customer.post("/portal/logout"),
    ):
        assert refused.status_code == 503
        assert not re.search(r"\b(node|owner)\b", refused.text, re.IGNORECASE)
    assert "could not be ended" in logout.text
    assert_nothing_internal(logout.text)

    fleet.a.start()
    eventually(lambda: log_in(stranger).status_code == 303)


def test_removed_tenant_can_be_recreated_only_after_its_node_erased_it(fleet, api):
    api.post("/tenants", json={"tenant": "acme", "node": "b"}, status=201)
    fleet.b.records.dead(api.subscribe(tenant="acme")["id"], ERASE_BATCH_SIZE + 1)
    assert api.get("/tenants/acme")["dead_letters"] == ERASE_BATCH_SIZE + 1
    assert api.call("DELETE", "/tenants/acme", status=202).json["state"] == "removing"
    api.post("/tenants", json={"tenant": "acme"}, status=409)
    while erase_tenant_data_batch(fleet.b.records.conn, "acme"):
        pass
    assert api.get("/tenants/acme")["state"] == "removed"
    api.post("/tenants", json={"tenant": "acme"}, status=201)


def test_kms_keys_are_created_on_the_owner_and_load_without_it(fleet, new_app, monkeypatch):
    keys = {"keys": "aws-kms:alias/editing", "endpoint_keys": "aws-kms:alias/editing"}
    with AwsKms() as kms:
        kms.create_key("alias/editing")
        for name, value in kms.environ.items():
            monkeypatch.setenv(name, value)
        assert try_load_encryption_keys(new_app(fleet.b, **keys))
        fleet.catch_up()
        app = new_app(fleet.a, **keys)
        pools = app.extensions["fencepost_pools"]
        owner = pools.fleet().owner
        fleet.a.crash()
        eventually(lambda: pools.is_node_unreachable(owner))
        assert try_load_encryption_keys(app)
