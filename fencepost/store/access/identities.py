"""Users and API tokens.

Every change needs a transaction and writes to the audit log in it. Changing a user ends all their
sessions. An unknown user id raises NotFoundError, and an invalid value InvalidInputError.
"""

import math
import re
import secrets
import unicodedata
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import count
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.access.identities import (
    CUSTOMER_ROLE,
    CUSTOMER_SCOPES,
    DEFAULT_PORTAL_LINK_TTL_SECONDS,
    MAX_NAME_LENGTH,
    MAX_PORTAL_DISPLAY_NAME_LENGTH,
    MAX_TOKEN_LIFETIME_DAYS,
    SESSION_LIFETIME_SECONDS,
    TOKEN_ROLES,
    TOKEN_SCOPES,
    USER_ROLES,
    check_user_name,
    fit_display_name,
    normalize_user_name,
)
from fencepost.deliveries.retry import escape_and_truncate
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.events import check_tenant_id
from fencepost.models import ApiToken, User
from fencepost.settings.values import is_url_in_origins
from fencepost.store.access.logins import (
    delete_sessions_and_links,
    hash_session_token,
    make_login_link_token,
)
from fencepost.store.configuration.tenant_ids import refuse_new_id_with_spaces
from fencepost.store.history.audit import (
    log_single_object_action,
    require_transaction,
    write_audit_entry,
)
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_column, fetch_one, read_database_time
from fencepost.store.schema_version import head_revision
from fencepost.text import check_email_address, check_single_line_text

_SQL = load_named_statements("access/identities.sql", revision=head_revision())

SSO_AUDIT_ACTOR_NAME: Final = "single sign-on"  # the audit log's actor for changes from SSO logins

INVITATION_LIFETIME: Final = timedelta(days=1)

_TOKEN_PATTERN: Final = re.compile(r"fp_([0-9a-f]{32})_([A-Za-z0-9_-]{43})")
_GIVEN_TOKEN_PATTERN: Final = re.compile(r"[!-~]{32,512}")  # a value of FENCEPOST_ADMIN_TOKEN
_MAX_TOKEN_LIFETIME: Final = timedelta(days=MAX_TOKEN_LIFETIME_DAYS)


def validate_role_name(role: object, allowed_roles: Collection[str] = USER_ROLES) -> str:
    """Validate a role name."""
    if not isinstance(role, str) or role not in allowed_roles:
        raise InvalidInputError("role", f"role must be one of {', '.join(allowed_roles)}")
    return role


def add_user(
    conn: Connection[Any], name: str, *, password_hash: str, role: str, actor: str
) -> User:
    """Add a user. Raise ConflictError if the name is taken, ignoring case and look-alikes.

    ``password_hash`` comes from ``hash_password``, or from ``hash_random_password`` for an invited
    user.
    """
    require_transaction(conn)
    name = check_user_name(name)
    role = validate_role_name(role)
    params = {"name": name, "name_key": normalize_user_name(name), "password_hash": password_hash}
    added = fetch_one(conn, User, _SQL.add_user, params | {"role": role})
    if added is None:
        raise ConflictError(f"There is a user named {name!r} already.")
    _audit_user_change(conn, added, actor, "user.add", role=role)
    return added


def list_users(conn: Connection[Any]) -> list[User]:
    """List all users by name, including disabled ones."""
    return fetch_all(conn, User, _SQL.list_users)


def get_user_by_id(conn: Connection[Any], user_id: UUID) -> User:
    """Return the user with this id."""
    return _user_or_not_found(fetch_one(conn, User, _SQL.get_user_by_id, {"id": user_id}), user_id)


def get_user_by_name(conn: Connection[Any], name: str) -> User:
    """Return the user with this name, or raise NotFoundError."""
    user = fetch_one(conn, User, _SQL.get_user_by_name, {"name_key": normalize_user_name(name)})
    if user is None:
        raise NotFoundError(f"There is no user named {name!r}.")
    return user


def set_role(
    conn: Connection[Any],
    user_id: UUID,
    role: str,
    *,
    actor: str,
    check: Callable[[User], None] | None = None,
) -> User:
    """Change a user's role, if it differs. Raise ConflictError on demoting the last admin.

    ``check`` gets the locked user first, and may raise.
    """
    role = validate_role_name(role)
    previous = _lock_user(conn, user_id, removes_admin=role != "admin")
    if check:
        check(previous)
    if previous.role == role:
        return previous
    _refuse_if_sso_user(previous, "change their role at the identity provider")
    details = {"role": role, "was": previous.role}
    return _update_user(conn, user_id, actor, "user.set_role", {"role": role}, **details)


