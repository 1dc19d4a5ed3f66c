"""Dashboard sessions, password logins and single-use login links.

Sessions are stored in the database and expire by its clock, so all processes agree on them. Failed
logins are throttled. A browser that has logged in before has its own throttle, so an attacker
cannot lock its user out.
"""

import hashlib
import ipaddress
import math
import secrets
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final, Literal, cast
from uuid import UUID

from psycopg import Connection, sql

from fencepost.access.identities import SESSION_LIFETIME_SECONDS, normalize_user_name
from fencepost.access.passwords import password_matches
from fencepost.deliveries.retry import escape_and_truncate
from fencepost.errors import NotFoundError
from fencepost.models import Session, User
from fencepost.store.history.audit import require_transaction, write_audit_entry
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import as_dict, fetch_all, fetch_column, fetch_one, fetch_value
from fencepost.store.schema_version import head_revision

_SQL = load_named_statements(
    "access/logins.sql",
    user_columns=load_named_statements("access/identities.sql").user_columns,
    revision=head_revision(),
)

SESSION_IDLE_TIMEOUT: Final = timedelta(minutes=30)
MAX_SESSION_LIFETIME: Final = timedelta(seconds=SESSION_LIFETIME_SECONDS)
_SESSION_TIMEOUT_PARAMS: Final = {"idle": SESSION_IDLE_TIMEOUT, "longest": MAX_SESSION_LIFETIME}
_MAX_USER_AGENT_LENGTH: Final = 200

LOGIN_LINK_LIFETIME: Final = timedelta(minutes=15)

_UNTHROTTLED_TRIES_PER_NAME: Final = 5
_UNTHROTTLED_TRIES_PER_NETWORK: Final = 20
_MAX_NAME_LOCKOUT_SECONDS: Final = 60.0
_MAX_NETWORK_LOCKOUT_SECONDS: Final = 600.0
_FAILED_LOGIN_RETENTION: Final = timedelta(hours=1)
MAX_FAILED_LOGINS_AUDITED_PER_HOUR: Final = 10

TransactionFactory = Callable[[], AbstractContextManager[Connection[Any]]]
"""Opens a new transaction, which commits if its block succeeds."""


@dataclass(frozen=True, slots=True)
class HttpClientInfo:
    """The IP address (resolved through trusted proxies) and user agent of a request, if known."""

    address: str | None = None
    agent: str | None = None


UNKNOWN_CLIENT: Final = HttpClientInfo()


@dataclass(frozen=True, slots=True)
class PortalGuest:
    """A visitor who used a portal link. Guests have no account."""

    id: UUID
    tenant: str
    role: str
    user: str | None = None  # the application's id for this person
    user_name: str | None = None
    tenant_name: str | None = None
    return_url: str | None = None
    link_hash: bytes | None = field(default=None, repr=False)
    user_email: str | None = field(default=None, repr=False)
    # Whether they have asked for the tenant's mail. None without an address or a mail server.
    mail: Literal["on", "off", "contact"] | None = None

    @property
    def name(self) -> str:
        """The guest's name in the audit log, such as ``acme/u17 (Dana Kim)``."""
        name = self.tenant if self.user is None else f"{self.tenant}/{self.user}"
        return f"{name} ({self.user_name})" if self.user_name else name


def open_session(
    conn: Connection[Any],
    user_id: UUID,
    *,
    client: HttpClientInfo = UNKNOWN_CLIENT,
    by_link: bool = False,
) -> str:
    """Open a session and return its cookie token, of which only a hash is stored.

    ``by_link`` marks a login without a password, after which the user may set one.
    """
    conn.execute(_SQL.delete_expired_sessions_and_links, _SESSION_TIMEOUT_PARAMS)
    token = secrets.token_urlsafe(32)
    params = {
        "token_hash": hash_session_token(token),
        "user_id": user_id,
        "address": client.address,
        "agent": escape_and_truncate(client.agent or "", limit=_MAX_USER_AGENT_LENGTH) or None,
        "by_link": by_link,
    }
    conn.execute(_SQL.open_session, params)
    return token


