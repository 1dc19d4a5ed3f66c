"""Admins manage users and tokens, and users manage their own password and sessions."""

import re
from collections.abc import Callable
from typing import Any
from uuid import UUID

import pytest
from flask import Flask
from flask.testing import FlaskClient

from support.factories import stop_time
from support.records import PASSWORD, Records

pytestmark = pytest.mark.slow

Post = Callable[..., Any]
NEW = "another correct horse"


def the_link(answer: Any) -> str:
    """Read a login link from the page that shows it this once."""
    found = re.search(r'data-testid="link">http://localhost(/login/[^<]+)<', answer.text)
    assert found is not None, answer.text
    return found[1]


def user_id(records: Records, name: str) -> UUID:
    found: UUID = records.value("SELECT id FROM webhook_users WHERE name = %s", name)
    return found


def test_an_invited_person_chooses_a_password(app: Flask, admin: FlaskClient, post: Post) -> None:
    link = the_link(post(admin, "/settings/users", name="Eve", role="operator"))
    eve = app.test_client()
    assert post(eve, link).location == "/settings/password"
    assert 'id="current"' not in eve.get("/settings/password").text  # she has no password yet
    assert post(eve, "/settings/password", password="short").status_code == 422
    old = eve.get_cookie("fencepost_session")
    assert post(eve, "/settings/password", password=NEW).location == "/settings?saved=1"
    new = eve.get_cookie("fencepost_session")
    assert old is not None
    assert new is not None
    assert new.value != old.value
    assert eve.get("/overview").status_code == 200
    assert post(app.test_client(), "/login", name="eve", password=NEW).status_code == 303
    assert post(app.test_client(), link).status_code == 422


def test_password_change_needs_the_old_password_and_ends_other_sessions(
    app: Flask, as_role: Callable[[str], FlaskClient], post: Post, records: Records
) -> None:
    viewer, elsewhere = as_role("viewer"), app.test_client()
    post(elsewhere, "/login", name="viewer person", password=PASSWORD)
    for current in ("", "wrong"):
        answer = post(viewer, "/settings/password", current=current, password=NEW)
        assert answer.status_code == 422
        assert "The current password is wrong." in answer.text
    assert elsewhere.get("/overview").status_code == 200
    answer = post(viewer, "/settings/password", current=PASSWORD, password=NEW)
    assert answer.status_code == 303
    assert elsewhere.get("/overview").status_code == 302
    assert viewer.get("/overview").status_code == 200
    stop_time(records.conn, records.value("SELECT now()"))
    for _ in range(6):
        answer = post(viewer, "/settings/password", current="guess", password=PASSWORD)
    assert "Too many attempts" in answer.text


def test_users_list_and_end_their_own_sessions(
    app: Flask, as_role: Callable[[str], FlaskClient], post: Post, records: Records
) -> None:
    here = as_role("viewer")
    others = [app.test_client() for _ in range(3)]
    for client in others:
        post(client, "/login", name="viewer person", password=PASSWORD)
    page = here.get("/settings").text
    assert page.count(">current<") == 1
    assert page.count("127.0.0.1") >= 3
    ids = re.findall(r'name="session_id" value="([^"]+)"', page)
    assert len(ids) == 3
    assert post(here, "/settings/end-sessions", session_id=ids[0]).status_code == 303
    open_ones = [client.get("/overview").status_code for client in others]
    assert sorted(open_ones) == [200, 200, 302]
    stranger = as_role("operator")
    for session_id in (ids[1], "x"):
        assert post(stranger, "/settings/end-sessions", session_id=session_id).status_code == 404
    assert post(here, "/settings/end-sessions").status_code == 303
    assert [client.get("/overview").status_code for client in others] == [302] * 3
    assert here.get("/overview").status_code == 200
    assert records.value("SELECT count(*) FROM webhook_sessions") == 2


