"""Portal links, sessions, framing and branding, and the internals hidden from customers."""

import html
import re
from collections import defaultdict
from datetime import datetime, timedelta
from itertools import product

import pytest

from fencepost.dashboard.auth import is_view_in_portal
from fencepost.dashboard.security import CONTENT_SECURITY_POLICY
from fencepost.dashboard.ui import branding
from fencepost.errors import SettingsError
from fencepost.settings import Settings
from support import factories
from support.access import routes
from support.dashboard import Api, assert_nothing_internal, form_token, portal_client, portal_link
from support.example_pages import INSIDE, pages, portal_page_paths

pytestmark = pytest.mark.slow

PRODUCT = "https://app.example.test"
PARTITIONED = {"Secure", "SameSite=None", "Partitioned"}
PLAIN = {"SameSite=Lax"}
HOME = "/portal/subscriptions"
OWN_HOME = r"/portal/s/\w+/subscriptions"


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin")})


def use(client, link, **options):
    token = re.search(r'"X-CSRF-Token":"([^"]+)"', client.get(link, **options).text)[1]
    return client.post(link, data={"csrf_token": token}, **options)


def outside(answer):
    """Return the status code, and the state that the portal's login page shows."""
    assert_nothing_internal(answer.text, "password")
    return answer.status_code, re.search(r'data-state="(\w+)"', answer.text)[1]


def test_portal_link_is_consumed_only_by_posting_its_form(app, api):
    link, client = api.post("/tenants/acme/portal-link"), app.test_client()
    assert link.keys() == {"url", "expires_at"}
    client.set_cookie("fencepost_portal_session", link["url"].rpartition("/")[2], path="/portal")
    assert outside(client.get(HOME)) == (401, "out")
    assert outside(client.get(link["url"])) == (200, "ready")
    assert outside(app.test_client().post(link["url"])) == (403, "blocked")
    assert re.fullmatch(OWN_HOME, use(client, link["url"]).location)
    session = client.get_cookie("fencepost_portal_session", path="/portal").value
    for used in (link["url"], f"/portal/login/{session}"):
        stranger = app.test_client()
        assert outside(stranger.get(used)) == outside(use(stranger, used)) == (410, "gone")
    assert re.fullmatch(OWN_HOME, client.get(link["url"]).location)  # Back, in the same browser
    assert client.get("/portal", follow_redirects=True).status_code == 200


def test_link_and_session_expire_after_the_requested_lifetimes(app, api, records):
    now, client = records.value("SELECT date_trunc('second', fencepost_now())"), app.test_client()
    factories.stop_time(records.conn, now)
    terms = {"expires_in": 60, "session_expires_in": 7200}
    early, late = (api.post("/tenants/acme/portal-link", json=terms) for _ in range(2))
    assert datetime.fromisoformat(late["expires_at"]) == now + timedelta(seconds=60)
    use(client, early["url"])
    for seconds, status in ((60, 200), (7199, 200), (7200, 401)):
        factories.stop_time(records.conn, now + timedelta(seconds=seconds))
        assert outside(use(client, late["url"])) == (410, "gone")
        assert client.get(HOME).status_code == status
    target = client.get(HOME, headers={"HX-Request": "true"}).headers["HX-Redirect"]
    assert outside(client.get(target)) == (200, "out")
    for field, bad in (("expires_in", 0), ("session_expires_in", 10**6), ("read_only", "no")):
        assert api.post("/tenants/a/portal-link", json={field: bad}, status=422)["field"] == field


def test_ending_sessions_and_removal_close_the_portal_for_one_tenant(app, api, records):
    other = portal_client(app, records, "globex")
    for method, path in (("POST", "/tenants/acme/end-sessions"), ("DELETE", "/tenants/acme")):
        client, unused = portal_client(app, records), portal_link(records)
        api.call(method, path)
        assert outside(client.get(HOME)) == (401, "out")
        assert outside(use(client, unused)) == (410, "gone")
    assert other.get(HOME).status_code == 200
    api.post("/tenants/acme/portal-link", status=409)


def test_an_operator_opens_the_portal_and_stays_logged_in(admin, post):
    page = post(admin, "/tenants/acme/portal-link", read_only="1").text
    use(admin, re.search(r'data-testid="link">([^<]+)', page)[1])
    page = admin.get(HOME).text
    assert 'data-testid="read-only"' in page
    admin.post("/portal/logout", data={"csrf_token": form_token(page)})
    assert outside(admin.get(HOME)) == (401, "out")
    assert "ended: 0." in post(admin, "/tenants/acme/end-sessions").text


