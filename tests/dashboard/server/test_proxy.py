"""The dashboard and the API behind a reverse proxy that serves them below a path."""

import html
import re
import threading

import pytest
from werkzeug.serving import make_server
from werkzeug.test import Client

from fencepost.client import Fencepost
from fencepost.dashboard.__main__ import GunicornApplication, GunicornMasterSettings
from fencepost.dashboard.ui.errors import safe_redirect_path
from support import ROOT
from support.example_pages import PUBLIC_PAGES, faults, page_paths
from support.records import PASSWORD

pytestmark = pytest.mark.slow

PREFIX = {"X-Forwarded-Prefix": "/webhooks"}


@pytest.fixture
def app(make_app):
    return make_app(proxy_hops=1)


@pytest.fixture
def proxy(app):
    def forward(environ, start_response):
        path = environ["PATH_INFO"]
        assert path.startswith("/webhooks/")
        passed = {
            "PATH_INFO": path.removeprefix("/webhooks"),
            "HTTP_X_FORWARDED_PREFIX": "/webhooks",
        }
        return app(environ | passed, start_response)

    return forward


def form_token(page):
    return re.search(r'name="csrf_token" value="([^"]+)"', page.text)[1]


def test_every_url_on_every_page_and_region_has_the_prefix(app, admin, records):
    regions = set()

    def check(client, path, status=200):
        page = client.get(path, headers=PREFIX)
        assert page.status_code == status, path
        for address in re.findall(r'[\w-]="(/[^"]+)"', page.text):
            assert re.match(r"/webhooks($|/(?!webhooks))", address), (path, address)
            if "/_f/" in address:
                regions.add(html.unescape(address).removeprefix("/webhooks"))

    for endpoint, paths in page_paths(records).items():
        for path in paths:
            check(app.test_client() if endpoint in PUBLIC_PAGES else admin, path)
    for path, status in faults().items():
        check(admin, path, status)
    assert regions
    for path in sorted(regions):
        check(admin, path)
    assert 'data-prefix="/webhooks"' in admin.get("/replays", headers=PREFIX).text
    assert "/webhooks" not in admin.get("/replays").text


@pytest.mark.parametrize(("scheme", "mark"), [("http", ""), ("https", "__Secure-")])
def test_a_login_and_its_cookies_stay_below_the_prefix(proxy, records, scheme, mark):
    records.user()
    browser = Client(
        lambda environ, start: proxy(environ | {"HTTP_X_FORWARDED_PROTO": scheme}, start)
    )
    login = browser.get("/webhooks/dlq?group=none").location
    form = browser.get(login)
    assert browser.get_cookie(f"{mark}fencepost_form", path="/webhooks")
    fields = {"name": "dana", "password": PASSWORD, "csrf_token": form_token(form)}
    assert browser.post(login, data=fields).location == "/webhooks/dlq?group=none"
    for name in ("session", "device"):
        assert browser.get_cookie(f"{mark}fencepost_{name}", path="/webhooks")
    for path in ("/webhooks/", "/webhooks/login"):
        assert browser.get(path).location == "/webhooks/overview"
    fields = {"csrf_token": form_token(browser.get("/webhooks/replays"))}
    assert browser.post("/webhooks/logout", data=fields).location == "/webhooks/login"
    assert not browser.get_cookie(f"{mark}fencepost_session", path="/webhooks")
    htmx = {"HX-Request": "true", "HX-Current-URL": f"{scheme}://localhost/webhooks/dlq"}
    expired = browser.get("/webhooks/replays", headers=htmx)
    assert expired.headers["HX-Redirect"] == "/webhooks/login?next=/webhooks/dlq"


@pytest.mark.parametrize("wanted", ["/dlq", "/webhooks2", "/webhooks/../a", "/webhooks/%2e%2e/a"])
def test_login_does_not_redirect_outside_the_prefix(wanted):
    assert safe_redirect_path(wanted, "/webhooks") == "/webhooks/overview"


@pytest.mark.parametrize(
    ("prefix", "path", "root"),
    [
        ("/a/b/", "/login", "/a/b"),
        ("/webhooks", "/webhooks/login", "/webhooks"),
        ("/login", "/login", "/login"),
        ("/client, /proxy", "/login", "/proxy"),
        *((bad, "/login", "") for bad in ("/", "//a.test", "/\\a.test", "/..", "/a;b", "a:b")),
    ],
)
def test_forwarded_prefix_is_used_only_if_it_is_a_plain_path(viewer, prefix, path, root):
    assert viewer.get(path, headers={"X-Forwarded-Prefix": prefix}).location == f"{root}/overview"


def test_without_a_proxy_the_prefix_is_ignored(make_app):
    assert "/webhooks" not in make_app().test_client().get("/login", headers=PREFIX).text


def test_urls_in_api_responses_have_the_prefix(proxy, admin, records):
    api, headers = Client(proxy), {"Authorization": f"Bearer {records.token('admin')}"}
    records.subscription()
    for things, body in {
        "subscriptions": {"name": "second", "url": "http://127.0.0.1:8000/"},
        "replays": {"filter": {}, "reason": "fixed"},
        "discards": {"filter": {}, "reason": "obsolete"},
        "tokens": {"name": "ci", "role": "viewer"},
        "users": {"name": "kim", "role": "viewer"},
    }.items():
        made = api.post(f"/webhooks/api/v1/{things}", json=body, headers=headers)
        assert made.status_code == 201, made.text
        assert api.get(made.location, headers=headers).status_code == 200
    assert made.json["login_url"].startswith("http://localhost/webhooks/login/")
    listed = api.get("/webhooks/api/v1/subscriptions?limit=1", headers=headers)
    assert listed.headers["Link"].startswith("</webhooks/api/v1/subscriptions?")
    assert admin.get("/openapi.json", headers=PREFIX).json["servers"] == [{"url": "/webhooks"}]
    assert admin.get("/openapi.json").json["servers"] == [{"url": "/"}]


def test_the_client_takes_a_url_with_a_path(proxy, records):
    records.subscription("orders")
    with make_server("127.0.0.1", 0, proxy) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            with Fencepost(f"http://127.0.0.1:{server.port}/webhooks/", records.token()) as client:
                assert [each["name"] for each in client.subscriptions.list()] == ["orders"]
        finally:
            server.shutdown()


def test_nginx_drops_idle_connections_before_the_dashboard_does(settings, db_url):
    example = (ROOT / "deploy/nginx/fencepost.conf").read_text()
    seconds = re.search(r"upstream [^}]*keepalive_timeout (\d+)s;", example)[1]
    assert (
        int(seconds)
        < GunicornApplication(GunicornMasterSettings.from_settings(settings(db_url))).cfg.keepalive
        == 75
    )


@pytest.mark.parametrize("server_gives", [{}, {"gunicorn.socket": object()}])
def test_bodies_and_streams_work_without_the_socket_of_gunicorn(viewer, records, server_gives):
    headers = {"Authorization": f"Bearer {records.token('admin')}"}
    sent = viewer.post("/api/v1/events/a.b", json={}, headers=headers, environ_base=server_gives)
    assert sent.status_code == 202
    with viewer.get("/live?t=dlq", environ_base=server_gives) as stream:
        assert next(stream.response).startswith(b"retry:")


@pytest.mark.parametrize("schemes", ["https", "https, http", "http, https, http"])
def test_forwarded_proto_behind_two_proxies_may_have_one_or_more_values(make_app, schemes):
    page = (
        make_app(proxy_hops=2).test_client().get("/login", headers={"X-Forwarded-Proto": schemes})
    )
    assert "Strict-Transport-Security" in page.headers
