"""Users: who may log in, and as what. Each change needs a transaction, and is logged in it.

Whoever gets another role or password, or is shut out, is logged out everywhere: no browser keeps
what it was given under the old one.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Collection
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row, scalar_row

from fencepost.accounts import (
    LONGEST_NAME,
    LONGEST_TOKEN_DAYS,
    ROLES,
    SCOPES,
    check_name,
    fold_name,
)
from fencepost.deliveries.models import ApiToken, User
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.store.audit import log_action, need_transaction
from fencepost.store.logins import make_login_link, shut_out
from fencepost.store.queries import load
from fencepost.text import check_line

_SQL = load("people.sql")
_COLUMNS = sql.SQL(_SQL.user_columns)

INVITATION_LIFE: Final = timedelta(days=1)


def check_role(role: object) -> str:
    """Accept a role. InvalidInputError names ``role``."""
    if not isinstance(role, str) or role not in ROLES:
        raise InvalidInputError("role", f"role must be one of {', '.join(ROLES)}")
    return role


def add_user(
    conn: Connection[Any], name: str, *, password_hash: str, role: str, actor: str
) -> User:
    """Add a user.

    Args:
        conn: inside a transaction; the caller commits.
        name: as it will be shown; it is compared without regard to case or look-alike letters.
        password_hash: from ``passwords.hash_password``, or ``hash_nothing`` for who gets a link.
        role: viewer, operator or admin.
        actor: who adds them.

    Raises:
        ConflictError: there is one of that name.
        InvalidInputError: ``name`` or ``role``.
    """
    need_transaction(conn)
    shown, role = check_name(name), check_role(role)
    params = {
        "name": shown,
        "name_key": fold_name(shown),
        "password_hash": password_hash,
        "role": role,
    }
    added = _run(conn, _SQL.add_user, params)
    if added is None:
        raise ConflictError(f"There is a user named {shown!r} already.")
    _audit_user(conn, added, actor, "user.add", role=role)
    return added


def list_users(conn: Connection[Any]) -> list[User]:
    """List all users by name, disabled ones too."""
    query = sql.SQL(_SQL.list_users).format(columns=_COLUMNS)
    with conn.cursor(row_factory=class_row(User)) as cur:
        return cur.execute(query).fetchall()


def get_user(conn: Connection[Any], user_id: UUID) -> User:
    """Give one user; NotFoundError when there is none with this id."""
    return _require(_run(conn, _SQL.get_user, {"id": user_id}), user_id)


def find_user(conn: Connection[Any], name: str) -> User:
    """Give the user of this name; NotFoundError when there is none."""
    found = _run(conn, _SQL.find_user, {"name_key": fold_name(name)})
    if found is None:
        raise NotFoundError(f"There is no user named {name!r}.")
    return found


def set_role(conn: Connection[Any], user_id: UUID, role: str, *, actor: str) -> User:
    """Give a user another role, and log them out; the same role changes nothing.

    Raises:
        NotFoundError: there is none with this id.
        ConflictError: they are the last admin.
        InvalidInputError: ``role``.
    """
    role = check_role(role)
    was = _lock(conn, user_id, takes_admin=role != "admin")
    if was.role == role:
        return was
    changed = _change(conn, user_id, role=role)
    _audit_user(conn, changed, actor, "user.set_role", role=role, was=was.role)
    return changed


def set_password(conn: Connection[Any], user_id: UUID, password_hash: str, *, actor: str) -> User:
    """Give a user another password, and log them out; NotFoundError when there is none."""
    _lock(conn, user_id)
    changed = _change(conn, user_id, password_hash=password_hash)
    _audit_user(conn, changed, actor, "user.set_password")
    return changed


def make_link(
    conn: Connection[Any], user_id: UUID, *, actor: str, life: timedelta = INVITATION_LIFE
) -> str:
    """Make the secret part of a link by which a user comes in once, and may choose a password.

    Raises:
        NotFoundError: there is none with this id.
        ConflictError: they are disabled.
    """
    found = _lock(conn, user_id)
    if found.disabled_at is not None:
        raise ConflictError(f"{found.name} is disabled; enable them first.")
    _audit_user(conn, found, actor, "user.make_link")
    return make_login_link(conn, user_id, life=life)


def reset_password(
    conn: Connection[Any], user_id: UUID, password_hash: str, *, actor: str
) -> tuple[User, str]:
    """Take a user's password away, log them out, and make a link by which they choose another.

    Args:
        conn: inside a transaction; the caller commits.
        user_id: whose.
        password_hash: of what nobody knows: from ``passwords.hash_nothing``.
        actor: who resets it.

    Returns:
        The user, and what ``make_link`` gives.

    Raises:
        NotFoundError: there is none with this id.
        ConflictError: they are disabled.
    """
    _lock(conn, user_id)
    changed = _change(conn, user_id, password_hash=password_hash)
    _audit_user(conn, changed, actor, "user.reset_password")
    return changed, make_link(conn, user_id, actor=actor)


def disable_user(conn: Connection[Any], user_id: UUID, *, actor: str) -> User:
    """Shut a user out, and log them out.

    Raises:
        NotFoundError: there is none with this id.
        ConflictError: they are the last admin.
    """
    _lock(conn, user_id, takes_admin=True)
    changed = _change(conn, user_id, disabled=True)
    _audit_user(conn, changed, actor, "user.disable")
    return changed


def enable_user(conn: Connection[Any], user_id: UUID, *, actor: str) -> User:
    """Let a disabled user in again; NotFoundError when there is none with this id."""
    _lock(conn, user_id)
    changed = _change(conn, user_id, disabled=False)
    _audit_user(conn, changed, actor, "user.enable")
    return changed


def _lock(conn: Connection[Any], user_id: UUID, *, takes_admin: bool = False) -> User:
    """Keep others from changing a user, and the last admin from ceasing to be one."""
    need_transaction(conn)
    if takes_admin:
        with conn.cursor(row_factory=scalar_row) as cur:
            admins = cur.execute(_SQL.lock_admins).fetchall()
        if admins == [user_id]:
            raise ConflictError("They are the last admin; make somebody else one first.")
    return _require(_run(conn, _SQL.lock_user, {"id": user_id}), user_id)


def _change(
    conn: Connection[Any],
    user_id: UUID,
    *,
    role: str | None = None,
    password_hash: str | None = None,
    disabled: bool | None = None,
) -> User:
    params = {"id": user_id, "role": role, "password_hash": password_hash, "disabled": disabled}
    changed = _require(_run(conn, _SQL.change_user, params), user_id)
    shut_out(conn, user_id)
    return changed


def _run(conn: Connection[Any], query: str, params: dict[str, Any]) -> User | None:
    with conn.cursor(row_factory=class_row(User)) as cur:
        return cur.execute(sql.SQL(query).format(columns=_COLUMNS), params).fetchone()


def _require(found: User | None, user_id: UUID) -> User:
    if found is None:
        raise NotFoundError(f"There is no user {user_id}.")
    return found


def _audit_user(conn: Connection[Any], found: User, actor: str, action: str, **asked: str) -> None:
    params = {"name": found.name, **asked}
    log_action(conn, actor=actor, action=action, target=str(found.id), params=params, affected=1)


# Tokens for programs: ``fp_``, an id, and 256 random bits that are shown once.

_FORM: Final = re.compile(r"fp_([0-9a-f]{32})_([A-Za-z0-9_-]{43})")
_LONGEST_LIFE: Final = timedelta(days=LONGEST_TOKEN_DAYS)


def create_token(
    conn: Connection[Any],
    name: str,
    *,
    role: str,
    scopes: Collection[str] | None = None,
    life: timedelta | None = None,
    actor: str,
) -> tuple[ApiToken, str]:
    """Make a token.

    Args:
        conn: inside a transaction; the caller commits.
        name: what it is for; it stands in the log of actions.
        role: viewer, operator or admin.
        scopes: those of ``SCOPES`` that it is for; None: all that its role may.
        life: until it expires; None: it does not.
        actor: who makes it.

    Returns:
        The token's record, and its text, which is shown this once.

    Raises:
        InvalidInputError: ``name``, ``role``, ``scopes`` or ``life``.
    """
    need_transaction(conn)
    if life is not None and not timedelta(0) < life <= _LONGEST_LIFE:
        raise InvalidInputError(
            "life", f"life must be above 0 and at most {LONGEST_TOKEN_DAYS} days"
        )
    secret = secrets.token_urlsafe(32)
    params = {
        "name": check_line(name, field="name", longest=LONGEST_NAME),
        "role": check_role(role),
        "scopes": _check_scopes(scopes),
        "secret_hash": _hash(secret),
        "life": life,
    }
    with conn.cursor(row_factory=class_row(ApiToken)) as cur:
        made = cur.execute(_SQL.add_token, params).fetchone()
    if made is None:
        raise AssertionError("INSERT … RETURNING gave no row")
    _audit_token(conn, made, actor, "token.create")
    return made, f"fp_{made.id.hex}_{secret}"


def read_token(conn: Connection[Any], text: str) -> ApiToken | None:
    """Give the token of an ``Authorization`` header; None: unknown, revoked or expired.

    Looked up by hash, so that the time it takes tells nothing about the secret. When it was
    last used is written once a minute; the caller commits.
    """
    form = _FORM.fullmatch(text)
    if form is None:
        return None
    params = {"id": UUID(form[1]), "secret_hash": _hash(form[2])}
    with conn.cursor(row_factory=class_row(ApiToken)) as cur:
        return cur.execute(_SQL.read_token, params).fetchone()


def list_tokens(conn: Connection[Any]) -> list[ApiToken]:
    """List all tokens, the newest first, revoked and expired ones too."""
    with conn.cursor(row_factory=class_row(ApiToken)) as cur:
        return cur.execute(_SQL.list_tokens).fetchall()


def revoke_token(conn: Connection[Any], token_id: UUID, *, actor: str) -> ApiToken:
    """End a token at once.

    Raises:
        NotFoundError: there is none with this id that is not revoked already.
    """
    need_transaction(conn)
    with conn.cursor(row_factory=class_row(ApiToken)) as cur:
        found = cur.execute(_SQL.revoke_token, {"id": token_id}).fetchone()
    if found is None:
        raise NotFoundError(f"There is no token {token_id} to revoke.")
    _audit_token(conn, found, actor, "token.revoke")
    return found


def _check_scopes(scopes: Collection[str] | None) -> list[str] | None:
    if scopes is None:
        return None
    if not scopes or not set(scopes) <= set(SCOPES):
        raise InvalidInputError("scopes", f"scopes must be some of {', '.join(SCOPES)}")
    return [each for each in SCOPES if each in scopes]


def _hash(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


def _audit_token(conn: Connection[Any], found: ApiToken, actor: str, action: str) -> None:
    params: dict[str, object] = {"name": found.name, "role": found.role}
    if found.scopes is not None:
        params["scopes"] = list(found.scopes)
    log_action(conn, actor=actor, action=action, target=str(found.id), params=params, affected=1)