def test_dashboard_and_portal_reject_each_others_links_and_sessions(app, records):
    client, ours, theirs = app.test_client(), f"/login/{records.link()}", portal_link(records)
    assert outside(use(client, f"/portal{ours}")) == (410, "gone")
    assert use(client, theirs.removeprefix("/portal")).status_code == 422
    assert use(client, ours).status_code == use(client, theirs).status_code == 303
    user = client.get_cookie("fencepost_session").value
    guest = client.get_cookie("fencepost_portal_session", path="/portal").value
    client.set_cookie("fencepost_session", guest)
    client.set_cookie("fencepost_portal_session", user, path="/portal")
    assert client.get("/overview").status_code == 302
    headers = {"Authorization": f"Bearer {records.token('admin')}"}
    assert outside(client.get(HOME, headers=headers)) == (401, "out")


def test_an_old_tab_works_until_another_tenant_logs_in(app, records):
    client = portal_client(app, records)
    for tenant, status in (("acme", 200), ("globex", 403)):
        use(client, portal_link(records, tenant))
        assert client.get(HOME, headers={"HX-Request": "true"}).status_code == status
        client.post(HOME, data={"url": "https://hooks.example.test/in", "event_types": "*"})
    assert records.value("SELECT array_agg(tenant) FROM webhook_subscriptions") == ["acme"]


def test_non_portal_routes_get_404_and_read_only_sessions_cannot_post(app, records):
    client = portal_client(app, records, read_only=True)
    for route in routes(app):
        if not route.in_portal or (route.method != "GET" and route.needs != "public"):
            path = "/portal" + re.sub(r"<\w+>", "1", route.path)
            status = client.open(path, method=route.method).status_code
            assert status == (403 if route.in_portal else 404), route


def test_no_page_shows_or_links_to_anything_internal(make_app, records):
    app, places = make_app(environment=INSIDE, node_name=INSIDE), portal_page_paths(records)
    endpoints = {name for name, view in app.view_functions.items() if is_view_in_portal(view)}
    assert set(places) == endpoints & {rule.endpoint for rule in pages(app, in_portal=True)}
    for read_only in (False, True):
        client, seen = portal_client(app, records, read_only=read_only), set()
        wanted = [HOME] if read_only else [path for paths in places.values() for path in paths]
        for path in wanted:  # the loop appends the links that it finds
            if (form := re.sub("=[^&]*", "", path)) in seen or "/static/" in path:
                continue
            seen.add(form)
            assert path.startswith("/portal/")
            answer = client.get(path, follow_redirects=True)
            assert answer.status_code == 200, path
            assert_nothing_internal(answer.text, INSIDE, "web-1")
            wanted += map(html.unescape, re.findall(r'(?:href|hx-get)="(/[^"#]*)', answer.text))
    for path in (f"{HOME}/1", "/portal/workers", "/portal/events?sub=1"):
        assert_nothing_internal(client.get(path).text, INSIDE)


def test_only_the_portal_can_be_framed(make_app, records):
    app = make_app(portal_origins=PRODUCT)
    client = portal_client(app, records)
    framed = CONTENT_SECURITY_POLICY.replace("ancestors 'none'", f"ancestors {PRODUCT}")
    for path, who in product(("/subscriptions", "/login/x", "/no"), (client, app.test_client())):
        assert who.get(path).headers["Content-Security-Policy"] == CONTENT_SECURITY_POLICY
        assert who.get(f"/portal{path}").headers["Content-Security-Policy"] == framed
    assert client.post("/portal/logout", headers={"Origin": PRODUCT}).status_code == 403


@pytest.mark.parametrize(
    ("base", "kinds"),
    [
        ("https://hooks.test", [PARTITIONED]),
        ("http://hooks.test", [PLAIN]),
        ("http://127.0.0.1:8080", [PARTITIONED, PLAIN]),
        ("http://localhost:8080", [PARTITIONED, PLAIN]),
    ],
)
def test_cookies_are_partitioned_where_browsers_accept_that(make_app, records, base, kinds):
    app = make_app(portal_origins=PRODUCT, public_url="https://hooks.test")
    link = portal_link(records, return_url=PRODUCT, origins=[PRODUCT]) + "?theme=dark"
    found = defaultdict(list)
    for cookie in use(app.test_client(), link, base_url=base).headers.getlist("Set-Cookie"):
        assert re.match(r"(__Secure-)?fencepost_portal_.*; Path=/portal(/s/\w+)?;", cookie)
        parts = frozenset(cookie.split("; "))
        kind = parts & (PARTITIONED | PLAIN)
        found[parts - kind].append(kind)
    assert list(found.values()) == [kinds] * 5


