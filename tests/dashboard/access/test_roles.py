"""Every route declares and enforces a required role, and denied changes are audited."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest
from flask import Flask
from flask.testing import FlaskClient

import fencepost.store
from fencepost.dashboard.access.action_names import audit_action_name
from fencepost.dashboard.auth import NO_LOGIN_REQUIRED, Role, requires_role
from support.access import Route, as_markdown, routes
from support.records import Records

ID = str(UUID(int=7))
API = "/api/"
PUBLIC_ROUTES = {
    "/", "/favicon.ico", "/healthz", "/login", "/login/<token>", "/logout", "/readyz", "/statusz",
    "/robots.txt", "/static/<name>", "/api/v1/subscriptions/<subscription_id>/public-keys",
    "/login/sso", "/login/sso/callback", "/embed.js", "/openapi.json",
}  # fmt: skip
PLACES = {"name": "replay", "number": "1", "event_type": "a.b"}
Asker = Callable[[Route], int]


def address(route: Route) -> str:
    """Fill a path's placeholders with ids that do not exist."""
    return re.sub(r"<(\w+)>", lambda found: PLACES.get(found[1], ID), route.path)


def test_every_route_declares_its_required_role(app: Flask) -> None:
    found = routes(app)
    assert [route for route in found if route.needs is None] == []
    assert {route.path for route in found if route.needs == NO_LOGIN_REQUIRED} == PUBLIC_ROUTES
    changes = [each for each in found if each.path.startswith(API) and each.method != "GET"]
    assert {each.needs for each in changes} == {"operator", "admin"}


def test_route_without_a_required_role_returns_403(app: Flask, admin: FlaskClient) -> None:
    # Flask rejects new routes after the first request, so the client must not have sent one yet.
    app.add_url_rule("/forgotten", view_func=lambda: "secret")
    answer = admin.get("/forgotten")
    assert answer.status_code == 403
    assert "secret" not in answer.text


@pytest.mark.slow
@pytest.mark.bad_input(28, 62, 84)
def test_every_route_enforces_its_required_role(
    app: Flask, records: Records, as_role: Callable[[str], FlaskClient], token: Callable[..., str]
) -> None:
    """Request every route with every role; ``-s`` prints the resulting table."""

    def ask(role: Role | None) -> Asker:
        browser = app.test_client() if role is None else as_role(role)
        form = {"csrf_token": token(browser)}
        bearer = {} if role is None else {"Authorization": f"Bearer {records.token(role)}"}

        def status(route: Route) -> int:
            is_api = route.path.startswith(API)
            given: dict[str, Any] = {"headers": bearer} if is_api else {"data": form}
            client = app.test_client() if is_api else browser
            if route.method == "GET":
                given.pop("data", None)
            answer = client.open(address(route), method=route.method, **given)
            answer.close()
            assert answer.status_code != 500, route
            if answer.status_code == 302 and answer.location.startswith("/login"):
                return 401
            return answer.status_code

        return status

    askers = {role: ask(role) for role in (None, *Role)}
    # Sessions from a login link skip the check of the current password when changing it.
    records.conn.execute("UPDATE webhook_sessions SET by_link = true")
    lines = ["| | anonymous | viewer | operator | admin |", "|---|---|---|---|---|"]
    for route in routes(app):
        if route.path == "/logout":  # requesting it would end the sessions
            lines.append(f"| `{route.method} {route.path}` | ✓ | ✓ | ✓ | ✓ |")
            continue
        found = {role: status(route) for role, status in askers.items()}
        if route.only_in_portal:
            assert set(found.values()) == {404}, route
            continue
        marks = ("" if each in {401, 403} else "✓" for each in found.values())
        lines.append(f"| `{route.method} {route.path}` | {' | '.join(marks)} |")
        assert found[None] != 403, route
        assert 401 not in [found[role] for role in Role], route
    print("\n".join(lines))
    assert "\n".join(lines) == as_markdown(app)
    changes = [each for each in routes(app) if each.method != "GET" and not each.only_in_portal]
    refused = {role: sum(not each.is_open_to(role) for each in changes) for role in Role}
    denied = records.conn.execute(
        "SELECT split_part(actor, ' ', 2), count(*) FROM webhook_operator_actions"
        " WHERE outcome = 'denied' AND action <> 'user.login' GROUP BY 1"
    ).fetchall()
    assert sum(count for _, count in denied) == sum(refused.values())


