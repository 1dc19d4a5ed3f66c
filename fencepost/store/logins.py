"""How people get in: by a password under a throttle, or by a link that is good for one login.

Whoever goes on guessing waits longer each time, and nobody is locked out by others who guess:
a browser that its user has logged in from before is throttled for itself alone.
"""

from __future__ import annotations

import hashlib
import ipaddress
import math
import secrets
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row, dict_row, scalar_row

from fencepost.accounts import fold_name, is_password
from fencepost.deliveries.models import Session, User
from fencepost.deliveries.retry import clean_text
from fencepost.errors import NotFoundError
from fencepost.store.audit import log_action, need_transaction
from fencepost.store.queries import load

# Sessions: who is logged in to the dashboard, from where, and until when.
#
# They live in the database, by its clock: every process of the dashboard knows them, none can be
# made up, and one that is ended is ended everywhere.

_SQL = load("logins.sql")
_PARTS: Final = {
    "columns": sql.SQL(load("people.sql").user_columns),
    "is_open": sql.SQL(_SQL.is_open),
}

IDLE: Final = timedelta(minutes=30)
LONGEST: Final = timedelta(hours=12)
_LIMITS: Final = {"idle": IDLE, "longest": LONGEST}
_LONGEST_AGENT: Final = 200


@dataclass(frozen=True, slots=True)
class Client:
    """Where a request came from; None: it does not say.

    Attributes:
        address: numeric, behind our own proxies.
        agent: as the browser called itself.
    """

    address: str | None = None
    agent: str | None = None


NOWHERE: Final = Client()


def open_session(
    conn: Connection[Any], user_id: UUID, *, client: Client = NOWHERE, by_link: bool = False
) -> str:
    """Open a session, and give the text for its cookie; the database has its hash alone.

    Args:
        conn: the caller commits.
        user_id: whose.
        client: where they are.
        by_link: they came without a password, and may choose one.
    """
    conn.execute(_SQL.drop_expired, _LIMITS)
    token = secrets.token_urlsafe(32)
    params = {
        "token_hash": session_key(token),
        "user_id": user_id,
        "address": client.address,
        "agent": clean_text(client.agent or "", limit=_LONGEST_AGENT) or None,
        "by_link": by_link,
    }
    conn.execute(_SQL.open_session, params)
    return token


def read_session(conn: Connection[Any], token: str) -> User | None:
    """Give whose session it is, with the role that they have now; None: it is over, or never was.

    It is over 30 minutes after it was used last, 12 hours after it began, and as soon as the
    user is disabled, or has another role or password.
    """
    query = sql.SQL(_SQL.read_session).format(**_PARTS)
    params = {"token_hash": session_key(token), **_LIMITS}
    with conn.cursor(row_factory=class_row(User)) as cur:
        return cur.execute(query, params).fetchone()


def session_key(token: str) -> bytes:
    """Give what the database knows a session by, from the text of its cookie."""
    return hashlib.sha256(token.encode(errors="surrogatepass")).digest()


def list_open(conn: Connection[Any], keys: Collection[bytes]) -> frozenset[bytes]:
    """Give those of these sessions that are not over; to be asked about prolongs none.

    Args:
        conn: reads only.
        keys: from ``session_key``.
    """
    query = sql.SQL(_SQL.list_open).format(**_PARTS)
    with conn.cursor(row_factory=scalar_row) as cur:
        return frozenset(map(bytes, cur.execute(query, {"token_hashes": list(keys), **_LIMITS})))


def list_sessions(
    conn: Connection[Any], user_id: UUID, *, current: bytes | None = None
) -> list[Session]:
    """List a user's open sessions, the one used last first.

    Args:
        conn: reads only.
        user_id: whose.
        current: the key of the one that asks.
    """
    query = sql.SQL(_SQL.list_sessions).format(**_PARTS)
    params = {"user_id": user_id, "current": current, **_LIMITS}
    with conn.cursor(row_factory=class_row(Session)) as cur:
        return cur.execute(query, params).fetchall()


