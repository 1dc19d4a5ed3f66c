"""Dashboard users and API tokens."""

from typing import Any

from flask import g, request

from fencepost import operations as ops
from fencepost import shapes
from fencepost.dashboard.api.requests import accepts_json_body, accepts_query_parameters
from fencepost.dashboard.api.responses import CreatedResponse, location_header
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import request_transaction
from fencepost.dashboard.ui.login_links import password_link_url
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.errors import InvalidInputError
from fencepost.models import User
from fencepost.shapes.convert import (
    api_token_json,
    new_token_json,
    user_json,
    user_with_sessions_json,
)
from fencepost.store.access import identities, logins


@blueprint.get("/users")
@requires_role("admin")
def list_users() -> shapes.Listing[shapes.User]:
    """List users by name, including disabled ones. Not paginated."""
    with request_transaction() as conn:
        users = identities.list_users(conn)
    return {"data": [user_json(user) for user in users], "next": None, "prev": None}


@blueprint.post("/users")
@requires_role("admin")
@accepts_json_body(shapes.NewUser)
def add_user(body: dict[str, Any]) -> CreatedResponse[shapes.UserWithLogin]:
    """Add a user. They set their password through the one-time ``login_url``."""
    user, link = ops.users.invite_user(ctx, body["name"], body["role"])
    return _user_with_login_url(user, link), 201, location_header(f"/api/v1/users/{user.id}")


@blueprint.get("/users/<user_id>")
@requires_role("admin")
def read_user(user_id: str) -> shapes.UserWithSessions:
    """Get a user and their open sessions."""
    id_ = parse_path_id(user_id, "user")
    with request_transaction() as conn:
        user = identities.get_user_by_id(conn, id_)
        sessions = logins.list_sessions(conn, id_)
    return user_with_sessions_json(user, sessions)


@blueprint.post("/users/<user_id>/set-role")
@requires_role("admin")
@accepts_json_body(shapes.RoleChange)
def set_role(user_id: str, body: dict[str, Any]) -> shapes.User:
    """Change a user's role and end their sessions."""
    return user_json(ops.users.set_role(ctx, parse_path_id(user_id, "user"), body["role"]))


@blueprint.post("/users/<user_id>/disable")
@requires_role("admin")
@accepts_json_body()
def disable_user(user_id: str, body: dict[str, Any]) -> shapes.User:
    """Disable a user immediately. Their name and audit history are kept."""
    del body
    return user_json(ops.users.disable_user(ctx, parse_path_id(user_id, "user")))


@blueprint.post("/users/<user_id>/enable")
@requires_role("admin")
@accepts_json_body()
def enable_user(user_id: str, body: dict[str, Any]) -> shapes.User:
    """Enable a disabled user."""
    del body
    return user_json(ops.users.enable_user(ctx, parse_path_id(user_id, "user")))


@blueprint.post("/users/<user_id>/reset-password")
@requires_role("admin")
@accepts_json_body()
def reset_password(user_id: str, body: dict[str, Any]) -> shapes.UserWithLogin:
    """Clear a user's password and end their sessions. They set a new one at ``login_url``."""
    del body
    user, link = ops.users.reset_password(ctx, parse_path_id(user_id, "user"))
    return _user_with_login_url(user, link)


@blueprint.post("/users/<user_id>/end-sessions")
@requires_role("admin")
@accepts_json_body(shapes.SessionChoice)
def end_sessions(user_id: str, body: dict[str, Any]) -> shapes.User:
    """End one or all of a user's sessions."""
    id_ = parse_path_id(user_id, "user")
    session_id = parse_path_id(body["session_id"], "session") if "session_id" in body else None
    user, _ = ops.users.end_sessions(ctx, id_, session_id)
    return user_json(user)


def _user_with_login_url(user: User, link: str) -> shapes.UserWithLogin:
    return {
        **user_json(user),
        "login_url": password_link_url(link),
    }


@blueprint.get("/tokens")
@requires_role("admin")
@accepts_query_parameters(shapes.TokenQuery)
def list_tokens() -> shapes.Listing[shapes.Token]:
    """List tokens, newest first, including revoked and expired ones. Not paginated."""
    with request_transaction() as conn:
        tokens = identities.list_tokens(conn, tenant=request.args.get("tenant"))
    return {"data": [api_token_json(token) for token in tokens], "next": None, "prev": None}


@blueprint.post("/tokens")
@requires_role("admin")
@accepts_json_body(shapes.TokenRequest)
def create_token(body: dict[str, Any]) -> CreatedResponse[shapes.TokenWithText]:
    """Create a token. Its secret text is returned only once.

    It has at most the scopes of the token that creates it, and expires with that at the latest.
    """
    try:
        # A client that retries has Idempotency-Key to prevent a duplicate.
        token, text = ops.tokens.create_token(
            ctx, **body, parent=g.actor.token, allow_duplicate=True
        )
    except InvalidInputError as error:
        if error.field != "life":
            raise
        raise InvalidInputError("days", str(error)) from None
    return new_token_json(token, text), 201, location_header("/api/v1/tokens")


@blueprint.post("/tokens/<token_id>/revoke")
@requires_role("admin")
@accepts_json_body()
def revoke_token(token_id: str, body: dict[str, Any]) -> shapes.RevokedToken:
    """Revoke a token immediately. The tokens that it has made stay valid, and are listed."""
    del body
    token, children = ops.tokens.revoke_token(ctx, parse_path_id(token_id, "token"))
    return {**api_token_json(token), "children": [api_token_json(child) for child in children]}
