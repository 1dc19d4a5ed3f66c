"""Moves the clocks of a benchmark's own database and of one worker together."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from psycopg import Connection

from fencepost.bench.database import (
    BenchmarkDatabase,
    LaunchedWorker,
    launched_worker,
)
from fencepost.store.queries import load_named_statements

_SQL: Final = load_named_statements("bench.sql")
_WORKER_SETTINGS: Final = {
    "FENCEPOST_DOORBELL": "0",  # a step cannot end a wait for NOTIFY
    "FENCEPOST_LEASE_SECONDS": "300",  # a lease that is taken just before a step outlasts it
}


class MovedClock:
    """Runs in real time while the worker is busy, and skips ahead while it rests."""

    def __init__(self, conn: Connection[Any], worker: LaunchedWorker) -> None:
        self._conn = conn
        self._worker = worker
        self._ahead = 0
        self._is_resting = False

    def now(self) -> float:
        """Return monotonic seconds, including those skipped."""
        return time.monotonic() + self._ahead

    def step(self, seconds: int) -> None:
        """Skip ahead unless the worker is still busy, and let it do what is due."""
        if self._is_resting:
            self._ahead += seconds
            self._conn.execute(_SQL.move_clock, {"seconds": self._ahead})
        self._is_resting = self._worker.ask(self._ahead)


@contextmanager
def worker_on_moved_clock(db: BenchmarkDatabase) -> Iterator[MovedClock]:
    """Replace the database's clock for good, and run a worker for the duration of the block."""
    with db.connect("owner") as conn:
        conn.execute(_SQL.install_movable_clock)
        with launched_worker(db, "moved_clock.py", _WORKER_SETTINGS) as worker:
            clock = MovedClock(conn, worker)
            clock.step(0)
            yield clock
