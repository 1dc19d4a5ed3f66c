"""Features for migrating from another sender: signatures, HTTP methods, secrets, event types."""

import pytest

from fencepost.store.sending.leases import record_attempt_starts
from support.commands import Commands
from support.dashboard import Api, portal_client
from support.factories import describe
from support.transitions import LEASE, WORKER, claim

GITLAB = {
    "http_method": "PUT",
    "signature_scheme": "custom",
    "header_templates": "X-Token: {secret}; X-Type: {event.type}",
}


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin")})


@pytest.fixture
def customer(app, records):
    return Api(app.test_client(), {"admin": records.token("customer", tenant="acme")})


@pytest.mark.parametrize(
    "old",
    [
        {"signature_scheme": "github", "signature_header": "X-Sig"},
        {"signature_scheme": "custom", "signature_header": "X-Sig", "signature_algorithm": "sha1"},
    ],
)
def test_changing_the_scheme_back_restores_its_signature(api, customer, old):
    added = api.subscribe(tenant="acme", standard_signature=True, **old)
    path = f"/subscriptions/{added['id']}"
    before = api.get(path)
    assert customer.patch(path, json={"signature_scheme": "standard"})["signature_header"] is None
    customer.patch(path, json={"signature_scheme": old["signature_scheme"]})
    assert api.get(path) == before | {"version": 3}


def test_portal_endpoint_inherits_header_templates_and_pages_mask_its_secret(make_app, records):
    app = make_app(**GITLAB)
    portal = portal_client(app, records)
    form = {"url": "https://hooks.example.test/in", "event_types": "*"}
    added = portal.post("/portal/subscriptions", data=form).text
    assert "says how each header is made" in added
    assert "hmac" not in added
    api = Api(app.test_client(), {"admin": records.token("admin")})
    (sub,) = api.get("/subscriptions")["data"]
    assert sub["header_templates"] == ["X-Token: {secret}", "X-Type: {event.type}"]
    assert sub["http_method"] == "PUT"
    secret = api.post(f"/subscriptions/{sub['id']}/reveal-secret")["secret"]
    (delivery,) = records.deliveries(sub["id"])
    records.send(delivery, 404)
    records.give_payload(delivery, b"{}")
    attempt = api.get(f"/deliveries/{delivery}/attempts/1")
    assert "invoice.paid" in str(attempt)
    paths = ("docs", f"subscriptions/{sub['id']}", f"deliveries/{delivery}/attempts/1")
    pages = [portal.get(f"/portal/{path}").text for path in paths]
    assert all("X-Token" in page and secret not in page for page in (*pages, str(attempt)))
    assert (
        "ed25519" not in portal.get("/portal/subscriptions/new").text.partition("<select")[2][:400]
    )


def test_customer_sees_the_http_method_that_an_attempt_used(customer, records):
    (delivery,) = records.deliveries(records.subscription(tenant="acme").id)
    (claimed,) = claim(records.conn, WORKER)
    record_attempt_starts(
        records.conn, [(claimed.lease, "https://a.test", 1, "PUT")], worker_id=WORKER, lease=LEASE
    )
    assert customer.get(f"/deliveries/{delivery}/attempts/1")["method"] == "PUT"


def test_applying_an_export_ignores_a_changed_default_http_method(api, environ, db_url):
    fencepost = Commands(environ, db_url)
    api.subscribe(name="before")
    older = fencepost.run("export").stdout
    fencepost.run("apply", "-f", "-", "--exit-code", stdin=older, http_method="PUT")
    fencepost.run("subscription", "add", "after", "http://127.0.0.1:9009/", http_method="PUT")
    newer = fencepost.run("export", http_method="PUT").stdout
    fencepost.run("apply", "-f", "-", "--exit-code", stdin=newer, http_method="PUT")
    methods = {one["name"]: one["http_method"] for one in api.get("/subscriptions")["data"]}
    assert methods == {"before": "POST", "after": "PUT"}


def test_a_secret_can_be_rotated_to_a_given_one(api, customer, environ, db_url):
    sub = api.subscribe(tenant="acme", signature_scheme="github")["id"]
    rotate, reveal = (f"/subscriptions/{sub}/{verb}-secret" for verb in ("rotate", "reveal"))
    assert api.post(rotate, json={"secret": "short"})["secret"] == "short"
    api.post(rotate, json={"secret": ""}, status=422)
    customer.post(rotate, json={"secret": "too short"}, status=422)
    customer.post(rotate, json={"secret": "a customer's own secret"})
    assert api.post(reveal)["secret"] == "a customer's own secret"
    command = ("subscription", "rotate-secret", sub, "--secret-file", "-")
    Commands(environ, db_url).run(*command, stdin="from a file\n")
    assert api.post(reveal)["secret"] == "from a file"


def test_subscribing_to_an_unknown_event_type_gives_a_warning(api, records, viewer):
    assert api.subscribe(event_types=["invoice.pad"])["warnings"] == []
    describe(records.conn, "invoice.paid")
    added = api.subscribe(event_types=["invoice.pad", "invoice.*"])
    warning = "invoice.pad matches no known event type. Did you mean invoice.paid?"
    assert added["warnings"] == [warning]
    assert warning in viewer.get(f"/subscriptions/{added['id']}").text


@pytest.mark.parametrize("private", [{"internal": True}, {"feature": "beta"}])
def test_remove_apply_and_import_do_not_make_a_private_type_public(api, environ, db_url, private):
    fencepost = Commands(environ, db_url)
    api.post("/event-types", json={"name": "a.b", **private}, status=201)
    assert api.call("DELETE", "/event-types/a.b").status_code == 409
    fencepost.run("event-type", "remove", "a.b", "--yes", status=1)
    other = "feature: null" if "internal" in private else "internal: false"
    fencepost.run("apply", "-f", "-", stdin=f"event_types: [{{name: a.b, {other}}}]")
    api.post("/event-types/import", json={"event_types": [{"name": "a.b", "group": "A"}]})
    assert api.get("/event-types/a.b").items() >= private.items()
