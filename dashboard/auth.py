"""Who is asking, and may they: one authentication and one check for every route."""

from __future__ import annotations

from typing import Final

from flask import Flask, current_app, g, request, session
from werkzeug.exceptions import Forbidden, Unauthorized
from werkzeug.wrappers import Response

from dashboard.acts import name_act
from dashboard.api.problem import request_id
from dashboard.csrf import SESSION_SECONDS, cookie_name, cookie_path
from dashboard.database import connection, transaction
from dashboard.roles import PUBLIC, Actor, Role, declared_role
from fencepost.store import sessions, tokens
from fencepost.store.actions import ORIGIN, Origin, log_action
from fencepost.store.conditions import read_clock

_COOKIE: Final = "fencepost_session"
_BEARER: Final = "bearer "
_READS: Final = frozenset({"GET", "HEAD", "OPTIONS"})


def init_app(app: Flask) -> None:
    """Check every request before anything else looks at it."""
    app.before_request(_note_origin)
    app.before_request(authorize)


def authorize() -> None:
    """Let a request pass when its route says who may, and the asker is one of them.

    A route that declares nothing is closed to everybody: forgetting a declaration shows
    at once, and opens nothing.

    Raises:
        Unauthorized: nobody is logged in.
        Forbidden: the role is not enough; what they tried to change is logged.
        DatabaseUnavailableError: it cannot be told.
    """
    if request.endpoint is None:
        return  # no such route: Flask answers 404 or 405 next
    needed = declared_role(current_app.view_functions[request.endpoint])
    if needed == PUBLIC:
        return
    actor = authenticate()
    if actor is None:
        raise Unauthorized
    why = None
    if not isinstance(needed, Role) or not actor.role.may(needed):
        why = f"This needs the role {needed or 'of nobody'}; yours is {actor.role}."
    elif actor.scopes is not None and _part() not in actor.scopes:
        why = f"This token is for {', '.join(actor.scopes)} alone."
    if why is not None:
        if request.method not in _READS:
            _log_denied(actor, why)
        raise Forbidden(why)
    g.actor = actor
    if not _is_api():
        g.now = read_clock(connection())


def authenticate() -> Actor | None:
    """Tell who asks: by token where one is given, else by cookie; None: nobody we know.

    The API looks at tokens alone, so that no other site can use a browser's login there.
    """
    header = request.headers.get("Authorization")
    if header is not None:
        return _by_token(header)
    return None if _is_api() else by_session()


def by_session() -> Actor | None:
    """Tell whose cookie it is; the database decides, so that a closed session is closed."""
    cookie = request.cookies.get(cookie_name(_COOKIE))
    if not cookie:
        return None
    with transaction() as conn:  # it writes down when the session was used last
        user = sessions.read_session(conn, cookie)
    return None if user is None else Actor(user.id, user.name, Role(user.role), "user")


def session_key() -> bytes | None:
    """Give what the database knows the session of this request by; None: it came with none."""
    cookie = request.cookies.get(cookie_name(_COOKIE))
    return (
        None if not cookie or "Authorization" in request.headers else sessions.session_key(cookie)
    )


def begin_session(response: Response, token: str) -> None:
    """Hand out the cookie of a session, and a form token that nobody knew before.

    Whoever was logged in here until now is logged out.
    """
    _log_out()
    response.set_cookie(
        cookie_name(_COOKIE),
        token,
        max_age=SESSION_SECONDS,
        path=cookie_path(),
        httponly=True,
        secure=request.is_secure,
        samesite="Lax",
    )


def end_session(response: Response) -> None:
    """End the session in the database, and take its cookie back."""
    _log_out()
    response.delete_cookie(
        cookie_name(_COOKIE),
        path=cookie_path(),
        secure=request.is_secure,
        httponly=True,
        samesite="Lax",
    )


def _log_out() -> None:
    if cookie := request.cookies.get(cookie_name(_COOKIE)):
        with transaction() as conn:
            sessions.log_out(conn, cookie)
    session.clear()


def _by_token(header: str) -> Actor | None:
    if header[: len(_BEARER)].lower() != _BEARER:
        return None
    with transaction() as conn:  # it writes down when the token was used last
        found = tokens.read_token(conn, header[len(_BEARER) :].strip())
    if found is None:
        return None
    scopes = None if found.scopes is None else tuple(found.scopes)
    return Actor(found.id, found.name, Role(found.role), "token", scopes)


def _part() -> str:
    """Give what is asked for by the first word of its path, which is what scopes name."""
    rule = "" if request.url_rule is None else request.url_rule.rule
    return rule.removeprefix("/api/v1").strip("/").partition("/")[0]


def _note_origin() -> None:
    ORIGIN.set(Origin(request_id(), request.remote_addr))


def _is_api() -> bool:
    return request.blueprint == "api"


def _log_denied(actor: Actor, why: str) -> None:
    arguments = request.view_args or {}
    ids = [str(value) for name, value in arguments.items() if name.endswith("_id")]
    rule = "" if request.url_rule is None else request.url_rule.rule
    with transaction() as conn:
        log_action(
            conn,
            actor=str(actor),
            action=name_act(request.method, rule, arguments),
            target=next(iter(ids), "-")[:100],
            params={"denied": why},
            affected=0,
            outcome="denied",
        )