def log_out(conn: Connection[Any], token: str) -> None:
    """End the session of this cookie, as its owner asks for; one that is over stays over."""
    need_transaction(conn)
    found = conn.execute(_SQL.end_own_session, {"token_hash": session_key(token)}).fetchone()
    if found is not None:
        log_action(conn, actor=f"user {found[1]}", action="user.logout", target=str(found[0]))


def end_session(conn: Connection[Any], user_id: UUID, session_id: UUID, *, actor: str) -> None:
    """End one session of a user from elsewhere; NotFoundError when they have no such one."""
    need_transaction(conn)
    found = conn.execute(_SQL.end_session, {"id": session_id, "user_id": user_id}).fetchone()
    if found is None:
        raise NotFoundError(f"There is no session {session_id}.")
    _log(conn, user_id, actor, 1)


def end_sessions(
    conn: Connection[Any], user_id: UUID, *, actor: str, but: bytes | None = None
) -> int:
    """End all sessions of a user, and links that nobody has used yet; give how many there were.

    Args:
        conn: inside a transaction; the caller commits.
        user_id: whose.
        actor: who ends them.
        but: the key of one that stays.
    """
    need_transaction(conn)
    ended = shut_out(conn, user_id, but=but)
    _log(conn, user_id, actor, ended)
    return ended


def shut_out(conn: Connection[Any], user_id: UUID, *, but: bytes | None = None) -> int:
    """Do what ``end_sessions`` does as a part of another act, which is the one to be logged."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return cast(
            "int", cur.execute(_SQL.end_sessions, {"user_id": user_id, "but": but}).fetchone()
        )


def _log(conn: Connection[Any], user_id: UUID, actor: str, ended: int) -> None:
    log_action(conn, actor=actor, action="user.end_sessions", target=str(user_id), affected=ended)


# How people get in: by a password under a throttle, or by a link that is good for one login.

_COLUMNS = sql.SQL(load("people.sql").user_columns)

LINK_LIFE: Final = timedelta(minutes=15)

_FREE_OF_NAME: Final = 5
_FREE_OF_NETWORK: Final = 20
_LONGEST_WAIT_OF_NAME: Final = 60.0
_LONGEST_WAIT_OF_NETWORK: Final = 600.0
_MEMORY: Final = timedelta(hours=1)

Transactions = Callable[[], AbstractContextManager[Connection[Any]]]
"""Gives a transaction each time, which commits when its block ends well."""


@dataclass(frozen=True, slots=True)
class Device:
    """A browser in which a user has logged in before, as its cookie says.

    Source: OWASP, "Slow down online guessing attacks with device cookies".
    """

    user_id: UUID
    id: str


@dataclass(frozen=True, slots=True)
class Checked:
    """What came of a name and a password.

    Attributes:
        user: who it is; None: nobody.
        password_hash: with which they were right.
        wait_seconds: before the next try is looked at; 0: the name or the password was wrong.
    """

    user: User | None = None
    password_hash: str | None = field(default=None, repr=False)
    wait_seconds: int = 0


@dataclass(frozen=True, slots=True)
class Login:
    """What came of a login: the text for the cookie and who is in, or neither."""

    user: User | None = None
    session: str | None = field(default=None, repr=False)
    wait_seconds: int = 0


def log_in(
    transactions: Transactions,
    name: str,
    password: str,
    *,
    client: Client = NOWHERE,
    device: Device | None = None,
) -> Login:
    """Check a name and a password, and open a session; the arguments are ``check_login``'s.

    Raises:
        OverloadedError: too many passwords are being checked.
    """
    found = check_login(transactions, name, password, client=client, device=device)
    if found.user is None:
        return Login(wait_seconds=found.wait_seconds)
    with transactions() as conn:
        query = sql.SQL(_SQL.confirm_account).format(columns=_COLUMNS)
        same = {"id": found.user.id, "password_hash": found.password_hash}
        with conn.cursor(row_factory=class_row(User)) as cur:
            user = cur.execute(query, same).fetchone()
        return Login() if user is None else Login(user, _enter(conn, user, client, by_link=False))


def check_login(
    transactions: Transactions,
    name: str,
    password: str,
    *,
    client: Client = NOWHERE,
    device: Device | None = None,
) -> Checked:
    """Check a name and a password.

    Tries are counted for the name and for the network (IPv4 /24, IPv6 /64), also for names that
    do not exist; beyond a few failures, each doubles the wait before the next try is looked at.

    Args:
        transactions: none is open while the password is hashed, which takes long on purpose.
        name: as it was typed.
        password: as it was typed.
        client: where they are.
        device: what their browser's cookie says; of another account it counts for nothing.

    Raises:
        OverloadedError: too many passwords are being checked.
    """
    with transactions() as conn:
        need_transaction(conn)
        user, password_hash = _find_account(conn, name)
        if device is not None and user is not None and device.user_id == user.id:
            limits = [(f"device {device.id[:64]}", _FREE_OF_NAME, _LONGEST_WAIT_OF_NAME)]
        else:
            limits = [
                (f"network {_network(client.address)}", _FREE_OF_NETWORK, _LONGEST_WAIT_OF_NETWORK),
                (f"name {fold_name(name)[:200]}", _FREE_OF_NAME, _LONGEST_WAIT_OF_NAME),
            ]
        for subject, free, longest in limits:
            if wait := _take_attempt(conn, subject, free, longest):
                return Checked(wait_seconds=math.ceil(wait))
    if not is_password(password, password_hash):
        return Checked()
    with transactions() as conn:
        # Its own count ends; that of the network loses this one try.
        conn.execute(_SQL.forget_failures, {"subject": limits[-1][0]})
        for subject, *_ in limits[:-1]:
            conn.execute(_SQL.take_back, {"subject": subject})
    return Checked(user, password_hash)


def make_login_link(conn: Connection[Any], user_id: UUID, *, life: timedelta = LINK_LIFE) -> str:
    """Make the secret part of a link that is good for one login; an older one of theirs ends."""
    token = secrets.token_urlsafe(32)
    params = {"token_hash": session_key(token), "user_id": user_id, "life": life}
    conn.execute(_SQL.add_login_link, params)
    return token


def use_login_link(conn: Connection[Any], token: str, *, client: Client = NOWHERE) -> Login:
    """Use a link up, and open a session; nobody's when it was used, has expired, or never was."""
    need_transaction(conn)
    query = sql.SQL(_SQL.use_login_link).format(columns=_COLUMNS)
    with conn.cursor(row_factory=class_row(User)) as cur:
        user = cur.execute(query, {"token_hash": session_key(token)}).fetchone()
    return Login() if user is None else Login(user, _enter(conn, user, client, by_link=True))


