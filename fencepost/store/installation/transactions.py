"""Waits for the transactions that may still run functions which a migration has replaced.

A transaction learns of a new definition only when it takes a lock that it does not hold yet. By
then it may be inside the old function, which fails if a table or function that it names is gone.
"""

import threading
import time
from datetime import timedelta
from typing import Any, Final

from psycopg import Connection

from fencepost.store.installation.ddl import TableLockedError
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column

_SQL: Final = load_named_statements("installation/transactions.sql")
_POLL_SECONDS: Final = 0.05


def wait_for_open_transactions(conn: Connection[Any], patience: timedelta) -> None:
    """Return when the database's other transactions that are open now have ended. It blocks none.

    Raises:
        TableLockedError: one of them is still open after ``patience``.
    """
    deadline = time.monotonic() + patience.total_seconds()
    still_open = set(fetch_column(conn, _SQL.list_open_transactions))
    while still_open:
        threading.Event().wait(_POLL_SECONDS)
        still_open.intersection_update(fetch_column(conn, _SQL.list_open_transactions))
        if still_open and time.monotonic() > deadline:
            raise TableLockedError
