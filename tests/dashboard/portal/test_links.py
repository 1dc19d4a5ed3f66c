"""Portal links: their token scope, user and display names, and return URL."""

import pytest

from support.dashboard import Api, portal_client, portal_link

ORIGINS = "https://app.example.test,https://*.shops.example.test"
FRAMED = {"Sec-Fetch-Dest": "iframe"}


@pytest.fixture
def app(make_app):
    return make_app(portal_origins=ORIGINS, portal_name="Ledgerly")


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin", scopes=["portal-links"])})


def test_portal_links_scope_allows_only_logging_in_and_out(api):
    api.post("/tenants/acme/portal-link", json={"user": "u7"})
    for method, path in (
        ("GET", "/tenants"), ("DELETE", "/tenants/acme"), ("POST", "/tenants/acme/pause"),
        ("POST", "/tokens"), ("GET", "/subscriptions"), ("GET", "/events"),
    ):  # fmt: skip
        api.call(method, path, status=403)


def test_portal_links_scope_logs_out_and_learns_nothing_about_the_tenant(app, api, records):
    kim, lee = (portal_client(app, records, user=user) for user in ("7", "8"))
    unused = api.post("/tenants/41/portal-link", json={"user": "7"})["url"]
    for tenant in ("acme", "41", "unknown"):
        path = f"/tenants/{tenant}/end-sessions"
        assert api.call("POST", path, json={"user": "7"}, status=204).data == b""
    assert [each.get("/portal/events").status_code for each in (kim, lee)] == [401, 200]
    assert lee.get(unused).status_code == 410

    wide = Api(api.client, {"admin": records.token("admin", scopes=["portal-links", "tenants"])})
    assert wide.post("/tenants/41/end-sessions")["state"] == "active"
    wide.post("/tenants/unknown/end-sessions", status=404)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("return_url", "https://evil.test/"),
        ("return_url", "https://app.example.test.evil.test/"),
        ("return_url", "https://app.example.test@evil.test/"),
        ("return_url", "https://evil.test\\.shops.example.test/"),
        ("return_url", "http://app.example.test/"),
        ("return_url", "javascript:alert(1)"),
        ("return_url", "https://app.example.test/\nSet-Cookie: a"),
        ("user", "a\x00b"),
        ("user", " "),
        ("user", "x" * 129),
    ],
)
def test_invalid_return_url_or_user_gets_422(api, field, value):
    assert api.post("/tenants/acme/portal-link", json={field: value}, status=422)["field"] == field


def test_display_names_are_sanitized_instead_of_rejected(api, records):
    for user, (given, kept) in enumerate([
        (None, None), ("", None), (" \t\x1b", None), ("x" * 128, "x" * 128),
        ("é" * 5000, "é" * 127 + "…"), ("\u2068Dana\u2069\nKim\x07", "Dana Kim"),
    ]):  # fmt: skip
        terms = {"user": str(user), "user_name": given, "tenant_name": given, "return_url": ""}
        api.post("/tenants/acme/portal-link", json=terms)
        query = (
            "SELECT host_user_name, tenant_name FROM webhook_tenant_sessions WHERE host_user = %s"
        )
        assert records.conn.execute(query, [str(user)]).fetchone() == (kept, kept)
    api.post("/tenants/acme/portal-link", json={"user_name": ""})


def test_pause_accepts_a_blank_reason(app, records):
    admin = Api(app.test_client(), {"admin": records.token("admin")})
    subscription = records.subscription(tenant="acme")
    admin.post(f"/subscriptions/{subscription.id}/pause", json={"reason": " "})
    admin.post("/tenants/acme/pause", json={"reason": " "})


def test_portal_user_is_audited_by_name_and_can_be_logged_out_individually(app, records):
    kim = portal_client(app, records, user="u7", user_name="Kim <i>", tenant_name="Acme <b>")
    lee, unused = portal_client(app, records, user="u8"), portal_link(records, user="u7")
    page = kim.post("/portal/subscriptions", data={"url": "https://a.example.test/"}).text
    assert "Acme &lt;b&gt;" in page
    query = "SELECT actor FROM webhook_operator_actions WHERE action = 'subscription.add'"
    assert records.value(query) == "guest acme/u7 (Kim <i>)"

    admin = Api(app.test_client(), {"admin": records.token("admin")})
    admin.post("/tenants/acme/end-sessions", json={"user": "u7"}, status=200)
    assert [each.get("/portal/events").status_code for each in (kim, lee)] == [401, 200]
    assert lee.get(unused).status_code == 410


def test_return_url_outlives_the_session_and_used_link_works_in_its_browser(app, records):
    back = "https://eu.shops.example.test/settings?tab=1"
    client, link = (
        app.test_client(),
        portal_link(records, return_url=back, origins=ORIGINS.split(",")),
    )
    client.get(link)
    home = client.post(link).location
    assert f'href="{back}">Back to Ledgerly' in client.get(home).text
    assert client.get(link).location == home
    assert app.test_client().get(link).status_code == 410
    records.conn.execute("DELETE FROM webhook_tenant_sessions")
    out = client.get(home)
    assert (out.status_code, f'href="{back}"' in out.text) == (401, True)


def test_get_does_not_consume_a_link_and_framed_pages_have_no_header(app, records):
    link = portal_link(records)
    for headers in ({}, FRAMED, {}):
        assert app.test_client().get(link, headers=headers).status_code == 200
    portal = portal_client(app, records)
    alone, framed = (portal.get("/portal/events", headers=each).text for each in ({}, FRAMED))
    for text in ("Log out", 'class="company"'):
        assert (text in alone, text in framed) == (True, False)
