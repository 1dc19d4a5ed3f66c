"""``/settings/tokens``: API tokens."""

from collections.abc import Mapping, Sequence
from typing import Final

from flask import Blueprint, Response, g, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.access.identities import TOKEN_ROLES, TOKEN_SCOPES
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.ui.errors import http_status_for_error
from fencepost.dashboard.ui.htmx import redirect_after_post, render_page_or_fragment
from fencepost.dashboard.ui.names import load_tenant_names, parse_path_id
from fencepost.dashboard.ui.refusals import REFUSALS, faults_of
from fencepost.dashboard.ui.tenant_field import find_typed_tenants, read_tenant_field
from fencepost.errors import InvalidInputError
from fencepost.models import ApiToken
from fencepost.store.access import identities

blueprint = Blueprint("tokens", __name__, url_prefix="/settings/tokens")

_MAX_TENANT_TOKENS_LISTED: Final = 200


@blueprint.get("")
@requires_role("admin")
def index() -> Response:
    """List all tokens."""
    return _render_token_list()


@blueprint.post("")
@requires_role("admin")
def create() -> Response:
    """Create a token and show it once."""
    form = request.form
    try:
        token, secret = ops.tokens.create_token(
            ctx,
            form.get("name", ""),
            role=form.get("role", ""),
            scopes=form.getlist("scopes") or None,
            days=_parse_token_lifetime(form.get("days", "")),
            tenant=read_tenant_field(),
            parent=g.actor.token,
        )
    except REFUSALS as error:
        return _render_token_list(faults=faults_of(error), status=http_status_for_error(error))
    return render_page_or_fragment("settings/token.html", made=token, text=secret, status=201)


@blueprint.post("/<token_id>/revoke")
@requires_role("admin")
def revoke(token_id: str) -> BaseResponse:
    """Revoke a token immediately, and list the tokens that were created with it."""
    _, children = ops.tokens.revoke_token(ctx, parse_path_id(token_id, "token"))
    if children:
        return _render_token_list(children=children)
    return redirect_after_post(url_for(".index"))


def _parse_token_lifetime(days: str) -> int | None:
    if not days:
        return None
    if not (days.isascii() and days.isdecimal() and len(days) <= 4):  # noqa: PLR2004 - 3650 at most
        raise InvalidInputError("life", "Enter a whole number of days, or leave it empty.")
    return int(days)


def _render_token_list(
    *, faults: Mapping[str, str] | None = None, status: int = 200, children: Sequence[ApiToken] = ()
) -> Response:
    tenant = g.actor.tenant
    if not tenant and (text := request.args.get("tenant")):
        tenant = next(iter(find_typed_tenants(text)), text)
    maximum = None if tenant else _MAX_TENANT_TOKENS_LISTED
    tokens = identities.list_tokens(current_request_connection(), tenant=tenant, max_bound=maximum)
    load_tenant_names(token.tenant for token in tokens)
    return render_page_or_fragment(
        "settings/tokens.html",
        status=status,
        tokens=tokens,
        max_bound=maximum,
        children=children,
        roles=TOKEN_ROLES,
        scopes=TOKEN_SCOPES,
        given=request.form,
        faults=faults or {},
    )
