"""Takes the failures that we caused off customers' records. Needs the incidents' lock."""

from typing import Any
from uuid import UUID

from psycopg import Connection

from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column

_SQL = load_named_statements("health/excuses.sql")


def excuse_wrong_events(conn: Connection[Any], with_discards: list[UUID]) -> None:
    """Excuse the endpoints that failed only on events that are on hold, or discarded as wrong.

    ``with_discards`` are the subscriptions of which deliveries have just been discarded.
    """
    if subs := fetch_column(conn, _SQL.excuse_wrong_events, {"subs": with_discards}):
        withdraw_failures(conn, subs)


def withdraw_failures(conn: Connection[Any], subs: list[UUID]) -> None:
    """Forget these endpoints' failures since their last success."""
    conn.execute(_SQL.withdraw_failures, {"subs": subs})
