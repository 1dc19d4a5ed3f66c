"""Deletes old audit entries, bulk actions and tenants' tokens, if the operator has set a limit."""

from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.store.connections import set_short_lock_timeout
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value

_SQL = load_named_statements("history/old_records.sql")

BATCH_SIZE_BY_KIND: Final = {"replays": 20, "discards": 20, "tokens": 500, "actions": 2000}
"""Bulk actions have small batches, because up to 5,000 deliveries are read for each."""

Position = UUID | int | None


def delete_old(
    conn: Connection[Any], kind: str, *, keep: timedelta, after: Position, rows: int
) -> Position:
    """Look at the next ``rows`` records of a kind. Return where to go on, or None at the end."""
    params = {"keep": keep, "after": after, "rows": rows}
    with conn.transaction():
        set_short_lock_timeout(conn)
        return fetch_value(conn, getattr(_SQL, f"delete_old_{kind}"), params)