def test_iframe_with_blocked_cookies_does_not_consume_the_link(app, records):
    client = portal_client(app, records)  # it has the cookies of an earlier login
    client.environ_base["HTTP_SEC_FETCH_DEST"] = "iframe"
    client.get(portal_link(records))  # and the probe of another link
    link = portal_link(records) + "?theme=dark"
    refusal = client.post(link, data={"probe": ""})
    assert outside(refusal) == (403, "blocked")
    assert f'href="{link}"' in refusal.text
    assert 'name="probe"' in client.get(link).text
    assert client.post(link, data={"probe": ""}).status_code == 303
    assert client.post(portal_link(records)).status_code == 303  # a form without a probe


def test_portal_stays_confined_under_a_forwarded_prefix(make_app, records):
    client = make_app(proxy_hops=1).test_client()
    client.environ_base["HTTP_X_FORWARDED_PREFIX"] = "/hooks"
    link = Api(client, {"admin": records.token("admin")}).post("/tenants/acme/portal-link")["url"]
    assert re.fullmatch(f"/hooks{OWN_HOME}", use(client, link).location)
    paths = re.findall(r'(?:href|src|action)="(/[^"]*)', client.get(f"/hooks{HOME}").text)
    assert {path[:14] for path in paths} == {"/hooks/portal/"}
    client.environ_base["HTTP_X_FORWARDED_PREFIX"] = "/portal"
    assert outside(client.get("/portal/login")) == (200, "out")


def test_tenants_cannot_take_the_last_stream_slot_from_operators(app):
    hub = app.extensions["fencepost"].hub
    joined = [hub.open_stream(frozenset(), tenant=tenant) is not None for tenant in (*"abc", None)]
    assert joined == [True, True, False, True]


def test_branding_applies_only_to_the_portal(make_app, tmp_path):
    (logo := tmp_path / "ours.webp").write_bytes(b"picture")
    brand = {"portal_name": "A <b> & Co", "portal_accent": "#F0A", "environment": "staging"}
    client = make_app(portal_logo=logo, **brand).test_client()
    page = client.get(HOME).text
    assert page.count(html.escape(brand["portal_name"])) == 3
    assert "staging" not in page
    image = client.get(re.search(r'<img src="([^"]+)', page)[1])
    assert (image.mimetype, image.data) == ("image/webp", b"picture")
    assert "#ff00aa" in client.get(re.search(r"/portal/static/accent[\w.]+", page)[0]).text
    assert not re.search("accent|logo|; Co", client.get("/login").text)
    answer = make_app(portal_logo=f"{PRODUCT}/logo.png").test_client().get(HOME)
    assert f"img-src {PRODUCT} 'self'" in answer.headers["Content-Security-Policy"]


def test_every_accent_colour_gets_enough_contrast():
    assert branding.contrast_ratio("#767676", "#ffffff") == pytest.approx(4.54, abs=0.01)
    for digits in product("037bf", repeat=3):
        css = branding.branded_static_files(
            Settings.load({"FENCEPOST_PORTAL_ACCENT": "".join(digits)})
        )
        brand, label, light, dark = re.findall(r"#\w+", css["accent.css"].decode())
        for pair in ((brand, label), (light, "#f6f7f9"), (dark, "#1b222b")):
            assert branding.contrast_ratio(*pair) >= 4.5


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("PORTAL_ORIGINS", "*"),
        ("PORTAL_ORIGINS", f"{PRODUCT}/settings"),
        ("PORTAL_ORIGINS", f"{PRODUCT};"),
        ("PORTAL_ACCENT", "red"),
        ("PORTAL_LOGO", "missing.png"),
        ("PORTAL_LOGO", "http://example.test/logo.png"),
        ("PUBLIC_URL", "example.test"),
    ],
)
def test_invalid_portal_setting_is_named_in_the_error(name, text):
    with pytest.raises(SettingsError, match=name):
        Settings.load({f"FENCEPOST_{name}": text}, require=["secret_key"])
