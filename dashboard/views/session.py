"""``/login`` and ``/logout``."""

from __future__ import annotations

from typing import Final

from flask import Blueprint, Response, make_response, redirect, render_template, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard.auth import (
    begin_session,
    by_session,
    client,
    end_session,
    known_device,
    public,
    remember_device,
)
from fencepost.dashboard.database import transaction
from fencepost.dashboard.errors import safe_next
from fencepost.deliveries.models import User
from fencepost.store import logins

blueprint = Blueprint("session", __name__)

_WRONG: Final = "The name or the password is wrong."


@blueprint.get("/login")
@public
def login() -> BaseResponse:
    """Show the form, unless somebody is logged in."""
    if by_session() is not None:
        return redirect(_next_page(), 303)
    return _form()


@blueprint.post("/login")
@public
def log_in() -> BaseResponse:
    """Check name and password; an unknown name gets the same answer in the same time."""
    name, password = request.form.get("name", ""), request.form.get("password", "")
    found = logins.log_in(transaction, name, password, client=client(), device=known_device())
    if found.wait_seconds:
        response = _form(f"Too many tries. Wait {found.wait_seconds} s, then try again.", 429)
        response.headers["Retry-After"] = str(found.wait_seconds)
        return response
    if found.user is None or found.session is None:
        return _form(_WRONG, 422)
    return _enter(found.user, found.session, _next_page())


@blueprint.get("/login/<token>")
@public
def link(token: str) -> Response:  # noqa: ARG001  # only the POST looks at it
    """Ask before a one-time link is used up: who only looks ahead must not spend it."""
    return make_response(render_template("session/link.html"))


@blueprint.post("/login/<token>")
@public
def use_link(token: str) -> BaseResponse:
    """Log in by a one-time link."""
    with transaction() as conn:
        found = logins.use_login_link(conn, token, client=client())
    if found.user is None or found.session is None:
        fault = "This link was used already, or has expired."
        return make_response(render_template("session/link.html", fault=fault), 422)
    return _enter(found.user, found.session, _next_page())


@blueprint.post("/logout")
@public
def logout() -> BaseResponse:
    """End the session."""
    response = make_response(redirect(url_for("session.login"), 303))
    end_session(response)
    return response


def _next_page() -> str:
    return safe_next(request.args.get("next"), request.script_root)


def _form(fault: str | None = None, status: int = 200) -> Response:
    page = render_template(
        "session/login.html",
        fault=fault,
        name=request.form.get("name", "")[:200],
        next=request.args.get("next"),
    )
    return make_response(page, status)


def _enter(user: User, session: str, url: str) -> Response:
    response = make_response(redirect(url, 303))
    begin_session(response, session)
    remember_device(response, user.id)
    return response