def _enter(conn: Connection[Any], user: User, client: Client, *, by_link: bool) -> str:
    conn.execute(_SQL.drop_failures, {"memory": _MEMORY})
    how = {"by": "link" if by_link else "password"}
    log_action(
        conn, actor=f"user {user.name}", action="user.login", target=str(user.id), params=how
    )
    return open_session(conn, user.id, client=client, by_link=by_link)


def _find_account(conn: Connection[Any], name: str) -> tuple[User | None, str | None]:
    query = sql.SQL(_SQL.find_account).format(columns=_COLUMNS)
    with conn.cursor(row_factory=dict_row) as cur:
        found = cur.execute(query, {"name_key": fold_name(name)}).fetchone()
    if found is None:
        return None, None
    password_hash = found.pop("password_hash")
    return User(**found), password_hash


def _take_attempt(conn: Connection[Any], subject: str, free: int, longest: float) -> float:
    """Count one attempt; give the seconds to wait, and count nothing, where it comes too soon."""
    params = {"subject": subject, "free": free, "longest": longest, "memory": _MEMORY}
    with conn.cursor(row_factory=scalar_row) as cur:
        return cast("float", cur.execute(_SQL.take_attempt, params).fetchone())


def _network(address: str | None) -> str:
    try:
        found = ipaddress.ip_address(address or "")
    except ValueError:
        return "unknown"
    if isinstance(found, ipaddress.IPv6Address) and found.ipv4_mapped is not None:
        found = found.ipv4_mapped
    return str(ipaddress.ip_network((found, 24 if found.version == 4 else 64), strict=False))  # noqa: PLR2004