def read_session(conn: Connection[Any], token: str) -> User | None:
    """Return the session's user with their current role, or None if it is unknown or has ended.

    It ends after ``SESSION_IDLE_TIMEOUT`` without use, after ``MAX_SESSION_LIFETIME`` in total, and
    when the user is disabled or their role or password changes.
    """
    params = {"token_hash": hash_session_token(token), **_SESSION_TIMEOUT_PARAMS}
    return fetch_one(conn, User, _SQL.read_session, params)


def read_guest_session(conn: Connection[Any], token: str) -> PortalGuest | None:
    """Return a portal session's guest. The session has a fixed lifetime and no idle timeout."""
    return fetch_one(
        conn,
        PortalGuest,
        _SQL.read_guest_session,
        {"token_hash": hash_session_token(token)},
    )


def hash_session_token(token: str) -> bytes:
    """Return the hash under which a token is stored."""
    return hashlib.sha256(token.encode(errors="surrogatepass")).digest()


def query_valid_token_hashes(token_hashes: Collection[bytes]) -> tuple[sql.SQL, dict[str, Any]]:
    """Return a query and its parameters for the sessions and bound tokens that are still valid."""
    params = {"token_hashes": list(token_hashes), **_SESSION_TIMEOUT_PARAMS}
    return sql.SQL(_SQL.query_valid_token_hashes), params


def list_sessions(
    conn: Connection[Any], user_id: UUID, *, current: bytes | None = None
) -> list[Session]:
    """List a user's open sessions, last used first. ``current`` is the caller's token hash."""
    params = {"user_id": user_id, "current": current, **_SESSION_TIMEOUT_PARAMS}
    return fetch_all(conn, Session, _SQL.list_sessions, params)


def log_out(conn: Connection[Any], token: str) -> None:
    """End the session with this token, if it exists."""
    require_transaction(conn)
    params = {"token_hash": hash_session_token(token)}
    row = conn.execute(_SQL.end_own_session, params).fetchone()
    if row is not None:
        write_audit_entry(conn, actor=f"user {row[1]}", action="user.logout", target=str(row[0]))
    elif guest := fetch_one(conn, PortalGuest, _SQL.end_guest_session, params):
        _log_portal_guest_action(conn, guest, "guest.logout")


def end_session(conn: Connection[Any], user_id: UUID, session_id: UUID, *, actor: str) -> None:
    """End one of a user's sessions, or raise NotFoundError."""
    require_transaction(conn)
    row = conn.execute(_SQL.end_session, {"id": session_id, "user_id": user_id}).fetchone()
    if row is None:
        raise NotFoundError(f"There is no session {session_id}.")
    write_audit_entry(
        conn, actor=actor, action="user.end_sessions", target=str(user_id), affected=1
    )


def end_user_sessions(
    conn: Connection[Any], user_id: UUID, *, actor: str, but: bytes | None = None
) -> int:
    """End a user's sessions and login links, and audit that. Return the number of sessions."""
    require_transaction(conn)
    ended_count = delete_sessions_and_links(conn, user_id, keep_token_hash=but)
    write_audit_entry(
        conn, actor=actor, action="user.end_sessions", target=str(user_id), affected=ended_count
    )
    return ended_count


def delete_sessions_and_links(
    conn: Connection[Any], user_id: UUID, *, keep_token_hash: bytes | None = None
) -> int:
    """Delete a user's login links and sessions, and return the number of sessions deleted.

    The session whose token hash is given, if any, is kept.
    """
    return cast(
        "int",
        fetch_value(
            conn, _SQL.delete_sessions_and_links, {"user_id": user_id, "but": keep_token_hash}
        ),
    )


# Logging in


@dataclass(frozen=True, slots=True)
class RememberedDevice:
    """A browser that a user has logged in from before, identified by a cookie.

    Source: OWASP, "Slow down online guessing attacks with device cookies".
    """

    user_id: UUID
    id: str