def set_password(conn: Connection[Any], user_id: UUID, password_hash: str, *, actor: str) -> User:
    """Change a user's password."""
    _refuse_if_sso_user(_lock_user(conn, user_id))
    return _update_user(conn, user_id, actor, "user.set_password", {"password_hash": password_hash})


def issue_audited_login_link(
    conn: Connection[Any], user_id: UUID, *, actor: str, life: timedelta = INVITATION_LIFETIME
) -> str:
    """Return the token for a single-use login link. Raise ConflictError for a disabled user."""
    user = _lock_user(conn, user_id)
    _refuse_if_sso_user(user)
    if user.disabled_at is not None:
        raise ConflictError(f"{user.name} is disabled; enable them first.")
    _audit_user_change(conn, user, actor, "user.make_link")
    return make_login_link_token(conn, user_id, life=life)


def reset_password(
    conn: Connection[Any], user_id: UUID, password_hash: str, *, actor: str
) -> tuple[User, str]:
    """Replace the password with a random one. Return the user and the token of a new login link."""
    _refuse_if_sso_user(_lock_user(conn, user_id))
    changed = _update_user(
        conn, user_id, actor, "user.reset_password", {"password_hash": password_hash}
    )
    return changed, issue_audited_login_link(conn, user_id, actor=actor)


def disable_user(conn: Connection[Any], user_id: UUID, *, actor: str) -> User:
    """Disable a user. Raise ConflictError if they are the last admin."""
    _lock_user(conn, user_id, removes_admin=True)
    return _update_user(conn, user_id, actor, "user.disable", {"disabled": True})


def enable_user(conn: Connection[Any], user_id: UUID, *, actor: str) -> User:
    """Enable a disabled user."""
    _lock_user(conn, user_id)
    return _update_user(conn, user_id, actor, "user.enable", {"disabled": False})


def sync_sso_user(
    conn: Connection[Any], *, issuer: str, subject: str, name: str, role: str | None
) -> User | None:
    """Add or update the user whom an OpenID provider has authenticated, and lock their row.

    Without a ``role`` no user is added, and an existing user's sessions end. The name never changes
    later, because the audit log refers to it. If it is taken, a number is appended.
    """
    require_transaction(conn)
    identity = {"issuer": issuer, "subject": subject}
    names = _numbered_user_name_variants(name)
    while (user := fetch_one(conn, User, _SQL.lock_sso_user, identity)) is None:
        if role is None:
            return None
        name = next(names)
        params = identity | {"name": name, "name_key": normalize_user_name(name), "role": role}
        if added := fetch_one(conn, User, _SQL.add_sso_user, params):
            _audit_user_change(conn, added, SSO_AUDIT_ACTOR_NAME, "user.add", role=role, **identity)
    if role is None:
        delete_sessions_and_links(conn, user.id)
    elif role != user.role and user.disabled_at is None:
        details = {"role": role, "was": user.role}
        return _update_user(
            conn, user.id, SSO_AUDIT_ACTOR_NAME, "user.set_role", {"role": role}, **details
        )
    return user


def _numbered_user_name_variants(name: str) -> Iterator[str]:
    """Yield valid user names for any text: ``dana``, ``dana (2)``, ``dana (3)`` and so on."""
    line = " ".join(unicodedata.normalize("NFKC", name).split()) or "user"
    for number in count(1):
        suffix = f" ({number})" if number > 1 else ""
        yield escape_and_truncate(line, limit=MAX_NAME_LENGTH - len(suffix)) + suffix


def _refuse_if_sso_user(
    user: User, fix: str = "add another user for a login with a password"
) -> None:
    if user.issuer is not None:
        raise ConflictError(f"{user.name} logs in by single sign-on; {fix}.")


def _lock_user(conn: Connection[Any], user_id: UUID, *, removes_admin: bool = False) -> User:
    """Lock a user's row. If the change removes admin rights, refuse it for the last admin."""
    require_transaction(conn)
    if removes_admin and fetch_column(conn, _SQL.lock_admins) == [user_id]:
        raise ConflictError("They are the last admin; make another user an admin first.")
    return _user_or_not_found(fetch_one(conn, User, _SQL.lock_user, {"id": user_id}), user_id)


