"""Steps, the threads that run them, and their database connections.

A step does one unit of work and returns the seconds to wait before its next call. Throughout the
worker, ``clock`` is a function that returns monotonic seconds.
"""

import logging
import math
import random
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final

import psycopg
from psycopg import Connection

from fencepost.errors import DatabaseUnavailableError
from fencepost.store.connection_budget import is_limit_reached
from fencepost.store.connection_slots import ConnectionSlots
from fencepost.store.connections import (
    STATEMENT_TIMEOUT,
    connect,
    force_index_scans,
    is_database_outage,
)
from fencepost.store.deadlines import abort_connection

log = logging.getLogger(__name__)

StepFunction = Callable[[], float]

FIRST_BACKOFF_SECONDS = 0.2
MAX_BACKOFF_SECONDS = 10.0
"""Bounds of the exponential backoff after a step fails, in seconds."""

FAILED_STEP_RETRY_SECONDS: Final = 5.0
"""How long ``RoundRobinSteps`` skips a step that failed."""

_MAX_TURN_SECONDS: Final = 1.0

_MAX_SLOT_WAIT_SECONDS: Final = 30.0
_WAIT_AFTER_REFUSAL_SECONDS: Final = 1.0
_ASK_AGAIN_AFTER_SECONDS: Final = 10.0

ERRORS_NEEDING_RECONNECT = (
    # "cached plan must not change result type": a migration broke a prepared statement.
    psycopg.errors.FeatureNotSupported,
    # The primary has become a standby. A new connection may reach the new primary.
    psycopg.errors.ReadOnlySqlTransaction,
)
"""Errors that only a reconnect can fix."""


def jittered_backoff_seconds(
    failures: int, rng: random.Random, *, max_seconds: float = MAX_BACKOFF_SECONDS
) -> float:
    """Return the jittered backoff in seconds after one or more consecutive failures."""
    exponential = FIRST_BACKOFF_SECONDS * 2.0 ** min(failures - 1, 10)
    return min(max_seconds, exponential) * rng.uniform(0.5, 1)


class StepLoopThread:
    """A thread that calls a step until it is stopped.

    A failing step is retried with backoff, so neither an outage nor a bug stops the worker.
    """

    def __init__(
        self,
        name: str,
        step: StepFunction,
        *,
        rng: random.Random,
        longest_pause: float = MAX_BACKOFF_SECONDS,
    ) -> None:
        self.name = name
        self.listen: Callable[[float], float] = lambda pause: pause
        """Called with the pause after each step. May wait for NOTIFY; returns the time left."""
        # Counts the calls of ``step``. If it stops rising, systemd's watchdog is no longer pinged.
        self.turns = 0
        self.outage: str | None = None
        """Why the database is unreachable, or None once the step has succeeded again."""
        self._step = step
        self._rng = rng
        self._longest_pause = longest_pause
        self._woken = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def wake(self) -> None:
        """End the current wait early."""
        # Skip Event.set() if possible: it takes a lock, and this method runs for every response.
        if not self._woken.is_set():
            self._woken.set()

    def stop(self) -> None:
        """Stop after the current step."""
        self._stopping.set()
        self._woken.set()

    @property
    def is_stopping(self) -> bool:
        """Whether ``stop`` has been called."""
        return self._stopping.is_set()

    def join(self, timeout: float | None = None) -> bool:
        """Wait for the thread to end. Return False on timeout."""
        self._thread.join(timeout)
        return not self._thread.is_alive()

    def _run(self) -> None:
        failures = 0
        while not self._stopping.is_set():
            self._woken.clear()
            self.turns += 1
            try:
                pause = self.listen(self._step())
            except Exception as error:  # noqa: BLE001 - a failing step must not stop the worker
                failures += 1
                pause = jittered_backoff_seconds(
                    failures, self._rng, max_seconds=self._longest_pause
                )
                self._log_step_failure(error, failures, pause)
            else:
                if failures:
                    log.info("loop.recovered loop=%s failures=%d", self.name, failures)
                failures = 0
                self.outage = None
            if pause > 0:
                # Ignore wake-ups during backoff, or a failing step would spin.
                wake_event = self._stopping if failures else self._woken
                wake_event.wait(pause)

    def _log_step_failure(self, error: Exception, failures: int, pause: float) -> None:
        if isinstance(error, DatabaseUnavailableError):
            if str(error) != self.outage:
                log.warning("database.away loop=%s error=%s", self.name, error)
            self.outage = str(error)
            return
        log.error(
            "loop.failed loop=%s failures=%d next_try_in=%.1fs",
            self.name, failures, pause, exc_info=error,
        )  # fmt: skip


