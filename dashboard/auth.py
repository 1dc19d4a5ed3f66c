"""Decides for every request who is calling, and whether they may use the route."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Any, Final, Literal, cast
from uuid import UUID

from flask import Flask, current_app, g, redirect, request
from werkzeug.exceptions import Forbidden, NotFound, Unauthorized
from werkzeug.routing import PathConverter
from werkzeug.wrappers import Response

from fencepost import operations as ops
from fencepost.access.identities import CUSTOMER_ROLE, PORTAL_LINKS_SCOPE
from fencepost.dashboard.access import customers, tabs
from fencepost.dashboard.access.action_names import audit_action_name
from fencepost.dashboard.access.cookies import current_page_path, read_session_cookie
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import bind_request_to_tenant, current_request_connection
from fencepost.dashboard.db.models import db
from fencepost.dashboard.runtime import is_portal_request, is_public_docs_request, request_id
from fencepost.dashboard.server import admission, keys
from fencepost.events import check_tenant_id
from fencepost.models import ApiToken
from fencepost.operations.context import WRONG_TENANT_MESSAGE, Caller
from fencepost.store.access import identities, logins
from fencepost.store.history.audit import CURRENT_HTTP_REQUEST, RequestIdAndAddress
from fencepost.store.rows import read_database_time
from fencepost.text import quote_tenant_for_url_path

_BEARER_PREFIX: Final = "bearer "
_READ_ONLY_HTTP_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
_VIEW_ROLE_ATTRIBUTE: Final = "required_role"
_VIEW_IN_PORTAL_ATTRIBUTE: Final = "in_portal"
NO_LOGIN_REQUIRED: Final = "public"
PROBE_ROUTES: Final = frozenset({"health.healthz", "health.readyz", "health.statusz"})
_PUBLIC_HOST_ROUTES: Final = frozenset(
    {*PROBE_ROUTES, *customers.PORTAL_ROUTE_BY_API_ROUTE, "api.list_public_keys", "assets.robots"}
)
"""What a dashboard with FENCEPOST_PORTAL_ONLY serves outside the portal."""

_PORTAL_ONLY_MARKER: Final = "only"
_HEX_TENANT_ID_PATTERN: Final = re.compile(r"\*/((?:[0-9a-f]{2})*)")
_SYSTEM_WIDE_ROUTES_PATTERN: Final = re.compile(
    r"(/api/v1|/_f|/settings)?/(users|keys|workers|sources|holds|metrics|password|end-sessions|mail|practice)\b"
)
_ACTIONS_GRANTING_USER_ACCESS: Final = frozenset(
    {"user.add", "user.enable", "user.reset_password", "user.set_role"}
)


class Role(StrEnum):
    """A user's or token's permissions. Each role includes the ones before it."""

    VIEWER = "viewer"  # reads everything but payloads
    OPERATOR = "operator"  # replays, discards, pauses, resumes, tests
    ADMIN = "admin"  # manages subscriptions and their secrets, users and tokens

    def is_at_least(self, needed: Role) -> bool:
        """Return whether this role includes ``needed``."""
        order = list(Role)
        return order.index(self) >= order.index(needed)


@dataclass(frozen=True, slots=True)
class Actor:
    """The authenticated user, token or guest. A guest is someone who logged in by a portal link.

    ``scopes`` and ``tenant`` are None if the actor is not limited by them.
    """

    id: UUID
    name: str
    role: Role
    kind: Literal["user", "token", "guest"]
    scopes: tuple[str, ...] | None = None
    tenant: str | None = None
    by_sso: bool = False
    token: ApiToken | None = None
    guest: logins.PortalGuest | None = None

    @property
    def is_customer(self) -> bool:
        """Whether the actor is a customer, whose ``role`` covers only the portal's features."""
        return self.kind == "guest" or (self.token is not None and self.token.role == CUSTOMER_ROLE)

    @property
    def as_caller(self) -> Caller:
        """The actor's name and restrictions, in the form that the operations layer takes."""
        return Caller(str(self), self.tenant, self.is_customer, self.scopes, self.role)

    def __str__(self) -> str:
        """Return the name used in the audit log."""
        return f"{self.kind} {self.name}"


