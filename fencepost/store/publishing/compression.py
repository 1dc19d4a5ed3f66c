"""The choice to compress payloads."""

from typing import Any, Final

from psycopg import Connection

from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value

_SQL: Final = load_named_statements("publishing/compression.sql")


def read_choice(conn: Connection[Any]) -> bool:
    """Return whether to compress."""
    return bool(fetch_value(conn, _SQL.read_compression_choice))


def save_choice(conn: Connection[Any], *, compress: bool) -> None:
    """Store the choice, as the owner role."""
    conn.execute(_SQL.save_compression_choice, {"compress": compress})
