"""Each portal session has its own URL prefix, so that tabs with different logins stay apart."""

import re

import pytest

from support.access import routes
from support.dashboard import form_token, portal_link

COOKIE = "fencepost_portal_session"
BROWSER = {"Accept": "text/html"}
FORM = {"url": "https://hooks.example.test/in", "event_types": "*"}


def log_in(client, records, tenant="acme", **terms):
    """Return the root of the new login's pages, and its forms' token."""
    link = portal_link(records, tenant, **terms)
    client.get(link)
    root = client.post(link).location.removesuffix("/subscriptions")
    return root, form_token(client.get(f"{root}/subscriptions").text)


@pytest.mark.slow
def test_portal_session_url_never_uses_a_later_sessions_rights(app, records):
    client = app.test_client()
    reader, token = log_in(client, records, read_only=True)
    ended, ended_token = log_in(client, records)
    latest, latest_token = log_in(client, records)
    client.post(f"{ended}/logout", data={"csrf_token": ended_token})
    assert client.get_cookie(COOKIE, path=ended) is None
    for route in routes(app):
        if route.in_portal and route.needs != "public":
            path, form = re.sub(r"<\w+>", "1", route.path), {"csrf_token": latest_token}
            assert client.open(ended + path, method=route.method, data=form).status_code == 401
            if route.needs != "viewer":
                answer = client.open(reader + path, method=route.method, data={"csrf_token": token})
                assert "read-only" in answer.text, route
    assert client.get(f"{latest}/subscriptions/new").status_code == 200


def test_post_without_a_session_prefix_needs_the_latest_sessions_csrf_token(app, records):
    client = app.test_client()
    tokens = [log_in(client, records, tenant)[1] for tenant in ("acme", "globex")]
    for token, status in zip(("", "é", *tokens), (403, 403, 403, 201), strict=True):
        answer = client.post("/portal/subscriptions", data=FORM | {"csrf_token": token})
        assert answer.status_code == status
    assert records.value("SELECT array_agg(tenant) FROM webhook_subscriptions") == ["globex"]


def test_url_without_a_session_prefix_redirects_to_the_latest_session(app, records):
    client = app.test_client()
    root, _ = log_in(client, records)
    answer = client.get("/portal/events?q=a%26b", headers=BROWSER)
    assert answer.location == f"{root}/events?q=a%26b"
    log_in(client, records, "globex")
    assert "Logged in as acme" in client.get(answer.location).text


def test_next_parameter_redirects_under_the_new_sessions_prefix(app, records):
    client = app.test_client()
    old, _ = log_in(client, records)
    for wanted, page in (
        ("/portal/replays", "/replays"),
        (f"{old}/replays", "/replays"),
        ("/settings", "/subscriptions"),
    ):
        link = portal_link(records, "globex")
        url = client.post(f"{link}?next={wanted}").location
        assert re.fullmatch(rf"/portal/s/\w+{page}", url)
        assert "Logged in as globex" in client.get(url).text


def test_restored_tabs_of_one_session_accept_each_others_csrf_token(app, records):
    cookie, one, other = records.user(), app.test_client(), app.test_client()
    for client in (one, other):
        client.set_cookie("fencepost_session", cookie)
    token, _ = (form_token(client.get("/replays").text) for client in (one, other))
    headers = {"HX-Request": "true", "X-CSRF-Token": token}
    assert other.get("/_f/nav", headers=headers).status_code == 200