class TenantConverter(PathConverter):
    """Matches any text as a tenant's id, for ``authorize_request`` to check."""

    # Do not match the action suffixes of tenant routes, such as /pause, as part of the id. A tenant
    # id that really ends in such a suffix is hex-encoded in URLs.
    regex = r"[\s\S]+?(?<!/pause)(?<!/resume)(?<!/portal-link)(?<!/end-sessions)"
    part_isolating = False

    def to_python(self, value: str) -> str:
        """Decode a tenant id that ``quote_tenant_for_url_path`` has hex-encoded."""
        match = _HEX_TENANT_ID_PATTERN.fullmatch(value)
        return bytes.fromhex(match[1]).decode(errors="surrogateescape") if match else value

    def to_url(self, value: str) -> str:
        """Encode a tenant id for use in a URL path."""
        return quote_tenant_for_url_path(value)


def resolve_acting_tenant(requested_tenant: str | None, actor: Actor | None = None) -> str | None:
    """Return the tenant to act for. A bound actor gets its own tenant, and 403 for any other."""
    return (actor or cast("Actor", g.actor)).as_caller.tenant_to_act_for(requested_tenant)


def requires_role[ViewFunctionT: Callable[..., Any]](
    role: str,
) -> Callable[[ViewFunctionT], ViewFunctionT]:
    """Declare a route's role. ``authorize_request`` enforces it, in any order of decorators."""
    needed = Role(role)

    def decorator(view: ViewFunctionT) -> ViewFunctionT:
        setattr(view, _VIEW_ROLE_ATTRIBUTE, needed)
        return view

    return decorator


def requires_no_login[ViewFunctionT: Callable[..., Any]](view: ViewFunctionT) -> ViewFunctionT:
    """Declare that a route needs no login."""
    setattr(view, _VIEW_ROLE_ATTRIBUTE, NO_LOGIN_REQUIRED)
    return view


def also_in_portal[ViewFunctionT: Callable[..., Any]](view: ViewFunctionT) -> ViewFunctionT:
    """Declare that a route is also served in the portal, where undeclared routes return 404."""
    setattr(view, _VIEW_IN_PORTAL_ATTRIBUTE, True)
    return view


def portal_only[ViewFunctionT: Callable[..., Any]](view: ViewFunctionT) -> ViewFunctionT:
    """Declare that only the portal has this route."""
    setattr(view, _VIEW_IN_PORTAL_ATTRIBUTE, _PORTAL_ONLY_MARKER)
    return view


def is_portal_only_view(view: object) -> bool:
    """Return whether a route returns 404 outside the portal."""
    return getattr(view, _VIEW_IN_PORTAL_ATTRIBUTE, None) == _PORTAL_ONLY_MARKER


def is_view_in_portal(view: object) -> bool:
    """Return whether the portal has a route."""
    return hasattr(view, _VIEW_IN_PORTAL_ATTRIBUTE)


def role_required_by_view(view: Callable[..., Any]) -> Role | Literal["public"] | None:
    """Return the role that a route declared, if any."""
    role: Role | Literal["public"] | None = getattr(view, _VIEW_ROLE_ATTRIBUTE, None)
    return role


def init_app(app: Flask) -> None:
    """Authorize every request before its view runs."""
    app.url_map.converters["tenant"] = TenantConverter
    app.before_request(_set_audit_request_id_and_ip)
    if app.extensions["fencepost"].settings.portal_only:
        app.before_request(_hide_operator_routes)
    app.before_request(_check_route_is_served_here)
    app.before_request(authorize_request)
    app.before_request(_redirect_to_session_url)


def _hide_operator_routes() -> Response | None:
    if is_portal_request() or request.endpoint in _PUBLIC_HOST_ROUTES:
        return None
    if request.blueprint == "api":
        raise NotFound("This host has no such route.")
    # Answer in plain text: the error page has the operators' navigation and Fencepost's name.
    return Response("There is nothing at this address.\n", 404, mimetype="text/plain")


