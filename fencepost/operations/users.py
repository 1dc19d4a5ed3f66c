"""What an admin does with the dashboard's users. Each change to a user ends their sessions."""

from collections.abc import Callable
from uuid import UUID

from fencepost.access.passwords import hash_random_password
from fencepost.models import User
from fencepost.operations.context import OperationContext
from fencepost.store.access import identities, logins


def add_user(ctx: OperationContext, name: str, role: str, password_hash: str) -> User:
    """Add a user who has chosen a password."""
    params = {"name": name, "role": role}
    with ctx.audited_transaction("user.add", request_params=params) as (conn, actor):
        return identities.add_user(conn, name, password_hash=password_hash, role=role, actor=actor)


def invite_user(ctx: OperationContext, name: str, role: str) -> tuple[User, str]:
    """Add a user without a password. Return them and the token of their login link."""
    unusable_hash = hash_random_password()
    params = {"name": name, "role": role}
    with ctx.audited_transaction("user.add", request_params=params) as (conn, actor):
        user = identities.add_user(conn, name, password_hash=unusable_hash, role=role, actor=actor)
        return user, identities.issue_audited_login_link(conn, user.id, actor=actor)


def set_role(
    ctx: OperationContext, id_: UUID, role: str, *, check: Callable[[User], None] | None = None
) -> User:
    """Change a user's role, unless they are the last admin or use single sign-on."""
    params = {"role": role}
    with ctx.audited_transaction("user.set_role", id_, request_params=params) as (conn, actor):
        return identities.set_role(conn, id_, role, actor=actor, check=check)


def set_password(ctx: OperationContext, id_: UUID, password_hash: str) -> User:
    """Replace a user's password, unless they use single sign-on."""
    with ctx.audited_transaction("user.set_password", id_) as (conn, actor):
        return identities.set_password(conn, id_, password_hash, actor=actor)


def reset_password(ctx: OperationContext, id_: UUID) -> tuple[User, str]:
    """Clear a user's password. Return them and the token of their login link."""
    unusable_hash = hash_random_password()
    with ctx.audited_transaction("user.reset_password", id_) as (conn, actor):
        return identities.reset_password(conn, id_, unusable_hash, actor=actor)


def make_login_link(ctx: OperationContext, id_: UUID) -> str:
    """Return the token of a login link, which replaces the user's previous one."""
    with ctx.audited_transaction("user.make_link", id_) as (conn, actor):
        return identities.issue_audited_login_link(conn, id_, actor=actor)


def disable_user(ctx: OperationContext, id_: UUID) -> User:
    """Disable a user, unless they are the last admin."""
    with ctx.audited_transaction("user.disable", id_) as (conn, actor):
        return identities.disable_user(conn, id_, actor=actor)


def enable_user(ctx: OperationContext, id_: UUID) -> User:
    """Enable a disabled user."""
    with ctx.audited_transaction("user.enable", id_) as (conn, actor):
        return identities.enable_user(conn, id_, actor=actor)


def end_sessions(ctx: OperationContext, id_: UUID, only: UUID | None = None) -> tuple[User, int]:
    """End all of a user's sessions, or only one. Return the user and how many ended."""
    with ctx.audited_transaction("user.end_sessions", id_) as (conn, actor):
        user = identities.get_user_by_id(conn, id_)
        if only is None:
            return user, logins.end_user_sessions(conn, id_, actor=actor)
        logins.end_session(conn, id_, only, actor=actor)
        return user, 1
