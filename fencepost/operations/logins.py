"""Logging in and out, and what users do with their own password and sessions.

A login has no caller yet, so nothing here is an ``audited_transaction``.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final
from uuid import UUID

from fencepost.access.passwords import hash_password
from fencepost.deliveries.retry import escape_and_truncate
from fencepost.errors import ForbiddenError, InvalidInputError
from fencepost.models import Session, User
from fencepost.operations.context import OperationContext
from fencepost.store.access import identities, logins
from fencepost.store.access.logins import HttpClientInfo, LoginResult, PortalGuest, RememberedDevice
from fencepost.store.history.audit import write_audit_entry

if TYPE_CHECKING:
    from fencepost.access.oidc import AuthenticatedUser

TOO_MANY_ATTEMPTS_MESSAGE: Final = "Too many attempts. Wait {seconds} s, then try again."
_MAX_CLAIM_VALUES_LOGGED: Final = 20


@dataclass(frozen=True, slots=True)
class Browser:
    """Where a request comes from, and what its cookies hold."""

    client: HttpClientInfo
    device: RememberedDevice | None
    session: str | None = field(repr=False)

    @property
    def session_hash(self) -> bytes | None:
        """The database key of its session."""
        return logins.hash_session_token(self.session) if self.session else None


def log_in(ctx: OperationContext, browser: Browser, name: str, password: str) -> LoginResult:
    """Log in by password."""
    login = logins.log_in(
        ctx.transaction, name, password, client=browser.client, device=browser.device
    )
    if login.session:
        log_out(ctx, browser)
    return login


def log_in_by_link(ctx: OperationContext, browser: Browser, token: str) -> LoginResult:
    """Use up a user's login link."""
    with ctx.transaction() as conn:
        login = logins.redeem_login_link(conn, token, client=browser.client)
    if login.session:
        log_out(ctx, browser)
    return login


def log_in_to_portal(ctx: OperationContext, token: str) -> LoginResult:
    """Use up a portal link. The browser's other portal sessions continue."""
    with ctx.transaction() as conn:
        return logins.redeem_portal_link(conn, token)


def log_in_by_sso(ctx: OperationContext, browser: Browser, identity: AuthenticatedUser) -> str:
    """Return a session for the person whom the provider authenticated, or raise ForbiddenError."""
    login = LoginResult()
    with ctx.transaction() as conn:
        user = identities.sync_sso_user(
            conn,
            issuer=identity.issuer,
            subject=identity.subject,
            name=identity.name,
            role=identity.role,
        )
        if user and identity.role and not user.disabled_at:
            login = logins.open_audited_session(conn, user, browser.client, by="sso")
    if login.session:
        log_out(ctx, browser)
        return login.session
    name = user.name if user else escape_and_truncate(identity.name, limit=64)
    reason = f"{name} is disabled" if user and user.disabled_at else f"{name} has no role"
    claim = ctx.settings.oidc_role_claim
    first_values = identity.values[:_MAX_CLAIM_VALUES_LOGGED]
    values = [escape_and_truncate(value, limit=200) for value in first_values]
    audit_refused_sso_login(ctx, reason, user, subject=identity.subject, claim=claim, values=values)
    raise ForbiddenError(f"{reason} in Fencepost. Ask an admin for access.")


def log_out(ctx: OperationContext, browser: Browser) -> None:
    """End the session that the browser came with, if it has one."""
    if browser.session:
        with ctx.transaction() as conn:
            logins.log_out(conn, browser.session)


def authenticate_session(
    ctx: OperationContext, token: str, *, is_portal: bool
) -> User | PortalGuest | None:
    """Return whose session it is, and record a user's activity. The portal has only guests."""
    read = logins.read_guest_session if is_portal else logins.read_session
    with ctx.transaction() as conn:
        return read(conn, token)


# A user's own account


def needs_current_password(sessions: Sequence[Session]) -> bool:
    """Return whether a new password takes the old one. After a login by link, it does not."""
    return not any(session.is_current and session.by_link for session in sessions)


def change_own_password(
    ctx: OperationContext, browser: Browser, id_: UUID, *, name: str, current: str, new: str
) -> str:
    """Change the caller's password, which ends all their sessions. Return a new session."""
    with ctx.transaction() as conn:
        sessions = logins.list_sessions(conn, id_, current=browser.session_hash)
    if needs_current_password(sessions):
        _check_password(ctx, browser, name, current)
    password_hash = hash_password(new)
    with ctx.transaction() as conn:
        identities.set_password(conn, id_, password_hash, actor=ctx.caller.name)
        session = logins.open_session(conn, id_, client=browser.client)
    log_out(ctx, browser)
    return session


def _check_password(ctx: OperationContext, browser: Browser, name: str, password: str) -> None:
    result = logins.check_name_and_password(
        ctx.transaction, name, password, client=browser.client, device=browser.device
    )
    if wait := result.wait_seconds:
        raise InvalidInputError("current", TOO_MANY_ATTEMPTS_MESSAGE.format(seconds=wait))
    if result.user is None:
        raise InvalidInputError("current", "The current password is wrong.")


def end_own_sessions(ctx: OperationContext, browser: Browser, id_: UUID, only: UUID | None) -> None:
    """End all of the caller's sessions except this browser's, or only one."""
    with ctx.transaction() as conn:
        if only is None:
            logins.end_user_sessions(conn, id_, actor=ctx.caller.name, but=browser.session_hash)
        else:
            logins.end_session(conn, id_, only, actor=ctx.caller.name)


# Denials


def audit_refused_sso_login(
    ctx: OperationContext, reason: str, user: User | None = None, **details: object
) -> None:
    """Record why single sign-on logged nobody in."""
    actor = f"user {user.name}" if user else identities.SSO_AUDIT_ACTOR_NAME
    target = str(user.id) if user else "-"
    params = {"by": "sso", "denied": reason, **details}
    with ctx.transaction() as conn:
        write_audit_entry(
            conn, actor=actor, action="user.login", target=target, params=params, outcome="denied"
        )


def audit_denial(ctx: OperationContext, actor: str, action: str, target: str, reason: str) -> None:
    """Record that an actor lacks the right to an action. ``target`` may be any text."""
    with ctx.transaction() as conn:
        write_audit_entry(
            conn,
            actor=actor,
            action=action,
            target=escape_and_truncate(target, limit=100),
            params={"denied": reason},
            affected=0,
            outcome="denied",
        )
