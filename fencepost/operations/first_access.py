"""The first administrator and API token, from secrets in the settings.

Users and tokens are never deleted. So neither comes back after it was disabled or revoked.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from fencepost.access.accounts import check_user_name, hash_password
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError, SettingsError
from fencepost.operations.context import OperationContext
from fencepost.store.access import accounts

_TOKEN_NAME: Final = "FENCEPOST_ADMIN_TOKEN"  # noqa: S105  # its name, not its text


def ensure_admin(ctx: OperationContext, name: str, password: str) -> str:
    """Add an admin unless a user has this name, and return a sentence that says what happened."""
    try:
        name = check_user_name(name)
        is_added = not _has_user(ctx, name) and _add_admin(ctx, name, hash_password(password))
    except InvalidInputError as error:
        raise SettingsError(f"FENCEPOST_ADMIN_{error.field.upper()}: {error}") from None
    if is_added:
        return f"Added the user {name}, with the password in FENCEPOST_ADMIN_PASSWORD."
    return f"The user {name} exists, and keeps their password and role."


def _has_user(ctx: OperationContext, name: str) -> bool:
    with suppress(NotFoundError):
        return bool(accounts.get_user_by_name(ctx.conn, name))
    return False


def _add_admin(ctx: OperationContext, name: str, password_hash: str) -> bool:
    # A conflict means that a concurrent run has just added them.
    with ctx.audited_transaction("user.add") as (conn, actor), suppress(ConflictError):
        accounts.add_user(conn, name, password_hash=password_hash, role="admin", actor=actor)
        return True
    return False


def ensure_token(ctx: OperationContext, text: str) -> str:
    """Make ``text`` an admin's token unless it ever was one. Return a sentence that says so."""
    if token := accounts.find_given_token(ctx.conn, text):
        if token.revoked_at:
            return f"{_TOKEN_NAME} was revoked; for a new token, give it a new value."
    else:
        with ctx.audited_transaction("token.create") as (conn, actor):
            if accounts.add_given_token(conn, _TOKEN_NAME, text, actor=actor):
                return f"Added {_TOKEN_NAME}. Any earlier value works until you revoke it."
    return f"{_TOKEN_NAME} is a token already."
