"""A token with the role customer can do what the portal can, and no more, on every route."""

import re
from uuid import uuid4

import pytest

from fencepost import shapes
from fencepost.dashboard.access import customers
from fencepost.dashboard.auth import NO_LOGIN_REQUIRED, is_view_in_portal, role_required_by_view
from fencepost.dashboard.runtime import PORTAL_ROOT_ENVIRON_KEY
from fencepost.dashboard.ui.subscription_form import inputs_with_inline_errors
from fencepost.operations.subscriptions import CUSTOMER_EDITABLE_FIELDS
from fencepost.resources import resource_path
from support import factories
from support.caller import Caller, address, populate
from support.dashboard import Api, portal_client

URL = "https://hooks.example.test/in"


@pytest.fixture
def customer(app, records):
    return Api(app.test_client(), {"admin": records.token("customer", tenant="acme")})


def test_every_portal_action_that_needs_no_person_has_an_api_route(app):
    portal = {name for name, view in app.view_functions.items() if is_view_in_portal(view)}
    assert set(customers.PORTAL_ROUTE_BY_API_ROUTE.values()) <= portal
    assert customers.PORTAL_ROUTE_BY_API_ROUTE.keys() <= app.view_functions.keys()
    for rule in app.url_map.iter_rules():
        is_public = role_required_by_view(app.view_functions[rule.endpoint]) == NO_LOGIN_REQUIRED
        if rule.endpoint in portal and "POST" in rule.methods and not is_public:
            is_personal = rule.endpoint.startswith(("own_tokens.", "mail."))
            assert is_personal or rule.endpoint in customers.PORTAL_ROUTE_BY_API_ROUTE.values()


def test_nginx_example_exposes_only_customer_routes_and_public_keys(app):
    example = (resource_path("deploy") / "nginx/fencepost.conf").read_text()
    patterns = re.findall(r'^    "~(.+)" 1;$', example, re.MULTILINE)
    exposed = set()
    for rule in app.url_map.iter_rules():
        path = re.sub(r"<[^>]*_id>", str(uuid4()), rule.rule).replace("<number>", "1")
        path = re.sub(r"<[^>]*>", "a.b", path)
        if any(re.search(each, f"{verb} {path}") for each in patterns for verb in rule.methods):
            exposed.add(rule.endpoint)
    public = {"api.list_public_keys", "health.statusz"}
    assert exposed == {*customers.PORTAL_ROUTE_BY_API_ROUTE, *public}


def test_a_customer_makes_and_revokes_its_own_tokens(app, records):
    portal = portal_client(app, records, user="u7", user_name="Kim")
    records.token("operator", tenant="acme")
    ours = records.value("SELECT id FROM webhook_api_tokens")
    made = portal.post("/portal/tokens", data={"name": "ci", "days": "30", "tenant": "globex"})
    api = Api(app.test_client(), {"admin": re.search(r"fp_\w+_[\w-]+", made.text)[0]})
    api.get("/events", status=200)
    api.post("/listen/poll", json={}, status=200)
    api.post("/events/a.b", json={}, status=403)
    (id_,) = set(re.findall(r"tokens/([\w-]+)/revoke", portal.get("/portal/tokens").text))
    by = records.value("SELECT created_by FROM webhook_api_tokens WHERE id = %s", id_)
    assert by == "guest acme/u7 (Kim)"

    assert portal.post(f"/portal/tokens/{ours}/revoke").status_code == 404
    for stranger, status in (("globex", 404), ("acme", 403)):
        other = portal_client(app, records, stranger, read_only=stranger == "acme")
        assert other.post(f"/portal/tokens/{id_}/revoke").status_code == status
    assert portal.post(f"/portal/tokens/{id_}/revoke").status_code == 303
    api.get("/events", status=401)

    statuses = [portal.post("/portal/tokens", data={"name": n}).status_code for n in range(21)]
    assert statuses == [201] * 20 + [422]


@pytest.mark.slow
def test_customer_token_gets_403_on_routes_that_the_portal_lacks(app, records, token):
    factories.describe(records.conn, "a.b")
    ids = populate(app, records, "ours", "acme") | {"prefix": "ours"}
    caller, urls = Caller(app, records, "token", token, role="customer"), app.url_map.bind("")
    for route in sorted(caller.routes, key=lambda route: route.method == "DELETE"):
        endpoint, _ = urls.match(address(route, ids), route.method)
        assert (caller.ask(route, ids)[:3] != "403") == (
            endpoint in customers.PORTAL_ROUTE_BY_API_ROUTE
        ), route
    assert records.value("SELECT count(*) FROM webhook_events WHERE event_type = 'a.b'") == 0


def test_customer_token_can_set_only_the_fields_of_the_portals_form(app, records, customer):
    with app.test_request_context(environ_base={PORTAL_ROOT_ENVIRON_KEY: "/portal"}):
        offered = {*inputs_with_inline_errors(), "oauth2", "client_certificate", "tenant", "secret"}
    fields = shapes.NewSubscription.__annotations__.keys()
    assert fields & offered == CUSTOMER_EDITABLE_FIELDS
    new = {"name": "n", "url": URL}
    path = "/subscriptions/" + customer.subscribe(**new, max_attempts=None)["id"]
    for given in (*({name: 1} for name in fields - offered), {"signature_scheme": "stripe"}):
        customer.post("/subscriptions", json=new | given, status=403)
        customer.call("PATCH", path, json=given, status=403)
    customer.call("PATCH", path, json={"max_in_flight": None}, status=403)
    customer.call("PATCH", path, json={"signature_scheme": "ed25519"}, status=200)
    customer.post(f"{path}/rotate-secret", json={"overlap_seconds": 86401}, status=403)
    form = {"url": URL, "event_types": "*", "signature_scheme": "stripe"}
    assert portal_client(app, records).post("/portal/subscriptions", data=form).status_code == 403


def test_customers_duplicate_subscription_gets_409(customer):
    for name, status in (("one", 201), ("one", 409), ("two", 201)):
        customer.post("/subscriptions", json={"name": name, "url": URL}, status=status)


def test_customer_cannot_bulk_replay_discarded_or_delivered_deliveries(records, customer):
    discarded, dead = records.dead(records.subscription(tenant="acme").id, 2)
    records.discard(discarded)
    customer.post(f"/deliveries/{discarded}/replay", status=409)
    for scope in ({"discarded": "1"}, {"state": ["dlq", "delivered"]}):
        customer.post("/replays", json={"filter": scope}, status=403)
    for scope in ({}, {"id": [str(discarded), str(dead)]}):
        assert customer.post("/replays", json={"filter": scope}, status=201)["eligible"] == 1


def test_customer_role_is_valid_only_for_a_token_with_a_tenant(app, records, admin, post):
    api = Api(app.test_client(), {"admin": records.token("admin")})
    wish = {"name": "n", "role": "customer"}
    assert api.post("/tokens", json=wish, status=422)["field"] == "tenant"
    assert api.post("/users", json=wish, status=422)["field"] == "role"
    assert api.post("/tokens", json=wish | {"tenant": "acme"}, status=201)["role"] == "customer"
    assert post(admin, "/settings/tokens", **wish).status_code == 422
    assert (
        post(admin, "/settings/tokens", **wish, tenant="globex", new_tenant="globex").status_code
        == 201
    )
