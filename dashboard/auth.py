"""Who is asking, and may they: one authentication and one check for every route."""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Final, Literal, TypeVar
from uuid import UUID

from flask import Flask, current_app, g, request, session
from itsdangerous import BadData, URLSafeSerializer
from werkzeug.exceptions import Forbidden, Unauthorized
from werkzeug.wrappers import Response

from fencepost.dashboard.database import connection, transaction
from fencepost.dashboard.runtime import SESSION_SECONDS, cookie_name, cookie_path, request_id
from fencepost.store import logins, people
from fencepost.store.audit import ORIGIN, Origin, log_action
from fencepost.store.lists import read_clock
from fencepost.store.logins import Client, Device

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
        user = logins.read_session(conn, cookie)
    return None if user is None else Actor(user.id, user.name, Role(user.role), "user")


def session_key() -> bytes | None:
    """Give what the database knows the session of this request by; None: it came with none."""
    cookie = request.cookies.get(cookie_name(_COOKIE))
    return None if not cookie or "Authorization" in request.headers else logins.session_key(cookie)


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
            logins.log_out(conn, cookie)
    session.clear()


def _by_token(header: str) -> Actor | None:
    if header[: len(_BEARER)].lower() != _BEARER:
        return None
    with transaction() as conn:  # it writes down when the token was used last
        found = people.read_token(conn, header[len(_BEARER) :].strip())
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


# What a request would change, by the name that the log of actions has for it.

_SINGULAR: Final[Mapping[str, str]] = MappingProxyType({"deliveries": "delivery"})
_OF_LISTS: Final[Mapping[str, str]] = MappingProxyType(
    {"events": "publish", "replays": "draft", "discards": "draft", "tokens": "create"}
)
_OF_METHODS: Final[Mapping[str, str]] = MappingProxyType(
    {"POST": "add", "PATCH": "update", "DELETE": "remove"}
)
_PLACE: Final = re.compile(r"<(any\(.*\):)?(\w+)>")


def name_act(method: str, rule: str, arguments: Mapping[str, Any]) -> str:
    """Name what a route does: ``subscription.rotate_secret``, as when it is done.

    Args:
        method: of the request.
        rule: of its route: ``/api/v1/subscriptions/<subscription_id>/rotate-secret``.
        arguments: what stands in the rule's places.
    """
    path = rule.removeprefix("/api/v1").removeprefix("/settings")
    words = []
    for word in path.strip("/").split("/"):
        place = _PLACE.fullmatch(word)
        if place is None:
            words.append(word)
        elif place[1]:  # one of a few words, not an id
            words.append(str(arguments[place[2]]))
    subject, *rest = words
    if len(rest) > 1:  # done to a part of it: payload.reveal
        return ".".join(rest)
    thing = _SINGULAR.get(subject, subject.removesuffix("s"))
    verb = rest[0] if rest else _OF_METHODS[method]
    if not rest and method == "POST":
        verb = _OF_LISTS.get(subject, verb)
    return f"{thing}.{verb}".replace("-", "_")


# The browsers that people have logged in from before: others who guess a name do not slow these.
#
# The cookie opens nothing. It is signed, and says whose browser it is and which one.

_DEVICE_COOKIE: Final = "fencepost_device"
_SECONDS: Final = 365 * 24 * 3600


def client() -> Client:
    """Say where this request comes from."""
    return Client(request.remote_addr, request.headers.get("User-Agent"))


def known_device() -> Device | None:
    """Read the browser's cookie; None: nobody logged in there, or it is none of ours."""
    try:
        user_id, id_ = _signer().loads(request.cookies.get(cookie_name(_DEVICE_COOKIE), ""))
        return Device(UUID(user_id), str(id_))
    except (BadData, TypeError, ValueError):
        return None


def remember_device(response: Response, user_id: UUID) -> None:
    """Let this browser be known as one that this user logs in from."""
    known = known_device()
    id_ = known.id if known and known.user_id == user_id else secrets.token_urlsafe(16)
    response.set_cookie(
        cookie_name(_DEVICE_COOKIE),
        str(_signer().dumps([str(user_id), id_])),
        max_age=_SECONDS,
        path=cookie_path(),
        httponly=True,
        secure=request.is_secure,
        samesite="Lax",
    )


def _signer() -> URLSafeSerializer:
    return URLSafeSerializer(current_app.secret_key or "", salt="device")


# Who may do what: three roles, and the one decorator that every route carries.

View = TypeVar("View", bound=Callable[..., Any])

_MARK: Final = "required_role"
PUBLIC: Final = "public"
"""What a route that needs no login declares."""


class Role(StrEnum):
    """What a user or a token may do; each one may do all that those before it may."""

    VIEWER = "viewer"  # reads everything but payloads
    OPERATOR = "operator"  # replays, discards, pauses, resumes, tests
    ADMIN = "admin"  # endpoints and their secrets, people and tokens

    def may(self, needed: Role) -> bool:
        """Tell whether this role is enough where ``needed`` is asked for."""
        order = list(Role)
        return order.index(self) >= order.index(needed)


@dataclass(frozen=True, slots=True)
class Actor:
    """Who is asking, for the decision and for the audit log.

    Attributes:
        id: of the user or the token.
        name: likewise.
        role: what they may do at most.
        kind: by which door they came.
        scopes: the parts of the API that a token is for; None: all.
    """

    id: UUID
    name: str
    role: Role
    kind: Literal["user", "token"]
    scopes: tuple[str, ...] | None = None

    def __str__(self) -> str:
        """Say it as the audit log does: by which door, and who."""
        return f"{self.kind} {self.name}"


def requires(role: str) -> Callable[[View], View]:
    """Declare which role a route needs. A route without a declaration serves nobody.

    The check itself is ``fencepost.dashboard.auth.authorize``, which runs before every request,
    so that the order of decorators cannot open a door.
    """
    needed = Role(role)

    def mark(view: View) -> View:
        setattr(view, _MARK, needed)
        return view

    return mark


def public(view: View) -> View:
    """Declare that a route needs no login."""
    setattr(view, _MARK, PUBLIC)
    return view


def declared_role(view: Callable[..., Any]) -> Role | Literal["public"] | None:
    """Read what a route declared; None when it declared nothing."""
    found: Role | Literal["public"] | None = getattr(view, _MARK, None)
    return found