def test_denied_requests_use_the_audit_action_names_of_the_operations(app: Flask) -> None:
    package = Path(str(fencepost.store.__file__)).parents[1]
    files = [*package.glob("store/**/*.py"), *package.glob("operations/*.py")]
    written = " ".join(path.read_text() for path in files)
    known = set(re.findall(r'"([a-z_]+\.[a-z_]+)"', written))
    known |= {f"subscription.{name}_secret" for name in ("rotate", "revoke")} | {"event.publish"}
    known |= {"listen.poll", "practice.status"}  # which change nothing in the database
    bulk = ("draft", "start", "pause", "resume", "cancel")  # these names are built at run time
    known |= {f"{kind}.{name}" for kind in ("replay", "discard") for name in bulk}
    known |= {f"subscription.{name}" for name in ("add", "update", "pause", "resume", "remove")}
    known |= {f"tenant.{name}" for name in ("create", "update", "pause", "resume", "remove")}
    known |= {"source.retry", "source.discard"}
    changes = [
        route
        for route in routes(app)
        if route.method != "GET" and route.needs not in {NO_LOGIN_REQUIRED, None}
    ]
    named = {
        audit_action_name(route.method, route.path, {})
        for route in changes
        if route.needs != "viewer"
    }
    assert named <= known


@pytest.mark.bad_input(84)
def test_denied_change_is_audited_with_its_reason_and_client_address(
    viewer: FlaskClient, records: Records
) -> None:
    sub = records.subscription()
    path = f"/subscriptions/{sub.id}/pause"
    headers = {"X-Forwarded-For": "192.0.2.1"}  # from a client, not from a proxy of ours
    answer = viewer.post(path, headers=headers)
    assert answer.status_code == 403
    found = records.conn.execute(
        "SELECT actor, action, target, params, affected, address, length(request_id)"
        "  FROM webhook_operator_actions WHERE outcome = 'denied'"
    ).fetchall()
    why = {"denied": "This needs the role operator; yours is viewer."}
    assert found == [
        ("user viewer person", "subscription.pause", str(sub.id), why, 0, "127.0.0.1", 32)
    ]


def test_a_viewer_sees_no_buttons(viewer: FlaskClient, records: Records) -> None:
    sub = records.subscription()
    (dead,) = records.dead(sub.id, 1)
    for path in (f"/deliveries/{dead}", "/dlq", "/subscriptions", f"/subscriptions/{sub.id}"):
        page = viewer.get(path).text
        main = page[page.index("<main") : page.index("</main")]
        assert "Replay" not in main.replace(">Replays</a>", "")
        assert "/pause" not in main
        assert 'href="/subscriptions/new"' not in main
        assert '<form method="post"' not in main
    assert "/settings/users" not in viewer.get("/settings").text


def test_a_token_reads_metrics_and_pages_but_posts_no_form(app: Flask, records: Records) -> None:
    client, headers = app.test_client(), {"Authorization": f"Bearer {records.token('admin')}"}
    assert client.get("/metrics", headers=headers).status_code == 200
    assert client.get("/overview", headers=headers).status_code == 200
    assert client.get("/settings", headers=headers).status_code == 200
    answer = client.post(f"/subscriptions/{uuid4()}/remove", headers=headers)
    assert answer.status_code == 403


@pytest.mark.bad_input(28)
def test_scoped_token_gets_403_outside_its_scopes(app: Flask, records: Records) -> None:
    client = app.test_client()

    def status(method: str, path: str, *scopes: str) -> int:
        headers = {"Authorization": f"Bearer {records.token('operator', scopes=scopes)}"}
        return client.open(path, method=method, headers=headers, data="{}").status_code

    assert status("GET", "/metrics", "metrics") == 200
    assert status("GET", "/api/v1/deliveries", "metrics") == 403
    assert status("GET", "/overview", "metrics") == 403
    assert status("POST", "/api/v1/events/a", "events") == 202
    assert status("GET", "/metrics", "events") == 403
    assert status("POST", f"/api/v1/deliveries/{ID}/replay", "events", "stats") == 403
    assert status("POST", f"/api/v1/deliveries/{ID}/replay", "events", "deliveries") == 415
    params = records.value(
        "SELECT params FROM webhook_operator_actions WHERE outcome = 'denied'"
        " AND action = 'delivery.replay'"
    )
    assert params == {"denied": "This token is limited to events, stats."}


@pytest.mark.parametrize("header", ["Bearer fp_1_2", "Basic abc", "Bearer", ""])
def test_invalid_token_gets_401_despite_a_valid_session_cookie(
    header: str, viewer: FlaskClient
) -> None:
    """The Authorization header takes precedence over the cookie."""
    answer = viewer.get("/metrics", headers={"Authorization": header})
    assert answer.status_code == 401
    assert answer.headers["WWW-Authenticate"] == "Bearer"


def test_requires_role_rejects_an_unknown_role() -> None:
    with pytest.raises(ValueError, match="root"):
        requires_role("root")
