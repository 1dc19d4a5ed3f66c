"""Managing users and tokens through the API."""

from typing import Any

import pytest

from support.dashboard import Api

NOBODY = "01a22de9-dad9-7ef9-8482-d27f8cea0835"


def test_user_is_added_and_changed_but_the_last_admin_is_not_disabled(api: Api) -> None:
    added = api.post("/users", json={"name": "Eve", "role": "viewer"}, status=201)
    path = f"/users/{added['id']}"
    link = added.pop("login_url").removeprefix("http://localhost")
    assert api.client.get(link).status_code == 200
    assert api.get(path) == {**added, "sessions": []}
    assert added in api.get("/users")["data"]
    assert api.post(f"{path}/set-role", json={"role": "admin"})["role"] == "admin"
    assert api.post(f"{path}/set-role", json={"role": "admin"})["role"] == "admin"
    assert "login_url" in api.post(f"{path}/reset-password")
    assert api.post(f"{path}/end-sessions")["id"] == added["id"]
    problem = api.post(f"{path}/disable", status=409)
    assert "last admin" in problem["detail"]
    assert api.post(f"{path}/enable")["disabled_at"] is None
    logged = api.get(f"/audit?target={added['id']}")["data"]
    assert (logged[0]["action"], logged[0]["address"]) == ("user.enable", "127.0.0.1")
    assert (logged[1]["action"], logged[1]["outcome"]) == ("user.disable", "refused")
    assert api.get("/audit", role="viewer")["data"][0]["address"] is None


def test_a_token_is_made_and_revoked(api: Api) -> None:
    wanted = {"name": "shop", "role": "operator", "scopes": ["events"], "days": 30}
    made = api.post("/tokens", json=wanted, status=201)
    headers = {"Authorization": f"Bearer {made.pop('token')}"}
    assert made["scopes"] == ["events"]
    api.publish("a", b"1", headers=headers)
    refused = api.get("/deliveries", headers=headers, status=403)
    assert refused["detail"] == "This token is limited to events."
    assert made["id"] in [each["id"] for each in api.get("/tokens")["data"]]
    assert api.post(f"/tokens/{made['id']}/revoke")["revoked_at"] is not None
    api.get("/events/x", headers=headers, status=401)


@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("/users", {"name": "", "role": "viewer"}, "name"),
        ("/users", {"name": "a", "role": "root"}, "role"),
        ("/users", {"name": "a"}, "role"),
        ("/users", {"name": "a", "role": "viewer", "password": "x"}, "password"),
        ("/tokens", {"name": "a", "role": "viewer", "scopes": [1]}, "scopes"),
        ("/tokens", {"name": "a", "role": "viewer", "scopes": []}, "scopes"),
        ("/tokens", {"name": "a", "role": "viewer", "days": 0}, "days"),
        ("/tokens", {"name": "a", "role": "viewer", "days": 4000}, "days"),
    ],
)
def test_invalid_user_or_token_field_is_a_422(
    api: Api, path: str, body: dict[str, Any], field: str
) -> None:
    assert api.post(path, json=body, status=422)["field"] == field


@pytest.mark.parametrize(
    "path", ["/users/{}/disable", "/users/{}/end-sessions", "/tokens/{}/revoke"]
)
@pytest.mark.parametrize("id_", [NOBODY, "x"])
def test_unknown_user_or_token_is_a_404(api: Api, path: str, id_: str) -> None:
    api.post(path.format(id_), status=404)
