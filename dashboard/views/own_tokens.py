"""``/portal/tokens``: the API tokens that a customer makes for itself."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Final

from flask import Blueprint, Response, g, request, url_for
from psycopg import Connection
from werkzeug.wrappers import Response as BaseResponse

from fencepost.access.accounts import CUSTOMER_ROLE
from fencepost.dashboard.auth import portal_only, requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.ui.htmx import redirect_after_post, render_page_or_fragment
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.errors import InvalidInputError, NotFoundError
from fencepost.models import ApiToken
from fencepost.store.access import accounts
from fencepost.store.access.duplicate_tokens import refuse_duplicate_token

blueprint = Blueprint("own_tokens", __name__, url_prefix="/tokens")

MAX_TOKENS_PER_TENANT: Final = 20
_EXPIRY_LABELS_BY_DAYS: Final = {
    "30": "in 30 days",
    "90": "in 90 days",
    "365": "in a year",
    "never": "never",
}


@blueprint.get("")
@requires_role("admin")
@portal_only
def index() -> Response:
    """List the customer's valid tokens."""
    return _render_token_list()


@blueprint.post("")
@requires_role("admin")
@portal_only
def create() -> Response:
    """Create a token and show it once."""
    name = request.form.get("name", "")
    days = request.form.get("days", "90")
    if days not in _EXPIRY_LABELS_BY_DAYS:
        return _render_token_list({"days": "Choose when it expires."})
    lifetime = timedelta(days=int(days)) if days.isdecimal() else None
    try:
        with ctx.audited_transaction("token.create") as (conn, actor):
            _check_tenant_token_count(conn)
            token, secret = accounts.create_token(
                conn, name, role=CUSTOMER_ROLE, life=lifetime, tenant=g.actor.tenant, actor=actor
            )
            refuse_duplicate_token(conn, token)
    except InvalidInputError as error:
        return _render_token_list({"name": str(error)})
    return render_page_or_fragment("settings/token.html", made=token, text=secret, status=201)


@blueprint.post("/<token_id>/revoke")
@requires_role("admin")
@portal_only
def revoke(token_id: str) -> BaseResponse:
    """Revoke one of the customer's tokens immediately."""
    id_ = parse_path_id(token_id, "token")
    with ctx.audited_transaction("token.revoke", id_) as (conn, actor):
        if all(token.id != id_ for token in _active_customer_tokens(conn)):
            raise NotFoundError(f"There is no token {id_} to revoke.")
        accounts.revoke_token(conn, id_, actor=actor)
    return redirect_after_post(url_for(".index"))


def _check_tenant_token_count(conn: Connection[Any]) -> None:
    if len(_active_customer_tokens(conn)) >= MAX_TOKENS_PER_TENANT:
        raise InvalidInputError(
            "name", f"You can have {MAX_TOKENS_PER_TENANT} tokens. Revoke one first."
        )


def _active_customer_tokens(conn: Connection[Any]) -> list[ApiToken]:
    """Return the tenant's valid customer tokens. Its tokens with other roles stay hidden."""
    return [
        token
        for token in accounts.list_tokens(conn, tenant=g.actor.tenant)
        if token.role == CUSTOMER_ROLE and not token.revoked_at
        if token.expires_at is None or token.expires_at > g.now
    ]


def _render_token_list(faults: Mapping[str, str] | None = None) -> Response:
    return render_page_or_fragment(
        "settings/own_tokens.html",
        status=422 if faults else 200,
        tokens=_active_customer_tokens(current_request_connection()),
        lives=_EXPIRY_LABELS_BY_DAYS,
        given=request.form,
        faults=faults or {},
    )
