"""Runs DDL with a short lock timeout and retries, so that the application is not blocked.

While DDL waits for a table lock, all other statements on that table queue behind it.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from itertools import cycle
from typing import Any, Final

from psycopg import Connection, errors

from fencepost.errors import ConflictError
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column

LOCK_TIMEOUT: Final = "100ms"
TOTAL_LOCK_RETRY_TIME: Final = timedelta(minutes=1)

_RETRY_DELAY_SECONDS: Final = 1.0
_LOCK_TIMEOUTS_OF_ATTEMPTS: Final = (*[LOCK_TIMEOUT] * 4, "900ms")
"""Every fifth attempt outlasts transactions that overlap, and so never leave a table free.

It still gives up before PostgreSQL looks for a deadlock, and could abort the application's side.
"""
_lock_timeout: Final = ContextVar("lock_timeout", default=LOCK_TIMEOUT)
_IDLE_TIMEOUT: Final = "10s"
_LOCK_CONFLICT_ERRORS: Final = (errors.LockNotAvailable, errors.DeadlockDetected)
_SQL: Final = load_named_statements("installation/objects.sql")


class TableLockedError(ConflictError):
    """Another transaction kept a table locked until the retries ran out."""

    def __init__(self) -> None:
        super().__init__(
            "A long transaction is blocking this; find it in pg_stat_activity by its xact_start,"
            " end it, and run the command again."
        )


def limit_lock_waits(conn: Connection[Any], timeout: str | None = None) -> None:
    """Limit how long this transaction waits for locks, and keeps them if its program freezes."""
    conn.execute(
        "SELECT set_config('lock_timeout', %s, true),"
        " set_config('idle_in_transaction_session_timeout', %s, true)",
        (timeout or _lock_timeout.get(), _IDLE_TIMEOUT),
    )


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
    timeouts = cycle(_LOCK_TIMEOUTS_OF_ATTEMPTS)
    while True:
        try:
            with _lock_timeout.set(next(timeouts)):
                return attempt()
        # The server's table of locks can fill up if dozens of test databases are installed at once.
        except (*_LOCK_CONFLICT_ERRORS, errors.OutOfMemory) as error:
            # Start the clock at the first lock timeout: an index build before it may take minutes.
            if deadline is None:
                deadline = time.monotonic() + patience.total_seconds()
            if time.monotonic() >= deadline:
                if isinstance(error, errors.OutOfMemory):
                    raise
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