@dataclass(frozen=True, slots=True)
class PasswordCheckResult:
    """The result of a password check: the user, a wait if throttled, or neither if it is wrong."""

    user: User | None = None
    password_hash: str | None = field(default=None, repr=False)
    wait_seconds: int = 0


@dataclass(frozen=True, slots=True)
class LoginResult:
    """The result of a login. On success it has the session token, and the user or guest."""

    user: User | None = None
    session: str | None = field(default=None, repr=False)
    wait_seconds: int = 0
    tenant: str | None = None
    role: str | None = None  # set only for a guest, who came by a portal link
    return_url: str | None = None


def log_in(
    transactions: TransactionFactory,
    name: str,
    password: str,
    *,
    client: HttpClientInfo = UNKNOWN_CLIENT,
    device: RememberedDevice | None = None,
) -> LoginResult:
    """Check credentials with ``check_name_and_password`` and open a session."""
    result = check_name_and_password(transactions, name, password, client=client, device=device)
    if result.user is None:
        return LoginResult(wait_seconds=result.wait_seconds)
    with transactions() as conn:
        params = {"id": result.user.id, "password_hash": result.password_hash}
        user = fetch_one(conn, User, _SQL.lock_user_if_password_unchanged, params)
        if user is None:
            return LoginResult()
        return open_audited_session(conn, user, client, by="password")


def check_name_and_password(
    transactions: TransactionFactory,
    name: str,
    password: str,
    *,
    client: HttpClientInfo = UNKNOWN_CLIENT,
    device: RememberedDevice | None = None,
) -> PasswordCheckResult:
    """Check a name and password. No transaction is open during the slow password hash.

    Attempts are counted per name, even an unknown one, and per network (IPv4 /24, IPv6 /64), or
    only per ``device`` if it belongs to this user. After a few failures, each one doubles the wait.

    Raises:
        OverloadedError: too many passwords are being checked.
    """
    with transactions() as conn:
        require_transaction(conn)
        user, password_hash = _find_user_and_password_hash(conn, name)
        if device is not None and user is not None and device.user_id == user.id:
            limits = [
                (f"device {device.id[:64]}", _UNTHROTTLED_TRIES_PER_NAME, _MAX_NAME_LOCKOUT_SECONDS)
            ]
        else:
            limits = [
                (
                    f"network {_subnet_of(client.address)}",
                    _UNTHROTTLED_TRIES_PER_NETWORK,
                    _MAX_NETWORK_LOCKOUT_SECONDS,
                ),
                (
                    f"name {normalize_user_name(name)[:200]}",
                    _UNTHROTTLED_TRIES_PER_NAME,
                    _MAX_NAME_LOCKOUT_SECONDS,
                ),
            ]
        for subject, free_tries, max_wait_seconds in limits:
            if wait := _throttle_login_attempt(conn, subject, free_tries, max_wait_seconds):
                return PasswordCheckResult(wait_seconds=math.ceil(wait))
    if not password_matches(password, password_hash):
        with transactions() as conn:
            reason = "wrong password" if user else "unknown name"
            _audit_failed_login(conn, user, by="password", reason=reason)
        return PasswordCheckResult()
    with transactions() as conn:
        # On success, reset the failure count of the user name or the known browser (device). From
        # the count of the client's subnet, remove only this login attempt.
        conn.execute(_SQL.clear_login_failures, {"subject": limits[-1][0]})
        for subject, *_ in limits[:-1]:
            conn.execute(_SQL.decrement_login_failures, {"subject": subject})
    return PasswordCheckResult(user, password_hash)


def make_login_link_token(
    conn: Connection[Any], user_id: UUID, *, life: timedelta = LOGIN_LINK_LIFETIME
) -> str:
    """Return the token for a single-use login link, replacing the user's previous link."""
    token = secrets.token_urlsafe(32)
    params = {"token_hash": hash_session_token(token), "user_id": user_id, "life": life}
    conn.execute(_SQL.make_login_link_token, params)
    return token


