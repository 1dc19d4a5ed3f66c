"""Tokens: which programs may use this API, and for what."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from dashboard.api.acting import acting
from dashboard.api.answers import Created, location
from dashboard.api.fields import accepts
from dashboard.api.routes import blueprint
from dashboard.database import transaction
from dashboard.ids import read_id
from dashboard.roles import requires
from fencepost import shapes
from fencepost.objects import new_token_json, token_json
from fencepost.store import tokens


@blueprint.get("/tokens")
@requires("admin")
def list_tokens() -> shapes.Listing[shapes.Token]:
    """List all tokens, the newest first, revoked and expired ones too, all at once."""
    with transaction() as conn:
        found = tokens.list_tokens(conn)
    return {"data": [token_json(one) for one in found], "next": None, "prev": None}


@blueprint.post("/tokens")
@requires("admin")
@accepts(shapes.TokenWish)
def create_token(body: dict[str, Any]) -> Created[shapes.TokenWithText]:
    """Make a token; its text is in this answer alone."""
    days = body.get("days")
    with acting("token.create", asked=body) as (conn, actor):
        made, text = tokens.create_token(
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
        found = tokens.revoke_token(conn, wanted, actor=actor)
    return token_json(found)
