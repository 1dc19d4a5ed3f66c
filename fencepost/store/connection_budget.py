"""How many of a database's connections each program may use: about a fifth of its limit."""

import re
from typing import Any, Final, cast

from psycopg import Connection

from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value

_SQL: Final = load_named_statements("connection_budget.sql")

LEFT_TO_APPLICATION: Final = 8
"""`setup` leaves at least this many connections to others, and `doctor` warns of fewer."""
MIN_WORKER_CONNECTIONS: Final = 4
MAX_WORKER_CONNECTIONS: Final = 12
MIN_DASHBOARD_CONNECTIONS: Final = 3
MAX_DASHBOARD_CONNECTIONS: Final = 17
_SHARES: Final = 5

# libpq gives no code for a failed connection. These are PostgreSQL's words, and those of poolers.
_LIMIT_PATTERN: Final = re.compile(
    r"too many (connections|clients)|remaining connection slots|max[ _]client", re.IGNORECASE
)


def read_connection_limit(conn: Connection[Any]) -> int:
    """Return the lowest of the limits on this login, this database and the server."""
    return cast("int", fetch_value(conn, _SQL.read_connection_limit))


def worker_budget(limit: int) -> int:
    """Return how many connections a worker may use."""
    return max(MIN_WORKER_CONNECTIONS, min(limit // _SHARES, MAX_WORKER_CONNECTIONS))


def dashboard_budget(limit: int) -> int:
    """Return how many connections a process of the dashboard may use."""
    return max(MIN_DASHBOARD_CONNECTIONS, min(limit // _SHARES - 1, MAX_DASHBOARD_CONNECTIONS))


def total_budget(limit: int, *, workers: int, dashboards: int) -> int:
    """Return how many connections these workers and dashboard processes may use together."""
    return workers * worker_budget(limit) + dashboards * dashboard_budget(limit)


def is_limit_reached(error: Exception) -> bool:
    """Return whether a connection was refused because no more are allowed."""
    return _LIMIT_PATTERN.search(str(error)) is not None
