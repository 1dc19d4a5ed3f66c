"""Detects a token that was created twice by accident, by a page reload or a repeated command."""

from datetime import timedelta
from typing import Any, Final

from psycopg import Connection

from fencepost.errors import InvalidInputError
from fencepost.models import ApiToken
from fencepost.store.access.identities import list_tokens

# A token that is identical to one created within this time counts as an accident. After that, it
# counts as a deliberate replacement.
_DUPLICATE_DETECTION_PERIOD: Final = timedelta(hours=1)


def refuse_duplicate_token(conn: Connection[Any], new: ApiToken) -> None:
    """Raise InvalidInputError if a token identical to the uncommitted ``new`` was just created."""
    conn.execute("SELECT pg_advisory_xact_lock(hashtextextended(%s, 0))", (f"token {new.name}",))
    for old in list_tokens(conn, tenant=new.tenant):
        is_recent = (
            old.revoked_at is None and new.created_at - old.created_at < _DUPLICATE_DETECTION_PERIOD
        )
        if (
            old.id != new.id
            and is_recent
            and _token_comparison_key(old) == _token_comparison_key(new)
        ):
            raise InvalidInputError(
                "name",
                f"a token {new.name!r} with these rights was created within the last hour;"
                " revoke it, or choose another name",
            )


def _token_comparison_key(token: ApiToken) -> tuple[object, ...]:
    return token.name, token.tenant, token.role, token.scopes