def test_admin_sets_role_disables_enables_and_resets_a_user_with_audit(
    admin: FlaskClient, as_role: Callable[[str], FlaskClient], post: Post, records: Records
) -> None:
    operator = as_role("operator")
    path = f"/settings/users/{user_id(records, 'operator person')}"
    assert "operator person" in admin.get("/settings/users").text
    assert "operator person" in admin.get(path).text
    assert post(admin, f"{path}/set-role", role="viewer").location == path
    assert operator.get("/overview").status_code == 302  # a role change ends the session
    assert post(admin, f"{path}/set-role", role="root").status_code == 422
    assert post(admin, f"{path}/disable").status_code == 303
    assert "Enable" in admin.get(path).text
    assert post(admin, f"{path}/reset-password").status_code == 409
    assert post(admin, f"{path}/enable").status_code == 303
    assert the_link(post(admin, f"{path}/reset-password"))
    assert post(admin, f"{path}/end-sessions").status_code == 303
    acts = records.conn.execute(
        "SELECT action, outcome FROM webhook_operator_actions WHERE actor = 'user admin person'"
        " AND target = %s ORDER BY id",
        (path.rpartition("/")[2],),
    ).fetchall()
    assert acts == [
        ("user.set_role", "done"), ("user.disable", "done"), ("user.reset_password", "refused"),
        ("user.enable", "done"), ("user.reset_password", "done"), ("user.make_link", "done"),
        ("user.end_sessions", "done"),
    ]  # fmt: skip


def test_last_admin_cannot_be_demoted_or_disabled(
    admin: FlaskClient, post: Post, records: Records
) -> None:
    path = f"/settings/users/{user_id(records, 'admin person')}"
    for name, fields in (("set-role", {"role": "viewer"}), ("disable", {})):
        answer = post(admin, f"{path}/{name}", **fields)
        assert answer.status_code == 409
        assert "last admin" in answer.text
    assert admin.get("/settings/users").status_code == 200


@pytest.mark.parametrize("fields", [{"name": ""}, {"name": "a\x00b"}, {"name": "admin person"}])
def test_invalid_or_duplicate_user_name_is_rejected(
    admin: FlaskClient, post: Post, fields: dict[str, str]
) -> None:
    answer = post(admin, "/settings/users", role="viewer", **fields)
    assert answer.status_code in {409, 422}


def test_an_admin_makes_and_revokes_tokens(
    app: Flask, admin: FlaskClient, post: Post, records: Records
) -> None:
    wanted = {"name": "shop", "role": "operator", "scopes": ["events", "stats"], "days": "30"}
    page = post(admin, "/settings/tokens", **wanted)
    assert page.status_code == 201
    text = re.search(r'data-testid="token">([^<]+)<', page.text)
    assert text is not None
    headers = {"Authorization": f"Bearer {text[1]}"}
    client = app.test_client()
    assert client.post("/api/v1/events/a", data="{}", headers=headers).status_code == 202
    assert client.get("/api/v1/deliveries", headers=headers).status_code == 403
    listed = admin.get("/settings/tokens").text
    assert text[1] not in listed
    assert "events, stats" in listed
    token_id = records.value("SELECT id FROM webhook_api_tokens")
    assert post(admin, f"/settings/tokens/{token_id}/revoke").status_code == 303
    assert client.get("/api/v1/stats", headers=headers).status_code == 401
    assert post(admin, f"/settings/tokens/{token_id}/revoke").status_code == 404


@pytest.mark.parametrize(
    "fields", [{"name": ""}, {"role": "root"}, {"scopes": "all"}, {"days": "-1"}, {"days": "0"}]
)
def test_invalid_token_form_gets_422_and_creates_no_token(
    admin: FlaskClient, post: Post, records: Records, fields: dict[str, str]
) -> None:
    answer = post(admin, "/settings/tokens", **{"name": "ci", "role": "viewer", **fields})
    assert answer.status_code == 422
    assert 'class="fault"' in answer.text
    assert records.value("SELECT count(*) FROM webhook_api_tokens") == 0


def test_ending_the_sessions_of_an_unknown_user_is_not_found(admin, post):
    assert post(admin, f"/settings/users/{UUID(int=1)}/end-sessions").status_code == 404
