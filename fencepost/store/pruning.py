"""Deletes records that are no longer needed, a bounded batch at a time."""

from typing import Any, Final, LiteralString

from psycopg import Connection

ROWS_PER_BATCH: Final = 2000


def delete_batch(conn: Connection[Any], statement: LiteralString, **params: object) -> bool:
    """Run a statement with the parameter ``limit``. Return whether more rows may be left."""
    return conn.execute(statement, {**params, "limit": ROWS_PER_BATCH}).rowcount >= ROWS_PER_BATCH
