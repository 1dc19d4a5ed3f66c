"""Runs DDL with a short lock timeout and retries, so that the application is not blocked.

While DDL waits for a table lock, all other statements on that table queue behind it.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

from psycopg import Connection, errors

from fencepost.errors import ConflictError
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column

LOCK_TIMEOUT: Final = "100ms"
TOTAL_LOCK_RETRY_TIME: Final = timedelta(minutes=1)

_RETRY_DELAY_SECONDS: Final = 1.0
_LOCK_CONFLICT_ERRORS: Final = (errors.LockNotAvailable, errors.DeadlockDetected)
_SQL: Final = load_named_statements("installation/objects.sql")


class TableLockedError(ConflictError):
    """Another transaction kept a table locked until the retries ran out."""

    def __init__(self) -> None:
        super().__init__(
            "A long transaction is blocking this; find it in pg_stat_activity by its xact_start,"
            " end it, and run the command again."
        )


def limit_lock_waits(conn: Connection[Any], timeout: str = LOCK_TIMEOUT) -> None:
    """Set the lock timeout of the current transaction."""
    conn.execute("SELECT set_config('lock_timeout', %s, true)", (timeout,))


def run_transaction_with_retries[ResultT](
    conn: Connection[Any], work: Callable[[], ResultT], patience: timedelta = TOTAL_LOCK_RETRY_TIME
) -> ResultT:
    """Run ``work`` in a transaction that waits only briefly for locks, and retry it."""

    def run_in_transaction() -> ResultT:
        with conn.transaction():
            limit_lock_waits(conn)
            return work()

    return retry_on_lock_timeout(conn, run_in_transaction, patience)


def retry_on_lock_timeout[ResultT](
    conn: Connection[Any], attempt: Callable[[], ResultT], patience: timedelta
) -> ResultT:
    """Retry ``attempt`` after lock timeouts, and raise TableLockedError after ``patience``."""
    deadline = None
    while True:
        try:
            return attempt()
        except _LOCK_CONFLICT_ERRORS as error:
            # Start the clock at the first lock timeout: an index build before it may take minutes.
            if deadline is None:
                deadline = time.monotonic() + patience.total_seconds()
            if time.monotonic() >= deadline:
                raise TableLockedError from error
        threading.Event().wait(_RETRY_DELAY_SECONDS)
        _interrupt_autovacuum(conn)


def _interrupt_autovacuum(conn: Connection[Any]) -> None:
    """Make autovacuum release our tables, by waiting for a lock that blocks no writes.

    Autovacuum cancels itself only after it has blocked a lock request for a second.
    """
    with (
        suppress(*_LOCK_CONFLICT_ERRORS, errors.InsufficientPrivilege),
        conn.transaction(force_rollback=True),
    ):
        limit_lock_waits(conn, "2s")
        for table in fetch_column(conn, _SQL.list_tables_in_vacuum):
            conn.execute(f"LOCK TABLE {table} IN SHARE UPDATE EXCLUSIVE MODE".encode())
