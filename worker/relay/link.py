"""A relay's connection to its source, which a watchdog can abort."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from psycopg import Connection

from fencepost.store.deadlines import abort_connection


class AbortableConnection:
    """A database connection that one thread uses, and that any thread may shut down."""

    def __init__(self, conn: Connection[Any], *, clock: Callable[[], float]) -> None:
        self.conn = conn
        self.was_cut = False
        self.used_at = -math.inf  # when the last work on it began
        self._clock = clock
        self._deadline: float | None = None

    @contextmanager
    def use_with_deadline(self, seconds: float) -> Iterator[Connection[Any]]:
        """Yield the connection for work that must end within ``seconds``."""
        self.used_at = self._clock()
        self._deadline = self.used_at + seconds
        try:
            yield self.conn
        finally:
            self._deadline = None

    def abort_if_past_deadline(self) -> None:
        """Shut down the socket if the work in progress has passed its deadline."""
        deadline = self._deadline
        if deadline is not None and self._clock() > deadline:
            self.abort()

    def abort(self) -> None:
        """Shut down the socket, so that a call that is waiting for the server fails."""
        self.was_cut = True
        abort_connection(self.conn)

    def close(self) -> None:
        """Close the connection."""
        self.conn.close()