def redeem_login_link(
    conn: Connection[Any], token: str, *, client: HttpClientInfo = UNKNOWN_CLIENT
) -> LoginResult:
    """Redeem a link and open a session. An unknown, used or expired link yields no session."""
    require_transaction(conn)
    user = fetch_one(conn, User, _SQL.redeem_login_link, {"token_hash": hash_session_token(token)})
    if user is None:
        _audit_failed_login(conn, None, by="link", reason="unknown, used or expired link")
        return LoginResult()
    return open_audited_session(conn, user, client, by="link")


def _audit_failed_login(conn: Connection[Any], user: User | None, *, by: str, reason: str) -> None:
    """Record a few failures an hour for each user, and as many for all unknown names together.

    An unknown name is not stored, because it may be a password in the wrong field.
    """
    target = str(user.id) if user else "-"
    recent = fetch_value(conn, _SQL.count_audited_login_failures, {"target": target}) or 0
    if recent < MAX_FAILED_LOGINS_AUDITED_PER_HOUR:
        write_audit_entry(
            conn,
            actor=f"user {user.name}" if user else "unknown",
            action="user.login",
            target=target,
            params={"by": by, "denied": reason},
            outcome="denied",
        )


def is_portal_link_usable(conn: Connection[Any], token: str) -> bool:
    """Return whether a portal link can still be used, without using it."""
    return bool(
        fetch_column(conn, _SQL.find_usable_portal_link, {"link_hash": hash_session_token(token)})
    )


def redeem_portal_link(conn: Connection[Any], token: str) -> LoginResult:
    """Redeem a portal link and open a guest session. An invalid link yields no session."""
    require_transaction(conn)
    session = secrets.token_urlsafe(32)
    params = {"link_hash": hash_session_token(token), "token_hash": hash_session_token(session)}
    guest = fetch_one(conn, PortalGuest, _SQL.redeem_portal_link, params)
    if guest is None:
        return LoginResult()
    _log_portal_guest_action(conn, guest, "guest.login")
    return LoginResult(
        session=session, tenant=guest.tenant, role=guest.role, return_url=guest.return_url
    )


def _log_portal_guest_action(conn: Connection[Any], guest: PortalGuest, action: str) -> None:
    write_audit_entry(
        conn, actor=f"guest {guest.name}", action=action, target=str(guest.id), tenant=guest.tenant
    )


def open_audited_session(
    conn: Connection[Any],
    user: User,
    client: HttpClientInfo,
    *,
    by: Literal["password", "link", "sso"],
) -> LoginResult:
    """Open a session for an authenticated user, and record the login in the audit log."""
    conn.execute(_SQL.delete_old_login_failures, {"memory": _FAILED_LOGIN_RETENTION})
    params = {"by": by}
    write_audit_entry(
        conn, actor=f"user {user.name}", action="user.login", target=str(user.id), params=params
    )
    return LoginResult(user, open_session(conn, user.id, client=client, by_link=by == "link"))


def _find_user_and_password_hash(
    conn: Connection[Any], name: str
) -> tuple[User | None, str | None]:
    row = fetch_one(
        conn, as_dict, _SQL.find_user_and_password_hash, {"name_key": normalize_user_name(name)}
    )
    if row is None:
        return None, None
    password_hash = row.pop("password_hash")
    return User(**row), password_hash


def _throttle_login_attempt(
    conn: Connection[Any], subject: str, free_tries: int, max_wait_seconds: float
) -> float:
    """Count a login attempt and return 0. If throttled, only return the seconds to wait."""
    params = {
        "subject": subject,
        "free": free_tries,
        "longest": max_wait_seconds,
        "memory": _FAILED_LOGIN_RETENTION,
    }
    return cast("float", fetch_value(conn, _SQL.throttle_login_attempt, params))


def _subnet_of(address: str | None) -> str:
    try:
        ip = ipaddress.ip_address(address or "")
    except ValueError:
        return "unknown"
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
        ip = ip.ipv4_mapped
    prefix_length = 24 if ip.version == 4 else 64  # noqa: PLR2004
    return str(ipaddress.ip_network((ip, prefix_length), strict=False))