def _update_user(
    conn: Connection[Any],
    user_id: UUID,
    actor: str,
    action: str,
    changes: dict[str, Any],
    /,
    **details: str,
) -> User:
    params = {"id": user_id, "role": None, "password_hash": None, "disabled": None, **changes}
    changed = _user_or_not_found(fetch_one(conn, User, _SQL.update_user, params), user_id)
    delete_sessions_and_links(conn, user_id)
    _audit_user_change(conn, changed, actor, action, **details)
    return changed


def _user_or_not_found(user: User | None, user_id: UUID) -> User:
    if user is None:
        raise NotFoundError(f"There is no user {user_id}.")
    return user


def _audit_user_change(
    conn: Connection[Any], user: User, actor: str, action: str, **details: str
) -> None:
    log_single_object_action(conn, actor, action, user.id, {"name": user.name, **details})


# API tokens. A token's text is ``fp_``, its id, and a secret of 256 random bits.


def create_token(
    conn: Connection[Any],
    name: str,
    *,
    role: str,
    scopes: Collection[str] | None = None,
    life: timedelta | None = None,
    tenant: str | None = None,
    actor: str,
    parent: ApiToken | None = None,
) -> tuple[ApiToken, str]:
    """Create a token and return its record and its text, which cannot be retrieved later.

    By default it has every scope that its role allows and never expires. With ``tenant`` it is
    bound to that tenant; ConflictError is raised if the tenant was removed. A token created by the
    token ``parent`` has at most its scopes, and does not outlive it.
    """
    require_transaction(conn)
    _check_token_lifetime(life)
    if role == CUSTOMER_ROLE and tenant is None:
        raise InvalidInputError("tenant", f"the role {CUSTOMER_ROLE} needs a tenant")
    scopes = _resolve_new_token_scopes(scopes, parent)
    if role == CUSTOMER_ROLE and scopes is not None:
        _require_any_customer_scope(scopes)
    if life and parent and parent.expires_at:
        _check_lifetime_within_parent(life, parent.expires_at - read_database_time(conn))
    secret = secrets.token_urlsafe(32)
    params = {
        "name": check_single_line_text(name, field="name", max_length=MAX_NAME_LENGTH),
        "role": validate_role_name(role, TOKEN_ROLES),
        "scopes": scopes,
        "secret_hash": _hash_api_token_secret(secret, role),
        "life": life,
        "tenant": None if tenant is None else check_tenant_id(tenant),
        "actor": actor,
        "parent_id": parent and parent.id,
        "ends_by": parent and parent.expires_at,
    }
    refuse_new_id_with_spaces(conn, tenant)
    if parent and not fetch_one(conn, ApiToken, _SQL.lock_token, {"id": parent.id}):
        raise ConflictError("Your token has just been revoked.")
    token = fetch_one(conn, ApiToken, _SQL.create_token, params)
    if token is None:
        raise _tenant_removed_error(tenant)
    _audit_token_change(conn, token, actor, "token.create", {})
    return token, f"fp_{token.id.hex}_{secret}"


def add_given_token(conn: Connection[Any], name: str, text: str, *, actor: str) -> bool:
    """Make a secret from the settings an admin's token. Return False if it ever was one."""
    require_transaction(conn)
    params = {"name": name, "secret_hash": token_hash_of(text, "admin"), "actor": actor}
    if token := fetch_one(conn, ApiToken, _SQL.add_given_token, params):
        _audit_token_change(conn, token, actor, "token.create", {})
    return token is not None


def find_given_token(conn: Connection[Any], text: str) -> ApiToken | None:
    """Return the token that ``add_given_token`` made of a secret, even if it is revoked."""
    params = {"secret_hash": token_hash_of(text, "admin")}
    return fetch_one(conn, ApiToken, _SQL.find_given_token, params)


def _require_any_customer_scope(scopes: Collection[str]) -> None:
    if set(scopes).isdisjoint(CUSTOMER_SCOPES):
        needed = ", ".join(CUSTOMER_SCOPES)
        message = (
            f"a {CUSTOMER_ROLE} can do nothing with {', '.join(scopes)}; it needs one of {needed}"
        )
        raise InvalidInputError("scopes", message)


def _check_token_lifetime(life: timedelta | None) -> None:
    if life is not None and not timedelta(0) < life <= _MAX_TOKEN_LIFETIME:
        raise InvalidInputError(
            "life", f"life must be above 0 and at most {MAX_TOKEN_LIFETIME_DAYS} days"
        )


def _check_lifetime_within_parent(life: timedelta, parent_time_left: timedelta) -> None:
    days = math.ceil(parent_time_left / timedelta(days=1))
    if life > timedelta(days=days):
        raise InvalidInputError("life", f"your token expires sooner; give at most {days} d")


