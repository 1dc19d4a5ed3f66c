"""``/login`` and ``/logout``."""

from __future__ import annotations

from typing import Final

from flask import Blueprint, Response, make_response, redirect, render_template, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard import auth, layout
from fencepost.dashboard.auth import in_portal, public
from fencepost.dashboard.database import connection, transaction
from fencepost.dashboard.errors import entrance, safe_next
from fencepost.dashboard.runtime import cookie_options, is_portal
from fencepost.deliveries.models import User
from fencepost.store import logins

blueprint = Blueprint("session", __name__)

_WRONG: Final = "The name or the password is wrong."


@blueprint.get("/login")
@public
@in_portal
def login() -> BaseResponse:
    """Show the login form, or redirect a user who is logged in. The portal has no form."""
    if auth.by_session() is not None:
        return redirect(_next_page(), 303)
    return entrance("out") if is_portal() else _form()


@blueprint.post("/login")
@public
def log_in() -> BaseResponse:
    """Log in. An unknown name gets the same response and timing as a wrong password."""
    name, password = request.form.get("name", ""), request.form.get("password", "")
    result = logins.log_in(
        transaction, name, password, client=auth.client(), device=auth.known_device()
    )
    if result.wait_seconds:
        response = _form(f"Too many tries. Wait {result.wait_seconds} s, then try again.", 429)
        response.headers["Retry-After"] = str(result.wait_seconds)
        return response
    if result.user is None or result.session is None:
        return _form(_WRONG, 422)
    return _enter(result.user, result.session)


@blueprint.get("/login/<token>")
@public
@in_portal
def link(token: str) -> Response:
    """Ask before using a one-time link, so that link previews do not consume it."""
    if is_portal():
        return entrance("ready") if logins.is_portal_link(connection(), token) else _gone()
    return make_response(render_template("session/link.html"))


@blueprint.post("/login/<token>")
@public
@in_portal
def use_link(token: str) -> BaseResponse:
    """Log in by a one-time link."""
    if is_portal():
        return _enter_portal(token)
    with transaction() as conn:
        result = logins.use_login_link(conn, token, client=auth.client())
    if result.user is None or result.session is None:
        fault = "This link was used already, or has expired. Portal links do not work here."
        return make_response(render_template("session/link.html", fault=fault), 422)
    return _enter(result.user, result.session)


@blueprint.post("/logout")
@public
@in_portal
def logout() -> BaseResponse:
    """End the session."""
    response = make_response(redirect(url_for("session.login"), 303))
    auth.end_session(response)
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


def _enter(user: User, session: str) -> Response:
    response = make_response(redirect(_next_page(), 303))
    auth.begin_session(response, session)
    auth.remember_device(response, user.id)
    return response


def _enter_portal(token: str) -> Response:
    with transaction() as conn:
        result = logins.use_portal_link(conn, token)
    if result.session is None:
        return _gone()
    response = make_response(redirect(_next_page(), 303))
    auth.begin_session(response, result.session, result.tenant)
    if "theme" in request.args:
        response.set_cookie(layout.cookie("theme"), layout.chosen()["theme"], **cookie_options())
    return response


def _gone() -> Response:
    return entrance("gone", 410, current=auth.by_session())
