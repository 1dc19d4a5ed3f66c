"""``/settings/users``: user accounts and roles."""

from __future__ import annotations

from collections.abc import Mapping

from flask import Blueprint, Response, g, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost.access.accounts import ROLES, hash_nothing
from fencepost.dashboard.auth import requires
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import connection
from fencepost.dashboard.ui.htmx import go, render
from fencepost.dashboard.ui.names import read_id
from fencepost.errors import InvalidInputError
from fencepost.models import User
from fencepost.store.access import accounts, logins

blueprint = Blueprint("people", __name__, url_prefix="/settings/users")


@blueprint.get("")
@requires("admin")
def index() -> Response:
    """List all users."""
    return _list()


@blueprint.post("")
@requires("admin")
def add() -> Response:
    """Add a user and show their one-time login link."""
    name = request.form.get("name", "")
    role = request.form.get("role", "")
    no_password = hash_nothing()
    try:
        with ctx.acting("user.add") as (conn, actor):
            added = accounts.add_user(conn, name, password_hash=no_password, role=role, actor=actor)
            link = accounts.make_link(conn, added.id, actor=actor)
    except InvalidInputError as error:
        return _list(faults={error.field: str(error)}, status=422)
    return _show_link(added, link, is_new=True)


@blueprint.get("/<user_id>")
@requires("admin")
def show(user_id: str) -> Response:
    """Show a user and their sessions."""
    id_ = read_id(user_id, "user")
    return render(
        "settings/user.html",
        user=accounts.get_user(connection(), id_),
        sessions=logins.list_sessions(connection(), id_),
        roles=ROLES,
    )


@blueprint.post("/<user_id>/reset-password")
@requires("admin")
def reset_password(user_id: str) -> Response:
    """Invalidate a user's password and show a one-time login link."""
    id_ = read_id(user_id, "user")
    unusable_hash = hash_nothing()
    with ctx.acting("user.reset_password", id_) as (conn, actor):
        user, link = accounts.reset_password(conn, id_, unusable_hash, actor=actor)
    return _show_link(user, link, is_new=False)


@blueprint.post("/<user_id>/<any('set-role', disable, enable, 'end-sessions'):name>")
@requires("admin")
def change(user_id: str, name: str) -> BaseResponse:
    """Change a user's role or status, or end their sessions."""
    id_ = read_id(user_id, "user")
    with ctx.acting(f"user.{name.replace('-', '_')}", id_) as (conn, actor):
        if name == "set-role":
            accounts.set_role(conn, id_, request.form.get("role", ""), actor=actor)
        elif name == "disable":
            accounts.disable_user(conn, id_, actor=actor)
        elif name == "enable":
            accounts.enable_user(conn, id_, actor=actor)
        elif session_id := request.form.get("session_id"):
            logins.end_session(conn, id_, read_id(session_id, "session"), actor=actor)
        else:
            logins.end_sessions(conn, id_, actor=actor)
    if id_ == g.actor.id:
        # An admin who changed their own account may have lost access to this page.
        return go(url_for("overview.home"))
    return go(url_for(".show", user_id=id_))


def _list(*, faults: Mapping[str, str] | None = None, status: int = 200) -> Response:
    return render(
        "settings/users.html",
        status=status,
        users=accounts.list_users(connection()),
        roles=ROLES,
        given=request.form,
        faults=faults or {},
    )


def _show_link(user: User, link: str, *, is_new: bool) -> Response:
    url = url_for("session.link", token=link, _external=True)
    return render("settings/link.html", user=user, url=url, is_new=is_new)