def _check_route_is_served_here() -> None:
    view = current_app.view_functions.get(request.endpoint or "")
    is_served_here = (
        is_view_in_portal(view) if is_portal_request() else not is_portal_only_view(view)
    )
    if not is_served_here:
        raise NotFound("There is no such page.")


def _redirect_to_session_url() -> Response | None:
    """Redirect a portal URL to add its missing /s/<key> prefix, so a reload keeps the login."""
    is_visit = request.method == "GET" and "text/html" in request.headers.get("Accept", "")
    if (
        tabs.lacks_session_url_prefix()
        and is_visit
        and "actor" in g
        and "HX-Request" not in request.headers
    ):
        return redirect(current_page_url(), 303)
    return None


def current_page_url() -> str:
    """Return the path and query of this request."""
    query = request.full_path.removeprefix(request.path).removesuffix("?")
    return current_page_path() + query


def authorize_request() -> None:
    """Raise 401 or 403 unless the caller has the role and scope that the route requires.

    Routes that declare no role are closed to everyone. Denied writes go to the audit log.
    """
    if request.endpoint is None:
        return  # no such route: Flask responds with 404 or 405 next
    required_role = role_required_by_view(current_app.view_functions[request.endpoint])
    if required_role == NO_LOGIN_REQUIRED:
        return
    actor = authenticate_request()
    if actor is None:
        admission.cache_tenant_and_take_quota(None)
        if is_public_docs_request():
            return
        raise Unauthorized
    _take_quota_and_bind_tenant(actor)
    path_tenant = (request.view_args or {}).get("tenant")
    denial = _denial_reason(actor, required_role, path_tenant)
    if denial is not None:
        if request.method not in _READ_ONLY_HTTP_METHODS:
            _audit_denied_request(actor, denial)
        raise Forbidden(denial)
    g.actor = actor
    if not _is_api_request():
        g.now = _read_database_clock()
    if path_tenant is not None:
        check_tenant_id(path_tenant)


def _take_quota_and_bind_tenant(actor: Actor) -> None:
    """Wait for a slot in the tenant's quota, fetch KMS keys, and bind the request to the tenant."""
    if actor.tenant is not None:
        may_publish = actor.role.is_at_least(Role.OPERATOR) and not actor.is_customer
        admission.cache_tenant_and_take_quota(actor.tenant, may_publish=may_publish)
    keys.prefetch_kms_keys()
    if actor.tenant is not None:
        bind_request_to_tenant(actor.tenant)


def _read_database_clock() -> datetime:
    now = read_database_time(current_request_connection())
    if request.method not in _READ_ONLY_HTTP_METHODS:
        db.session.close()  # free the connection: receiving and validating a form may be slow
    return now


def _denial_reason(actor: Actor, required_role: str | None, path_tenant: str | None) -> str | None:
    """Return why the actor may not use this route, or None."""
    if (
        actor.is_customer
        and not is_portal_request()
        and request.endpoint not in customers.PORTAL_ROUTE_BY_API_ROUTE
    ):
        return customers.ACCESS_DENIED_MESSAGE
    if not isinstance(required_role, Role) or not actor.role.is_at_least(required_role):
        if is_portal_request():
            return "Your access is read-only."
        return f"This needs the role {required_role or '(none declared)'}; yours is {actor.role}."
    if actor.scopes is not None and _scopes_allowing_route().isdisjoint(actor.scopes):
        return f"This token is limited to {', '.join(actor.scopes)}."
    if actor.tenant is not None and (
        path_tenant not in {None, actor.tenant} or _is_operator_only_route()
    ):
        return WRONG_TENANT_MESSAGE
    admin_token = actor.token if required_role is Role.ADMIN else None
    return _deny_privilege_escalation(admin_token) if admin_token else None


def _scopes_allowing_route() -> set[str]:
    """Return the scopes that allow this route. A token with scopes needs any one of them."""
    if request.endpoint in {"api.create_portal_link", "api.end_portal_sessions"}:
        return {_required_token_scope(), PORTAL_LINKS_SCOPE}
    return {_required_token_scope()}


