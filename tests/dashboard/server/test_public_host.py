"""A dashboard on the internet: load balancer probes, and the portal-only mode."""

import re
from uuid import UUID

import pytest

from fencepost.dashboard import auth
from fencepost.dashboard.access.customers import PORTAL_ROUTE_BY_API_ROUTE
from support.dashboard import portal_client

PUBLIC = {
    "health.healthz",
    "health.readyz",
    "health.statusz",
    "assets.robots",
    "openapi.read_document",
}


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


def every_route(app):
    """Yield each route's endpoint with a method and a path that reach it."""
    adapter = app.url_map.bind("localhost")
    for rule in app.url_map.iter_rules():
        path = re.sub(r"""<any\(['"]?([\w.-]+)[^>]*>""", r"\1", rule.rule)
        path = re.sub(r"<int[^>]*>", "1", path)
        path = re.sub(r"<[^>]*>", str(UUID(int=1)), path)
        for method in rule.methods - {"HEAD", "OPTIONS"}:
            assert adapter.match(path, method)[0] == rule.endpoint
            yield rule.endpoint, method, path


def test_only_probes_and_scrapes_may_use_an_untrusted_host_header(app, records):
    client = app.test_client()
    token = bearer(records.token())
    for host in ("192.0.2.7:8080", "[2001:db8::7]:8080", "web.internal"):
        headers = {"Host": host}
        for path in ("/healthz", "/readyz"):
            assert client.get(path, headers=headers).json == {"status": "ok"}
            assert client.head(path, headers=headers).status_code == 200
        for path in ("/metrics", "/login", "/portal/healthz", "/api/v1/events"):
            assert client.get(path, headers=headers).status_code == 400
    assert client.get("/metrics", headers=headers | token).status_code == 200
    assert client.get("/metrics", headers=headers | bearer("wrong")).status_code == 401
    assert client.get("/api/v1/events", headers=headers | token).status_code == 400


@pytest.mark.slow
def test_no_route_of_a_portal_host_serves_an_operator(make_app, records):
    app = make_app(portal_only=1, proxy_hops=1)
    records.beat()
    client = app.test_client()
    client.set_cookie("fencepost_session", records.user("root", "admin"))
    token = bearer(records.token("admin"))
    for endpoint, method, path in every_route(app):
        expected = 401 if endpoint in PORTAL_ROUTE_BY_API_ROUTE else 404
        if endpoint in PUBLIC:
            expected = 200
        for headers in ({}, token | {"X-Forwarded-Prefix": "/portal"}):
            response = client.open(path, method=method, headers=headers)
            assert response.status_code == expected, (method, path)
            assert response.mimetype != "text/html", (method, path)
        view = app.view_functions[endpoint]
        if not auth.is_view_in_portal(view) or auth.role_required_by_view(view) != "public":
            response = client.open(f"/portal{path}", method=method, headers=token)
            assert response.status_code in {401, 404}, (method, path)
    for path in ("/nothing", "/api/v1/nothing", "/api/v1/", "/healthz"):
        response = client.put(path)
        assert (response.status_code, response.mimetype != "text/html") == (404, True), path


@pytest.mark.slow
def test_a_portal_host_serves_customers(make_app, records):
    app = make_app(portal_only=1)
    signed = records.subscription(tenant="acme", signature_scheme="ed25519")
    client = portal_client(app, records)
    page = client.get("/portal/subscriptions").text
    assert str(signed.id) in page
    links = set(re.findall(r'(?:href|src)="(/[^"#]*)', page))
    assert links
    assert all(link.startswith("/portal/") for link in links)
    for path in ("/portal/embed.js", f"/api/v1/subscriptions/{signed.id}/public-keys"):
        assert client.get(path, buffered=True).status_code == 200
    for role, status in (("customer", 200), ("admin", 401)):
        token = bearer(records.token(role, tenant="acme"))
        assert client.get("/api/v1/subscriptions", headers=token).status_code == status
