"""A token cannot create a credential with more scopes or a longer lifetime than its own."""

from datetime import timedelta

import pytest

from fencepost.access.identities import TOKEN_SCOPES
from support import factories
from support.caller import Caller, populate
from support.dashboard import Api

LIFE = timedelta(minutes=10)
CREDENTIALS = """
    SELECT id::text, scopes, expires_at FROM webhook_api_tokens
    UNION ALL SELECT id::text, '{portal-links}', ends_by
                FROM webhook_tenant_sessions
    UNION ALL SELECT concat(id, role, password_hash), NULL, NULL
                FROM webhook_users WHERE disabled_at IS NULL
    UNION ALL SELECT credential_hash::text, NULL, NULL FROM webhook_login_links
"""


def api_of(app, text):
    return Api(app.test_client(), {"admin": text})


@pytest.mark.slow
@pytest.mark.parametrize(
    "terms",
    [
        {"life": LIFE},
        {"scopes": [each for each in TOKEN_SCOPES if each != "portal-links"]},
    ],
    ids=["life", "scopes"],
)
def test_no_route_makes_a_stronger_credential(app, records, token, terms):
    ids = populate(app, records, "ours", "acme")
    records.user("colleague", "operator")
    ids["user_id"] = str(records.value("SELECT id FROM webhook_users"))
    caller = Caller(app, records, "token", token, tenant=None, **terms)
    scopes, end = records.conn.execute(
        "SELECT scopes, expires_at FROM webhook_api_tokens WHERE tenant IS NULL"
    ).fetchone()
    made = 0
    for route in caller.routes:
        if route.method == "POST":
            if route.path.endswith("/enable"):
                records.conn.execute("UPDATE webhook_users SET disabled_at = now()")
            before = records.conn.execute(CREDENTIALS).fetchall()
            caller.ask(route, ids)
            for row in records.conn.execute(CREDENTIALS):
                if row not in before:
                    made += 1
                    assert set(row[1] or TOKEN_SCOPES) <= set(scopes or TOKEN_SCOPES), route
                    assert end is None or (row[2] and row[2] <= end), route
            records.conn.execute("UPDATE webhook_users SET disabled_at = NULL")
    assert made == (4 if end else 1)  # a token and a link, by the API and by a page


def test_child_token_cannot_exceed_its_parents_scopes_or_lifetime(app, records):
    api = api_of(app, records.token("admin", scopes=["tokens", "stats"], life=timedelta(days=9)))
    (own,), wish = api.get("/tokens")["data"], {"name": "n", "role": "admin"}
    assert api.post("/tokens", json=wish | {"scopes": ["users"]}, status=422)["field"] == "scopes"
    assert api.post("/tokens", json=wish | {"days": 10}, status=422)["field"] == "days"
    useless = wish | {"role": "customer", "tenant": "acme"}
    assert api.post("/tokens", json=useless, status=422)["field"] == "scopes"
    for days in (None, 9):
        long = api.post("/tokens", json=wish | {"days": days, "scopes": None}, status=201)
        assert (long["scopes"], long["expires_at"]) == (own["scopes"], own["expires_at"])
    short = api.post("/tokens", json=wish | {"days": 1, "scopes": ["stats"]}, status=201)
    assert short["scopes"] == ["stats"]
    assert short["expires_at"] < own["expires_at"]


def test_a_portal_session_ends_with_the_token_that_made_its_link(app, records):
    now, guest = records.value("SELECT fencepost_now()"), app.test_client()
    factories.stop_time(records.conn, now)
    link = api_of(app, records.token("admin", life=LIFE)).post("/tenants/acme/portal-link")["url"]
    assert records.value("SELECT expires_at FROM webhook_tenant_sessions") == now + LIFE
    guest.get(link)
    assert guest.post(link, follow_redirects=True).status_code == 200
    factories.stop_time(records.conn, now + LIFE)
    assert guest.get("/portal/subscriptions").status_code == 401


@pytest.mark.parametrize(
    "scopes", [["tenants"], ["tenants", "deliveries", "replays", "subscriptions"]]
)
def test_a_portal_link_needs_its_own_scope_whoever_made_the_token(app, records, scopes):
    text = records.token("admin", scopes=scopes)
    api = api_of(app, text)
    assert "portal-links" in api.post("/tenants/acme/portal-link", status=403)["detail"]
    records.conn.execute("UPDATE webhook_api_tokens SET created_by = NULL")
    api.post("/tenants/acme/portal-link", status=403)
    bearer = {"Authorization": f"Bearer {text}"}
    assert api.client.post("/tenants/acme/portal-link", headers=bearer).status_code == 403
    assert not records.value("SELECT count(*) FROM webhook_tenant_sessions")


@pytest.mark.parametrize("tenant", [None, "acme"])
def test_revoking_a_token_lists_its_descendants_that_are_still_valid(
    app, records, admin, post, tenant
):
    api = api_of(app, records.token("admin", tenant=tenant))
    line = [api.post("/tokens", json={"name": "first", "role": "admin"}, status=201)]
    for name, more in (("second", {}), ("third", {"tenant": "acme"})):
        wish = {"name": name, "role": "admin", **more}
        line.append(api_of(app, line[-1]["token"]).post("/tokens", json=wish, status=201))
    first, second, third = (each["id"] for each in line)
    assert [one["id"] for one in api.post(f"/tokens/{second}/revoke")["children"]] == [third]
    page = post(admin, f"/settings/tokens/{first}/revoke").text
    named = page.partition('data-testid="children"')[2].partition("</div>")[0]
    assert (second in named, third in named) == (False, True)
    logged = "SELECT params FROM webhook_operator_actions WHERE target = %s ORDER BY id DESC"
    assert records.value(logged, first)["children"] == [third]