def authenticate_token(conn: Connection[Any], text: str) -> ApiToken | None:
    """Return the record of a bearer token, or None if it is unknown, revoked or expired.

    The lookup is by hash, so its timing reveals nothing about the secret. ``last_used_at`` is
    updated at most once a minute; the caller commits.
    """
    match = _TOKEN_PATTERN.fullmatch(text)
    if match is None and not _GIVEN_TOKEN_PATTERN.fullmatch(text):
        return None
    params = {
        "id": match and UUID(match[1]),
        "secret_hash": token_hash_of(text, "admin"),
        "customer_hash": token_hash_of(text, CUSTOMER_ROLE),
    }
    return fetch_one(conn, ApiToken, _SQL.authenticate_token, params)


def token_hash_of(text: str, role: str) -> bytes:
    """Return the hash under which a valid token is stored. ``Bearer`` may precede it."""
    text = text.rsplit(maxsplit=1)[-1]
    if match := _TOKEN_PATTERN.fullmatch(text):
        return _hash_api_token_secret(match[2], role)
    # The prefix keeps the secret part of an ordinary token from passing as a given one.
    return hash_session_token(f"given {text}")


def _hash_api_token_secret(secret: str, role: str) -> bytes:
    """Hash a token's secret. A customer's secret gets a prefix, which stored hashes rely on."""
    if role == CUSTOMER_ROLE:
        return hash_session_token(f"{CUSTOMER_ROLE} {secret}")
    return hash_session_token(secret)


def list_tokens(
    conn: Connection[Any], *, tenant: str | None = None, max_bound: int | None = None
) -> list[ApiToken]:
    """List all tokens or one tenant's, newest first, including revoked and expired ones."""
    params = {"tenant": None if tenant is None else check_tenant_id(tenant), "max_bound": max_bound}
    return fetch_all(conn, ApiToken, _SQL.list_tokens, params)


def revoke_token(conn: Connection[Any], token_id: UUID, *, actor: str) -> ApiToken:
    """Revoke a token. Raise NotFoundError if it is unknown or already revoked."""
    require_transaction(conn)
    token = fetch_one(conn, ApiToken, _SQL.revoke_token, {"id": token_id})
    if token is None:
        raise NotFoundError(f"There is no token {token_id} to revoke.")
    children = [str(child.id) for child in list_descendant_tokens(conn, token_id)]
    details = {"children": children} if children else {}
    _audit_token_change(conn, token, actor, "token.revoke", details)
    return token


def revoke_tokens_named(conn: Connection[Any], name: str, *, actor: str) -> None:
    """Revoke the tokens that have this name and no tenant."""
    for token in list_tokens(conn, max_bound=0):
        if token.name == name and token.revoked_at is None:
            with suppress(NotFoundError):  # a concurrent call has just revoked it
                revoke_token(conn, token.id, actor=actor)


def list_descendant_tokens(conn: Connection[Any], token_id: UUID) -> list[ApiToken]:
    """List the valid tokens that a token created, directly or indirectly, oldest first."""
    return fetch_all(conn, ApiToken, _SQL.list_descendant_tokens, {"id": token_id})


def _resolve_new_token_scopes(
    scopes: Collection[str] | None, parent: ApiToken | None
) -> list[str] | None:
    parent_scopes = parent.scopes if parent else None
    if scopes is None:
        return None if parent_scopes is None else list(parent_scopes)
    if parent_scopes is not None and not set(scopes) <= set(parent_scopes):
        raise InvalidInputError("scopes", f"your token can pass on only {', '.join(parent_scopes)}")
    if not scopes or not set(scopes) <= set(TOKEN_SCOPES):
        raise InvalidInputError(
            "scopes", f"scopes must be one or more of {', '.join(TOKEN_SCOPES)}"
        )
    return [each for each in TOKEN_SCOPES if each in scopes]


def _audit_token_change(
    conn: Connection[Any], token: ApiToken, actor: str, action: str, details: Mapping[str, object]
) -> None:
    params: dict[str, object] = {"name": token.name, "role": token.role, **details}
    if token.scopes is not None:
        params["scopes"] = list(token.scopes)
    if token.tenant is not None:
        params["tenant"] = token.tenant
    log_single_object_action(conn, actor, action, token.id, params)


# Portal links and sessions


@dataclass(frozen=True, slots=True)
class PortalLink:
    """A single-use link that logs in to the portal."""

    url: str = field(repr=False)
    expires_at: datetime


