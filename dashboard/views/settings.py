"""``/settings``: how this browser shows the pages, who is logged in where, and the keys' ids."""

from __future__ import annotations

from collections.abc import Mapping

from flask import Blueprint, Response, g, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost.accounts import hash_password
from fencepost.dashboard import layout
from fencepost.dashboard.auth import (
    begin_session,
    client,
    known_device,
    remember_device,
    requires,
    session_key,
)
from fencepost.dashboard.database import connection, transaction
from fencepost.dashboard.htmx import go, render
from fencepost.dashboard.names import read_id
from fencepost.dashboard.revealing import list_keys, list_troubles
from fencepost.errors import InvalidInputError
from fencepost.store import logins, people
from fencepost.store.logins import list_sessions

blueprint = Blueprint("settings", __name__)


@blueprint.get("/settings")
@requires("viewer")
def index() -> Response:
    """Show what can be chosen."""
    return show()


def show(*, faults: Mapping[str, str] | None = None, status: int = 200) -> Response:
    """Show the page, with what is wrong in its forms."""
    opened = list_sessions(connection(), g.actor.id, current=session_key())
    return render(
        "settings/index.html",
        status=status,
        preferences=layout.PREFERENCES,
        sessions=opened,
        needs_password=not any(one.is_current and one.by_link for one in opened),
        faults=faults or {},
        keys=list_keys(),
        troubles=list_troubles(),
    )


@blueprint.post("/settings")
@requires("viewer")
def save() -> BaseResponse:
    """Keep what was chosen; what stands for no choice leaves no cookie."""
    answer = go(url_for(".index", saved=1))
    for name, value in layout.read_form().items():
        if value == layout.PREFERENCES[name].default:
            answer.delete_cookie(layout.cookie(name), samesite="Lax")
            continue
        answer.set_cookie(
            layout.cookie(name),
            value,
            max_age=layout.SECONDS,
            secure=request.is_secure,
            samesite="Lax",
        )
    return answer


# What people do about their own login: another password, and an end to other browsers.


@blueprint.post("/settings/password")
@requires("viewer")
def change_password() -> BaseResponse:
    """Take another password, and log out everywhere else.

    Who came by a link has none to tell. Whoever else sits at this browser needs the old one.
    """
    with transaction() as conn:
        opened = logins.list_sessions(conn, g.actor.id, current=session_key())
    if not any(one.is_current and one.by_link for one in opened):
        fault = _check(request.form.get("current", ""))
        if fault is not None:
            return show(faults={"current": fault}, status=422)
    try:
        password_hash = hash_password(request.form.get("password", ""))
    except InvalidInputError as error:
        return show(faults={error.field: str(error)}, status=422)
    with transaction() as conn:
        people.set_password(conn, g.actor.id, password_hash, actor=str(g.actor))
        session = logins.open_session(conn, g.actor.id, client=client())
    answer = go(url_for("settings.index", saved=1))
    begin_session(answer, session)
    remember_device(answer, g.actor.id)
    return answer


@blueprint.post("/settings/end-sessions")
@requires("viewer")
def end_sessions() -> BaseResponse:
    """End one session of the reader's, or all but this one."""
    with transaction() as conn:
        if chosen := request.form.get("session_id"):
            wanted = read_id(chosen, "session")
            logins.end_session(conn, g.actor.id, wanted, actor=str(g.actor))
        else:
            logins.end_sessions(conn, g.actor.id, actor=str(g.actor), but=session_key())
    return go(url_for("settings.index", saved=1))


def _check(password: str) -> str | None:
    """Say what is wrong with the password that they gave as theirs; None: nothing."""
    name = g.actor.name
    found = logins.check_login(transaction, name, password, client=client(), device=known_device())
    if found.wait_seconds:
        return f"Too many tries. Wait {found.wait_seconds} s, then try again."
    return None if found.user is not None else "This is not your password."
