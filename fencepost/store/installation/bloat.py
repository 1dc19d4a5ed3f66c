"""Finds indexes that are mostly empty space, and rebuilds them.

PostgreSQL reuses a B-tree page for other keys only once it is empty. Most of our keys rise with
time, so a dead letter that outlives its neighbours holds a page of each index until a rebuild.

TOAST indexes bloat in the same way, but are not examined. ``REINDEX TABLE`` rebuilds those too.
"""

from dataclasses import dataclass
from typing import Any

import psycopg
from psycopg import Connection
from psycopg.pq import ExecStatus

from fencepost.store.installation.grants import FIRST_VERSION_WITH_MAINTAIN
from fencepost.store.installation.migration_lock import MIGRATION_LOCK_KEY
from fencepost.store.installation.objects import list_table_names
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_column, fetch_value

_SQL = load_named_statements("installation/bloat.sql")


@dataclass(frozen=True, slots=True)
class BloatedIndex:
    """An index, with its name quoted for SQL, and whether the current role may rebuild it."""

    name: str
    bytes: int
    may_rebuild: bool


def list_bloated_indexes(conn: Connection[Any], *, factor: int, slack: int) -> list[BloatedIndex]:
    """List the indexes over ``factor`` times the size of their entries plus ``slack`` bytes."""
    params = {"factor": factor, "slack": slack, "first_version": FIRST_VERSION_WITH_MAINTAIN}
    return fetch_all(
        conn, BloatedIndex, _SQL.list_bloated_indexes, params | {"ours": list_table_names()}
    )


def has_unfinished_index(conn: Connection[Any]) -> bool:
    """Return whether a rebuild is running, or was interrupted and has left a copy of its index."""
    return bool(fetch_value(conn, _SQL.has_unfinished_index))


def list_abandoned_indexes(conn: Connection[Any]) -> list[str]:
    """List the copies that interrupted rebuilds have left, with their names quoted for SQL."""
    return fetch_column(conn, _SQL.list_abandoned_indexes, {})


def is_dump_running(conn: Connection[Any]) -> bool:
    """Return whether ``pg_dump`` is connected. A rebuild could not finish before it does."""
    return bool(fetch_value(conn, _SQL.is_dump_running))


def drop_unfinished_indexes(conn: Connection[Any]) -> bool:
    """Drop the copies that interrupted rebuilds have left. Return False if a table is busy."""
    try:
        while fetch_value(conn, _SQL.drop_unfinished_index):
            pass
    except psycopg.errors.LockNotAvailable:
        return False
    return True


def try_lock_rebuilds(conn: Connection[Any]) -> bool:
    """Make this the only connection that rebuilds, until it closes."""
    return bool(fetch_value(conn, _SQL.try_lock_rebuilds))


def is_migration_running(conn: Connection[Any]) -> bool:
    """Return whether ``fencepost migrate`` is at work in this database."""
    return bool(fetch_value(conn, _SQL.is_migration_running, {"key": MIGRATION_LOCK_KEY}))


def start_rebuild(conn: Connection[Any], index: BloatedIndex) -> None:
    """Start a rebuild without waiting for it. Closing the connection interrupts it."""
    conn.pgconn.send_query(f"REINDEX INDEX CONCURRENTLY {index.name}".encode())


def is_rebuild_done(conn: Connection[Any]) -> bool:
    """Return whether the connection's rebuild has ended, and raise its error if it failed."""
    conn.pgconn.consume_input()
    while not conn.pgconn.is_busy():
        result = conn.pgconn.get_result()
        if result is None:
            return True
        if result.status != ExecStatus.COMMAND_OK:
            raise psycopg.DatabaseError(result.error_message.decode(errors="replace"))
    return False
