"""Users: who may log in to the dashboard, and as what."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any
from uuid import UUID

from flask import url_for
from psycopg import Connection

from fencepost import shapes
from fencepost.accounts import hash_nothing
from fencepost.dashboard.acting import acting
from fencepost.dashboard.api.requests import accepts
from fencepost.dashboard.api.responses import Created, location
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires
from fencepost.dashboard.database import transaction
from fencepost.dashboard.names import read_id
from fencepost.deliveries.models import User
from fencepost.objects import new_token_json, token_json, user_json, user_with_sessions_json
from fencepost.store import logins, people


@blueprint.get("/users")
@requires("admin")
def list_users() -> shapes.Listing[shapes.User]:
    """List everybody by name, disabled ones too, all at once."""
    with transaction() as conn:
        found = people.list_users(conn)
    return {"data": [user_json(one) for one in found], "next": None, "prev": None}


@blueprint.post("/users")
@requires("admin")
@accepts(shapes.NewUser)
def add_user(body: dict[str, Any]) -> Created[shapes.UserWithLogin]:
    """Add a user, who comes in by ``login_url`` once and chooses a password."""
    nothing = hash_nothing()
    with acting("user.add", asked=body) as (conn, actor):
        added = people.add_user(
            conn, body["name"], password_hash=nothing, role=body["role"], actor=actor
        )
        link = people.make_link(conn, added.id, actor=actor)
    return _with_login(added, link), 201, location(f"/api/v1/users/{added.id}")


@blueprint.get("/users/<user_id>")
@requires("admin")
def read_user(user_id: str) -> shapes.UserWithSessions:
    """Give one user, and where they are logged in."""
    wanted = read_id(user_id, "user")
    with transaction() as conn:
        found = people.get_user(conn, wanted)
        opened = logins.list_sessions(conn, wanted)
    return user_with_sessions_json(found, opened)


@blueprint.post("/users/<user_id>/set-role")
@requires("admin")
@accepts(shapes.RoleChange)
def set_role(user_id: str, body: dict[str, Any]) -> shapes.User:
    """Give a user another role, and log them out everywhere."""
    change = partial(people.set_role, role=body["role"])
    return _change("user.set_role", user_id, change, asked=body)


@blueprint.post("/users/<user_id>/disable")
@requires("admin")
@accepts()
def disable_user(user_id: str, body: dict[str, Any]) -> shapes.User:
    """Shut a user out at once; their name and what they did stay."""
    return _change("user.disable", user_id, people.disable_user, asked=body)


@blueprint.post("/users/<user_id>/enable")
@requires("admin")
@accepts()
def enable_user(user_id: str, body: dict[str, Any]) -> shapes.User:
    """Let a disabled user in again."""
    return _change("user.enable", user_id, people.enable_user, asked=body)


@blueprint.post("/users/<user_id>/reset-password")
@requires("admin")
@accepts()
def reset_password(user_id: str, body: dict[str, Any]) -> shapes.UserWithLogin:
    """Take a user's password away, and log them out; ``login_url`` lets them choose another."""
    wanted, nothing = read_id(user_id, "user"), hash_nothing()
    with acting("user.reset_password", wanted, asked=body) as (conn, actor):
        found, link = people.reset_password(conn, wanted, nothing, actor=actor)
    return _with_login(found, link)


@blueprint.post("/users/<user_id>/end-sessions")
@requires("admin")
@accepts(shapes.SessionChoice)
def end_sessions(user_id: str, body: dict[str, Any]) -> shapes.User:
    """Log a user out of one browser, or of all."""

    def change(conn: Connection[Any], wanted: UUID, *, actor: str) -> User:
        found = people.get_user(conn, wanted)
        if "session_id" in body:
            chosen = read_id(body["session_id"], "session")
            logins.end_session(conn, wanted, chosen, actor=actor)
        else:
            logins.end_sessions(conn, wanted, actor=actor)
        return found

    return _change("user.end_sessions", user_id, change, asked=body)


def _change(
    action: str, user_id: str, change: Callable[..., User], *, asked: dict[str, Any]
) -> shapes.User:
    wanted = read_id(user_id, "user")
    with acting(action, wanted, asked=asked) as (conn, actor):
        found = change(conn, wanted, actor=actor)
    return user_json(found)


def _with_login(found: User, link: str) -> shapes.UserWithLogin:
    return {**user_json(found), "login_url": url_for("session.link", token=link, _external=True)}


# Tokens: which programs may use this API, and for what.


@blueprint.get("/tokens")
@requires("admin")
def list_tokens() -> shapes.Listing[shapes.Token]:
    """List all tokens, the newest first, revoked and expired ones too, all at once."""
    with transaction() as conn:
        found = people.list_tokens(conn)
    return {"data": [token_json(one) for one in found], "next": None, "prev": None}


@blueprint.post("/tokens")
@requires("admin")
@accepts(shapes.TokenWish)
def create_token(body: dict[str, Any]) -> Created[shapes.TokenWithText]:
    """Make a token; its text is in this answer alone."""
    days = body.get("days")
    with acting("token.create", asked=body) as (conn, actor):
        made, text = people.create_token(
            conn,
            body["name"],
            role=body["role"],
            scopes=body.get("scopes"),
            life=None if days is None else timedelta(days=days),
            actor=actor,
        )
    return new_token_json(made, text), 201, location("/api/v1/tokens")


@blueprint.post("/tokens/<token_id>/revoke")
@requires("admin")
@accepts()
def revoke_token(token_id: str, body: dict[str, Any]) -> shapes.Token:
    """End a token at once."""
    wanted = read_id(token_id, "token")
    with acting("token.revoke", wanted, asked=body) as (conn, actor):
        found = people.revoke_token(conn, wanted, actor=actor)
    return token_json(found)
