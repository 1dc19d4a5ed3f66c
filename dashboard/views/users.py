"""``/settings/users``: users and their roles."""

from collections.abc import Mapping
from uuid import UUID

from flask import Blueprint, Response, g, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.access.identities import USER_ROLES
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.ui.errors import http_status_for_error
from fencepost.dashboard.ui.htmx import redirect_after_post, render_page_or_fragment
from fencepost.dashboard.ui.login_links import password_link_url
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.dashboard.ui.refusals import REFUSALS, faults_of
from fencepost.dashboard.ui.stale_forms import original_value_hashes, refuse_stale_form
from fencepost.errors import FencepostError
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
    except REFUSALS as error:
        faults = faults_of(error, otherwise="name")
        return _render_user_list(faults=faults, status=http_status_for_error(error))
    return _render_login_link(user, link, is_new=True)


@blueprint.get("/<user_id>")
@requires_role("admin")
def show(user_id: str) -> Response:
    """Show a user and their sessions."""
    return _render_user(parse_path_id(user_id, "user"))


def _render_user(id_: UUID, error: FencepostError | None = None) -> Response:
    user = identities.get_user_by_id(current_request_connection(), id_)
    return render_page_or_fragment(
        "settings/user.html",
        status=http_status_for_error(error) if error else 200,
        user=user,
        sessions=logins.list_sessions(current_request_connection(), id_),
        roles=USER_ROLES,
        was=original_value_hashes({"role": user.role}),
        faults=faults_of(error) if error else {},
    )


def _refuse_if_stale(user: User) -> None:
    refuse_stale_form({"role": user.role})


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
        try:
            ops.users.set_role(ctx, id_, request.form.get("role", ""), check=_refuse_if_stale)
        except REFUSALS as error:
            return _render_user(id_, error)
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
    url = password_link_url(link)
    return render_page_or_fragment("settings/link.html", user=user, url=url, is_new=is_new)
