"""``/settings/users``: who may log in, and as what."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, g, request, url_for
from psycopg import Connection
from werkzeug.wrappers import Response as BaseResponse

from fencepost.accounts import ROLES, hash_nothing
from fencepost.dashboard.acting import acting
from fencepost.dashboard.auth import requires
from fencepost.dashboard.database import connection
from fencepost.dashboard.htmx import go, render
from fencepost.dashboard.names import read_id
from fencepost.deliveries.models import User
from fencepost.errors import InvalidInputError
from fencepost.store import logins, people

blueprint = Blueprint("people", __name__, url_prefix="/settings/users")


@blueprint.get("")
@requires("admin")
def index() -> Response:
    """List everybody."""
    return _list()


@blueprint.post("")
@requires("admin")
def add() -> Response:
    """Add somebody, and show the link by which they come in and choose a password."""
    form, nothing = request.form, hash_nothing()
    try:
        with acting("user.add") as (conn, actor):
            added = people.add_user(
                conn,
                form.get("name", ""),
                password_hash=nothing,
                role=form.get("role", ""),
                actor=actor,
            )
            link = people.make_link(conn, added.id, actor=actor)
    except InvalidInputError as error:
        return _list(faults={error.field: str(error)}, status=422)
    return _show_link(added, link, is_new=True)


@blueprint.get("/<user_id>")
@requires("admin")
def show(user_id: str) -> Response:
    """Show somebody, and where they are logged in."""
    wanted = read_id(user_id, "user")
    return render(
        "settings/user.html",
        user=people.get_user(connection(), wanted),
        sessions=logins.list_sessions(connection(), wanted),
        roles=ROLES,
    )


@blueprint.post("/<user_id>/reset-password")
@requires("admin")
def reset_password(user_id: str) -> Response:
    """Take their password away, and show the link by which they choose another."""
    wanted, nothing = read_id(user_id, "user"), hash_nothing()
    with acting("user.reset_password", wanted) as (conn, actor):
        found, link = people.reset_password(conn, wanted, nothing, actor=actor)
    return _show_link(found, link, is_new=False)


@blueprint.post("/<user_id>/<any('set-role', disable, enable, 'end-sessions'):name>")
@requires("admin")
def change(user_id: str, name: str) -> BaseResponse:
    """Change what they may do, or end their sessions."""
    wanted = read_id(user_id, "user")
    with acting(f"user.{name.replace('-', '_')}", wanted) as (conn, actor):
        _CHANGES[name](conn, wanted, actor=actor)
    if wanted == g.actor.id:
        return go(url_for("overview.home"))  # they may not see this page any more
    return go(url_for(".show", user_id=wanted))


def _end_sessions(conn: Connection[Any], user_id: UUID, *, actor: str) -> None:
    if chosen := request.form.get("session_id"):
        logins.end_session(conn, user_id, read_id(chosen, "session"), actor=actor)
    else:
        logins.end_sessions(conn, user_id, actor=actor)


def _set_role(conn: Connection[Any], user_id: UUID, *, actor: str) -> None:
    people.set_role(conn, user_id, request.form.get("role", ""), actor=actor)


_CHANGES: Final[Mapping[str, Callable[..., object]]] = MappingProxyType(
    {
        "set-role": _set_role,
        "disable": people.disable_user,
        "enable": people.enable_user,
        "end-sessions": _end_sessions,
    }
)


def _list(*, faults: Mapping[str, str] | None = None, status: int = 200) -> Response:
    return render(
        "settings/users.html",
        status=status,
        users=people.list_users(connection()),
        roles=ROLES,
        given=request.form,
        faults=faults or {},
    )


def _show_link(user: User, link: str, *, is_new: bool) -> Response:
    url = url_for("session.link", token=link, _external=True)
    return render("settings/link.html", user=user, url=url, is_new=is_new)
