"""The connection on which the schema is changed, and the lock that makes migrations take turns."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final

from psycopg import Connection, sql

from fencepost.errors import SchemaError
from fencepost.store.connections import (
    choose_schema,
    configure_migration_session,
    connect_without_role,
    format_postgres_duration,
    translate_database_errors,
)
from fencepost.store.pooling import is_transaction_pooled
from fencepost.store.rows import fetch_value

MIGRATION_LOCK_KEY: Final = 0x66656E6365  # "fence" in ASCII


@contextmanager
def connect_with_migration_lock(
    url: str, schema: str | None, patience: timedelta
) -> Iterator[Connection[Any]]:
    """Yield a direct autocommit connection as the login itself, holding the migration lock."""
    with translate_database_errors(), connect_without_role(url) as conn:
        if conn.info.server_version < 150000:  # noqa: PLR2004 - libpq's number for version 15
            raise SchemaError("Fencepost needs PostgreSQL 15 or later.")
        if is_transaction_pooled(conn):
            raise SchemaError(
                "A migration cannot run through a pooler in transaction mode; set"
                " FENCEPOST_DATABASE_URL to the database's own address for it."
            )
        configure_migration_session(conn)
        _take_migration_lock(conn, patience)
        set_search_path(conn, choose_schema(conn, schema))
        yield conn


def set_search_path(conn: Connection[Any], schema: str) -> None:
    """Let names refer to this schema, for the rest of the session."""
    conn.execute(sql.SQL("SET search_path = {}, pg_temp").format(sql.Identifier(schema)))


def _take_migration_lock(conn: Connection[Any], patience: timedelta) -> None:
    """Take the lock that serializes migrations."""
    conn.execute(
        "SELECT set_config('lock_timeout', %s, false)",
        (format_postgres_duration(patience),),
    )
    # Poll for the migration lock instead of blocking. A blocked statement would hold a snapshot,
    # which the running migration's CREATE INDEX CONCURRENTLY would wait for.
    deadline = time.monotonic() + patience.total_seconds()
    while not fetch_value(
        conn, "SELECT pg_try_advisory_lock(%(key)s)", {"key": MIGRATION_LOCK_KEY}
    ):
        if time.monotonic() > deadline:
            raise SchemaError(
                "Another `fencepost migrate` is running on this database; run this one again when"
                " it has finished."
            )
        threading.Event().wait(0.1)