class RoundRobinSteps:
    """Runs several steps in one loop, most overdue first.

    A step's pause counts from its end. Errors propagate to the loop, but a failing step does not
    starve the others. Nor does a busy one with long batches: each other step may repeat its own
    for as long.
    """

    def __init__(self, *steps: StepFunction, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._due_at = dict.fromkeys(steps, -math.inf)
        self._seconds_taken = dict.fromkeys(steps, 0.0)

    def __call__(self) -> float:
        """Call the steps that are due and return the seconds until the next one is."""
        for step in sorted(self._due_at, key=self._due_at.__getitem__):
            if self._due_at[step] <= self._clock():
                self._take_turn(step)
        return max(0.0, min(self._due_at.values()) - self._clock())

    def _take_turn(self, step: StepFunction) -> None:
        now = self._clock()
        others = (each for each, at in self._due_at.items() if at <= now and each is not step)
        longest = max((self._seconds_taken[each] for each in others), default=0)
        ends_at = now + min(longest, _MAX_TURN_SECONDS)
        self._run(step)
        while self._due_at[step] <= self._clock() < ends_at:
            self._run(step)

    def _run(self, step: StepFunction) -> None:
        began = self._clock()
        pause = FAILED_STEP_RETRY_SECONDS
        try:
            pause = step()
        except DatabaseUnavailableError:
            pause = 0  # an outage is not the step's fault, so the step stays due
            raise
        except psycopg.errors.QueryCanceled:
            pause = max(pause, self._clock() - began)  # the others have waited for that long
            raise
        finally:
            self._seconds_taken[step] = self._clock() - began
            self._due_at[step] = self._clock() + pause


class ReconnectingDbConnection:
    """An autocommit connection, reopened on demand. Arguments are as for ``connect``.

    Threads may share it. A thread that has waited too long for it opens an extra connection, up
    to ``max_connections``. Beyond that threads take turns, so none may borrow twice at a time.
    """

    def __init__(
        self,
        url: str,
        *,
        schema: str | None = None,
        name: str,
        statement_limit: timedelta = STATEMENT_TIMEOUT,
        prefers_indexes: bool = False,
        patience: float = 0,
        max_connections: int = sys.maxsize,
    ) -> None:
        self._open_connection: Callable[[], Connection[Any]] = lambda: connect(
            url, role="worker", schema=schema, name=name, statement_limit=statement_limit
        )
        self._max_wait_seconds = patience
        self._connection_returned = threading.Condition()
        self._idle: list[Connection[Any]] = []  # a stack: the most recently used is taken first
        self._slots = ConnectionSlots(max_connections)
        self._borrowers: dict[Connection[Any], threading.Thread] = {}
        self._is_connected = False
        self._refused_at = -math.inf
        self._prefers_indexes = prefers_indexes
        """Set for steps that write deliveries by id; see ``force_index_scans``."""
        self.is_shut_out = False
        """Whether it has no connection, and the database allows no more."""
        self.opened = 0
        """Counts the first connect and each reconnect. Steps detect an outage by a new count."""

    @contextmanager
    def borrow(self) -> Iterator[Connection[Any]]:
        """Yield the connection.

        Raises:
            DatabaseUnavailableError: connecting failed or the connection broke. A commit in
                progress may have succeeded.
        """
        with self._slots.hold(_MAX_SLOT_WAIT_SECONDS):
            conn, is_new = self._take_or_connect()
            self._borrowers[conn] = threading.current_thread()
            try:
                if is_new and self._prefers_indexes:
                    force_index_scans(conn)
                yield conn
            except psycopg.Error as error:
                if conn.closed or conn.broken or is_database_outage(error):
                    conn.close()
                    text = " ".join(str(error).split())
                    raise DatabaseUnavailableError(f"The database went away: {text}") from error
                if isinstance(error, ERRORS_NEEDING_RECONNECT):
                    conn.close()
                raise
            finally:
                self._put_back_connection(conn)

    def limit_to(self, max_connections: int) -> None:
        """Change how many connections may be open."""
        self._slots.resize(max_connections)

    def abort_use_by(self, thread: threading.Thread) -> None:
        """Shut down the connection on which a thread is stuck, so that its slot becomes free."""
        with self._connection_returned:
            for conn, borrower in self._borrowers.copy().items():
                if borrower is thread:
                    abort_connection(conn)

    def close(self, *, keep: int = 0) -> None:
        """Close all but ``keep`` idle connections. A later use reconnects."""
        with self._connection_returned:
            self._is_connected &= keep > 0
            while len(self._idle) > keep:
                self._idle.pop(0).close()

    def _take_or_connect(self) -> tuple[Connection[Any], bool]:
        """Return a connection, and whether it is new."""
        was_refused = time.monotonic() < self._refused_at + _ASK_AGAIN_AFTER_SECONDS
        patience = _WAIT_AFTER_REFUSAL_SECONDS if was_refused else self._max_wait_seconds
        if conn := self._take_idle_connection(patience):
            return conn, False
        try:
            return self._connect(), True
        except DatabaseUnavailableError as error:
            self.is_shut_out = is_limit_reached(error) and not (self._idle or self._borrowers)
            # At the server's connection limit, the connections that are open still work.
            if conn := self._take_idle_connection(_WAIT_AFTER_REFUSAL_SECONDS):
                self._refused_at = time.monotonic()
                return conn, False
            raise

    def _take_idle_connection(self, timeout: float) -> Connection[Any] | None:
        with self._connection_returned:
            if self._is_connected:
                self._connection_returned.wait_for(lambda: self._idle, timeout)
            return self._idle.pop() if self._idle else None

    def _connect(self) -> Connection[Any]:
        conn = self._open_connection()
        with self._connection_returned:
            if not self._is_connected:
                self.opened += 1
            self._is_connected = True
            self.is_shut_out = False
        return conn

    def _put_back_connection(self, conn: Connection[Any]) -> None:
        with self._connection_returned:
            del self._borrowers[conn]
            self._idle.append(conn)
            if conn.closed or not self._is_connected:
                self.close()  # whatever broke one connection has probably broken the others
            self._connection_returned.notify()