def _deny_privilege_escalation(token: ApiToken) -> str | None:
    """Return a denial if the request would create a credential more powerful than its token."""
    if request.method != "POST":
        return None
    action = audit_action_name(request.method, str(request.url_rule), request.view_args or {})
    if action in _ACTIONS_GRANTING_USER_ACCESS and (token.scopes or token.expires_at):
        return "A user has neither scopes nor an expiry, so this needs a token without them."
    if action == "tenant.portal_link" and token.scopes and PORTAL_LINKS_SCOPE not in token.scopes:
        return f"A portal link needs a token with the scope {PORTAL_LINKS_SCOPE}."
    return None


def authenticate_request() -> Actor | None:
    """Identify the caller by token if one is sent, otherwise by cookie.

    The API ignores cookies, so that other sites cannot use a browser's login there. The
    portal ignores tokens.
    """
    header = request.headers.get("Authorization")
    if header is not None and not is_portal_request():
        return _actor_from_bearer_token(header)
    return None if _is_api_request() else actor_from_session()


def actor_from_session() -> Actor | None:
    """Look up the session cookie in the database, so that ending a session takes effect."""
    cookie = read_session_cookie()
    if not cookie:
        return None
    user = ops.logins.authenticate_session(ctx, cookie, is_portal=is_portal_request())
    if isinstance(user, logins.PortalGuest):
        return Actor(user.id, user.name, Role(user.role), "guest", tenant=user.tenant, guest=user)
    if user is None:
        return None
    return Actor(user.id, user.name, Role(user.role), "user", by_sso=user.issuer is not None)


def session_token_hash() -> bytes | None:
    """Return the database key of this request's session, if it has one."""
    cookie = read_session_cookie()
    return logins.hash_session_token(cookie) if cookie and g.actor.kind != "token" else None


def session_or_token_hash() -> bytes | None:
    """Return the database key of this request's session or bound token."""
    if g.actor.token and g.actor.tenant is not None:
        return identities.token_hash_of(
            request.headers["Authorization"].strip(), g.actor.token.role
        )
    return session_token_hash()


def _actor_from_bearer_token(header: str) -> Actor | None:
    if header[: len(_BEARER_PREFIX)].lower() != _BEARER_PREFIX:
        return None
    token = ops.tokens.authenticate_token(ctx, header[len(_BEARER_PREFIX) :].strip())
    if token is None:
        return None
    scopes = None if token.scopes is None else tuple(token.scopes)
    role = Role.ADMIN if token.role == CUSTOMER_ROLE else Role(token.role)
    return Actor(token.id, token.name, role, "token", scopes, token.tenant, token=token)


def _required_token_scope() -> str:
    """Return the token scope for this request, which is the subject that begins its path."""
    rule = "" if request.url_rule is None else request.url_rule.rule
    return rule.removeprefix("/api/v1").removeprefix("/reports").strip("/").partition("/")[0]


def _is_operator_only_route() -> bool:
    """Return whether the route concerns the whole installation, or changes a tenant's settings."""
    if _required_token_scope() == "event-types":
        return request.method not in _READ_ONLY_HTTP_METHODS or not _is_api_request()
    changes_tenant = _required_token_scope() == "tenants" and (
        request.method not in _READ_ONLY_HTTP_METHODS or "/confirm/" in str(request.url_rule)
    )
    return changes_tenant or _SYSTEM_WIDE_ROUTES_PATTERN.match(str(request.url_rule)) is not None


def _set_audit_request_id_and_ip() -> None:
    CURRENT_HTTP_REQUEST.set(RequestIdAndAddress(request_id(), request.remote_addr))


def _is_api_request() -> bool:
    return request.blueprint == "api"


def _audit_denied_request(actor: Actor, denial: str) -> None:
    arguments = request.view_args or {}
    ids = [
        str(value)
        for name, value in arguments.items()
        if name.endswith(("_id", "tenant", "event_type"))
    ]
    action = audit_action_name(request.method, str(request.url_rule), arguments)
    ops.logins.audit_denial(ctx, str(actor), action, next(iter(ids), "-"), denial)
