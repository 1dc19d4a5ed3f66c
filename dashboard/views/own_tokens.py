"""``/portal/tokens``: the API tokens that a customer makes for itself."""

from collections.abc import Mapping
from typing import Final

from flask import Blueprint, Response, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.access.identities import CUSTOMER_ROLE
from fencepost.dashboard.auth import portal_only, requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.htmx import redirect_after_post, render_page_or_fragment
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.errors import InvalidInputError

blueprint = Blueprint("own_tokens", __name__, url_prefix="/tokens")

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
    lifetime = int(days) if days.isdecimal() else None
    try:
        token, secret = ops.tokens.create_token(ctx, name, role=CUSTOMER_ROLE, days=lifetime)
    except InvalidInputError as error:
        return _render_token_list({"name": str(error)})
    return render_page_or_fragment("settings/token.html", made=token, text=secret, status=201)


@blueprint.post("/<token_id>/revoke")
@requires_role("admin")
@portal_only
def revoke(token_id: str) -> BaseResponse:
    """Revoke one of the customer's tokens immediately."""
    ops.tokens.revoke_token(ctx, parse_path_id(token_id, "token"))
    return redirect_after_post(url_for(".index"))


def _render_token_list(faults: Mapping[str, str] | None = None) -> Response:
    return render_page_or_fragment(
        "settings/own_tokens.html",
        status=422 if faults else 200,
        tokens=ops.tokens.list_customer_tokens(ctx),
        lives=_EXPIRY_LABELS_BY_DAYS,
        given=request.form,
        faults=faults or {},
    )