def make_portal_link(
    conn: Connection[Any],
    tenant: str,
    *,
    base_url: str,
    read_only: bool = False,
    expires_in: int = DEFAULT_PORTAL_LINK_TTL_SECONDS,
    session_expires_in: int = SESSION_LIFETIME_SECONDS,
    user: str | None = None,
    user_name: str | None = None,
    user_email: str | None = None,
    tenant_name: str | None = None,
    return_url: str | None = None,
    origins: Collection[str] = (),
    actor: str,
    parent: ApiToken | None = None,
) -> PortalLink:
    """Create a link, with lifetimes in seconds. Raise ConflictError if the tenant was removed.

    Neither the link nor its session outlasts the expiry of ``parent``, the token that makes it.
    ``user`` is the application's id for the person. ``return_url`` must be on one of ``origins``.
    ``tenant_name`` names the tenant, unless an operator has. The person's mail moves to
    ``user_email``, unless the link is read-only.
    """
    require_transaction(conn)
    token = secrets.token_urlsafe(32)
    user = _check_portal_user(user)
    user_name = fit_display_name(user_name)
    if return_url is not None and not return_url.strip():
        return_url = None
    for field_name, value in {"user_name": user_name, "user_email": user_email}.items():
        if value and user is None:
            raise InvalidInputError("user", f"{field_name} needs user, your id for that person")
    if return_url is not None and not is_url_in_origins(return_url, origins):
        raise InvalidInputError(
            "return_url",
            "return_url must be a URL on an origin in FENCEPOST_PORTAL_ORIGINS; add its origin"
            " there, as in https://app.example.com, and restart the dashboard",
        )
    params = {
        "user": user,
        "user_name": user_name,
        "user_email": _usable_address(user_email),
        "tenant_name": fit_display_name(tenant_name),
        "return_url": return_url,
        "token_hash": hash_session_token(token),
        "tenant": check_tenant_id(tenant),
        "role": "viewer" if read_only else "admin",
        "life": timedelta(seconds=expires_in),
        "session_life": timedelta(seconds=session_expires_in),
        "ends_by": parent and parent.expires_at,
    }
    refuse_new_id_with_spaces(conn, tenant)
    if params["tenant_name"]:
        conn.execute(_SQL.adopt_name_of_link, params)
    if user_email and not read_only:
        conn.execute(_SQL.adopt_address_of_link, params)
    row = conn.execute(_SQL.make_portal_link, params).fetchone()
    if row is None:
        raise _tenant_removed_error(tenant)
    guest_id, expires_at = row
    details: dict[str, object] = {"read_only": read_only, "guest": str(guest_id)}
    if user is not None:
        details["user"] = user
    write_audit_entry(
        conn, actor=actor, action="tenant.portal_link", target=tenant, params=details, affected=1
    )
    return PortalLink(f"{base_url}/portal/login/{token}", expires_at)


def end_portal_sessions(
    conn: Connection[Any], tenant: str, *, user: str | None = None, actor: str
) -> int:
    """End the sessions and unused links of a tenant or one of its users. Return their number."""
    require_transaction(conn)
    user_params = {"user": _check_portal_user(user)}
    ended_count = conn.execute(
        _SQL.end_portal_sessions, {"tenant": check_tenant_id(tenant), **user_params}
    ).rowcount
    params = None if user is None else user_params
    write_audit_entry(
        conn, actor=actor, action="tenant.end_sessions", target=tenant, params=params,
        affected=ended_count,
    )  # fmt: skip
    return ended_count


def _usable_address(address: str | None) -> str | None:
    """Return None for an address that we cannot write to. It must not cost a user the portal."""
    try:
        return check_email_address(address, field="user_email")
    except InvalidInputError:
        return None


def _check_portal_user(user: str | None) -> str | None:
    """Validate a person's id. It decides whose sessions end, so it is never cut or left out."""
    if user is None:
        return None
    return check_single_line_text(user, field="user", max_length=MAX_PORTAL_DISPLAY_NAME_LENGTH)


def end_tenant_access(conn: Connection[Any], tenant: str) -> None:
    """End a tenant's tokens, links and sessions.

    The caller must mark the tenant as removed first, so that no more can be created.
    """
    conn.execute(_SQL.end_tenant_access, {"tenant": tenant})


def _tenant_removed_error(tenant: str | None) -> ConflictError:
    return ConflictError(f"The tenant {tenant!r} was removed; create it again first.")
