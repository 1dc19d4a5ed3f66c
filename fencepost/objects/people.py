"""People and tokens."""

from __future__ import annotations

from collections.abc import Iterable

from fencepost import shapes
from fencepost.deliveries.models import ApiToken, Session, User
from fencepost.objects.values import moment


def user_json(found: User) -> shapes.User:
    """Show a user."""
    return {
        "id": str(found.id),
        "name": found.name,
        "role": found.role,
        "disabled_at": moment(found.disabled_at),
        "created_at": moment(found.created_at),
    }


def user_with_sessions_json(found: User, sessions: Iterable[Session]) -> shapes.UserWithSessions:
    """Show a user, and where they are logged in."""
    return {**user_json(found), "sessions": [_session(one) for one in sessions]}


def token_json(found: ApiToken) -> shapes.Token:
    """Show a token."""
    return {
        "id": str(found.id),
        "name": found.name,
        "role": found.role,
        "scopes": None if found.scopes is None else list(found.scopes),
        "created_at": moment(found.created_at),
        "expires_at": moment(found.expires_at),
        "revoked_at": moment(found.revoked_at),
        "last_used_at": moment(found.last_used_at),
    }


def new_token_json(found: ApiToken, text: str) -> shapes.TokenWithText:
    """Show a token with its text, in the answer to its creation alone."""
    return {"token": text, **token_json(found)}


def _session(found: Session) -> shapes.Session:
    return {
        "id": str(found.id),
        "address": found.address,
        "agent": found.agent,
        "created_at": moment(found.created_at),
        "last_seen_at": moment(found.last_seen_at),
    }
