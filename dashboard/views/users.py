"""``/settings/users``: users and their roles."""

from collections.abc import Mapping

from flask import Blueprint, Response, g, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.access.identities import USER_ROLES
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.ui.htmx import redirect_after_post, render_page_or_fragment
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.errors import InvalidInputError
from fencepost.models import User
from fencepost.store.access import identities, logins

blueprint = Blueprint("people", __name__, url_prefix="/settings/users")


@blueprint.get("")
@requires_role("admin")
def index() -> Response:
    """List all users."""
    return _render_user_list()


@blueprint.post("")
@requires_role("admin")
def add() -> Response:
    """Add a user and show their one-time login link."""
    name = request.form.get("name", "")
    role = request.form.get("role", "")
    try:
        user, link = ops.users.invite_user(ctx, name, role)
    except InvalidInputError as error:
        return _render_user_list(faults={error.field: str(error)}, status=422)
    return _render_login_link(user, link, is_new=True)


@blueprint.get("/<user_id>")
@requires_role("admin")
def show(user_id: str) -> Response:
    """Show a user and their sessions."""
    id_ = parse_path_id(user_id, "user")
    return render_page_or_fragment(
        "settings/user.html",
        user=identities.get_user_by_id(current_request_connection(), id_),
        sessions=logins.list_sessions(current_request_connection(), id_),
        roles=USER_ROLES,
    )


@blueprint.post("/<user_id>/reset-password")
@requires_role("admin")
def reset_password(user_id: str) -> Response:
    """Invalidate a user's password and show a one-time login link."""
    user, link = ops.users.reset_password(ctx, parse_path_id(user_id, "user"))
    return _render_login_link(user, link, is_new=False)


@blueprint.post("/<user_id>/<any('set-role', disable, enable, 'end-sessions'):name>")
@requires_role("admin")
def change_role_or_status(user_id: str, name: str) -> BaseResponse:
    """Change a user's role or status, or end their sessions."""
    id_ = parse_path_id(user_id, "user")
    if name == "set-role":
        ops.users.set_role(ctx, id_, request.form.get("role", ""))
    elif name == "disable":
        ops.users.disable_user(ctx, id_)
    elif name == "enable":
        ops.users.enable_user(ctx, id_)
    elif session_id := request.form.get("session_id"):
        ops.users.end_sessions(ctx, id_, parse_path_id(session_id, "session"))
    else:
        ops.users.end_sessions(ctx, id_)
    if id_ == g.actor.id:
        # An admin who changed their own account may have lost access to this page.
        return redirect_after_post(url_for("overview.home"))
    return redirect_after_post(url_for(".show", user_id=id_))


def _render_user_list(*, faults: Mapping[str, str] | None = None, status: int = 200) -> Response:
    return render_page_or_fragment(
        "settings/users.html",
        status=status,
        users=identities.list_users(current_request_connection()),
        roles=USER_ROLES,
        given=request.form,
        faults=faults or {},
    )


def _render_login_link(user: User, link: str, *, is_new: bool) -> Response:
    url = url_for("session.login_link_page", token=link, _external=True)
    return render_page_or_fragment("settings/link.html", user=user, url=url, is_new=is_new)
