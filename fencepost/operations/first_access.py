"""The first administrator and API token, from secrets in the settings or for ``up`` to print.

Users and tokens are never deleted. So those of the settings stay disabled or revoked.
"""

from contextlib import suppress
from datetime import timedelta
from typing import Final

from fencepost.access.identities import check_user_name
from fencepost.access.passwords import hash_password, hash_random_password
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError, SettingsError
from fencepost.models import User
from fencepost.operations.context import OperationContext
from fencepost.operations.users import make_login_link
from fencepost.store.access import identities
from fencepost.store.access.logins import LOGIN_LINK_LIFETIME

ADMIN_USERNAME: Final = "admin"
_PRINTED_API_TOKEN_LIFETIME: Final = timedelta(days=1)
_TOKEN_NAME: Final = "FENCEPOST_ADMIN_TOKEN"  # noqa: S105  # its name, not its text


def ensure_admin(ctx: OperationContext, name: str, password: str) -> str:
    """Add an admin unless a user has this name, and return a sentence that says what happened."""
    try:
        name = check_user_name(name)
        is_added = not _find_user(ctx, name) and _add_admin(ctx, name, hash_password(password))
    except InvalidInputError as error:
        raise SettingsError(f"FENCEPOST_ADMIN_{error.field.upper()}: {error}") from None
    if is_added:
        return f"Added the user {name}, with the password in FENCEPOST_ADMIN_PASSWORD."
    return f"The user {name} exists, and keeps their password and role."


def _find_user(ctx: OperationContext, name: str) -> User | None:
    with suppress(NotFoundError):
        return identities.get_user_by_name(ctx.conn, name)
    return None


def _add_admin(ctx: OperationContext, name: str, password_hash: str) -> bool:
    # A conflict means that a concurrent run has just added them.
    with ctx.audited_transaction("user.add") as (conn, actor), suppress(ConflictError):
        identities.add_user(conn, name, password_hash=password_hash, role="admin", actor=actor)
        return True
    return False


def ensure_token(ctx: OperationContext, text: str) -> str:
    """Make ``text`` an admin's token unless it ever was one. Return a sentence that says so."""
    if token := identities.find_given_token(ctx.conn, text):
        if token.revoked_at:
            return f"{_TOKEN_NAME} was revoked; for a new token, give it a new value."
    else:
        with ctx.audited_transaction("token.create") as (conn, actor):
            if identities.add_given_token(conn, _TOKEN_NAME, text, actor=actor):
                return f"Added {_TOKEN_NAME}. Any earlier value works until you revoke it."
    return f"{_TOKEN_NAME} is a token already."


def add_admin_if_first_user(ctx: OperationContext) -> bool:
    """Add the admin if there is no user. Return whether they are the only one, and enabled."""
    if not identities.list_users(ctx.conn):
        _add_admin(ctx, ADMIN_USERNAME, hash_random_password())
    users = identities.list_users(ctx.conn)
    return [(each.name, each.disabled_at) for each in users] == [(ADMIN_USERNAME, None)]


def issue_admin_link(ctx: OperationContext) -> str:
    """Return the token of a link with which the admin logs in and chooses a password."""
    return make_login_link(ctx, identities.get_user_by_name(ctx.conn, ADMIN_USERNAME).id)


def issue_printed_access(ctx: OperationContext, token_name: str) -> tuple[str, str]:
    """Return the admin's login link, and an API token that replaces the last start's."""
    actor = ctx.caller.name
    with ctx.transaction() as conn:
        user = _find_user(ctx, ADMIN_USERNAME) or identities.add_user(
            conn, ADMIN_USERNAME, password_hash=hash_random_password(), role="admin", actor=actor
        )
        link = identities.issue_audited_login_link(
            conn, user.id, actor=actor, life=LOGIN_LINK_LIFETIME
        )
        identities.revoke_tokens_named(conn, token_name, actor=actor)
        _, token = identities.create_token(
            conn, token_name, role="admin", life=_PRINTED_API_TOKEN_LIFETIME, actor=actor
        )
    return link, token


def revoke_printed_token(ctx: OperationContext, token_name: str) -> None:
    """Revoke the token that an earlier start on this database printed."""
    with ctx.transaction() as conn:
        identities.revoke_tokens_named(conn, token_name, actor=ctx.caller.name)
