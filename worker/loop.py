"""A loop calls one step, again and again; only here does the worker wait."""

from __future__ import annotations

import logging
import math
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final, Protocol

import psycopg
from psycopg import Connection

from fencepost.errors import DatabaseUnavailableError
from fencepost.store.connections import STATEMENT_LIMIT, Role, connect, is_outage

log = logging.getLogger(__name__)

FIRST_PAUSE, LONGEST_PAUSE = 0.2, 10.0
"""Seconds between tries while something is wrong: doubled each time, up to the longest."""


def pause_after(failures: int, chance: random.Random, *, longest: float = LONGEST_PAUSE) -> float:
    """Give the seconds to wait after so many failures in a row, from 1."""
    return min(longest, FIRST_PAUSE * 2.0 ** min(failures - 1, 10)) * chance.uniform(0.5, 1)


class Step(Protocol):
    """One unit of work."""

    def __call__(self) -> float:
        """Do it, and give the seconds to wait before the next; 0 for "again, now"."""
        ...


class Loop:
    """A thread that calls a step until it is told to stop.

    A step that fails is called again after a pause that grows: a database that is away
    for minutes is waited for, and a defect neither stops the worker nor spins it.

    Args:
        name: of the thread, and in the log.
        step: what to call.
        chance: spreads the pauses of many workers.
        longest_pause: seconds between tries while something is wrong.
    """

    def __init__(
        self,
        name: str,
        step: Step,
        *,
        chance: random.Random,
        longest_pause: float = LONGEST_PAUSE,
    ) -> None:
        self.name = name
        self.turns = 0
        """How often the step was called: a loop that hangs stands still."""
        self._step = step
        self._chance = chance
        self._longest_pause = longest_pause
        self._woken = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Begin."""
        self._thread.start()

    def wake(self) -> None:
        """End the present wait early."""
        if not self._woken.is_set():  # many callers, one wait: setting it anew takes a lock
            self._woken.set()

    def stop(self) -> None:
        """Let the present step end, and call no other."""
        self._stopping.set()
        self._woken.set()

    @property
    def is_stopping(self) -> bool:
        """Whether it was told to stop."""
        return self._stopping.is_set()

    def join(self, timeout: float | None = None) -> bool:
        """Wait for the last step; tell whether it has ended."""
        self._thread.join(timeout)
        return not self._thread.is_alive()

    def _run(self) -> None:
        failures = 0
        while not self._stopping.is_set():
            self._woken.clear()
            self.turns += 1
            try:
                pause = self._step()
            except Exception as error:  # noqa: BLE001 - a worker outlives every fault of a step
                failures += 1
                pause = pause_after(failures, self._chance, longest=self._longest_pause)
                self._report(error, failures, pause)
            else:
                if failures:
                    log.info("loop.recovered loop=%s failures=%d", self.name, failures)
                failures = 0
            if pause > 0:
                # While something is wrong, a call to hurry would make it spin.
                (self._stopping if failures else self._woken).wait(pause)

    def _report(self, error: Exception, failures: int, pause: float) -> None:
        if isinstance(error, DatabaseUnavailableError):
            if failures == 1:
                log.warning("database.away loop=%s error=%s", self.name, error)
            return
        log.error(
            "loop.failed loop=%s failures=%d next_try_in=%.1fs",
            self.name, failures, pause, exc_info=error,
        )  # fmt: skip


# Several steps in one loop, and on one connection, each when it is due.

ASIDE_SECONDS: Final = 5.0
"""For a step that failed: its loop waits for a moment, and then the others go on without it."""


class RoundRobin:
    """Call each step as often as it wants; who has waited longest goes first.

    What fails is raised, as a loop expects it; a step with a defect holds up no other.

    Args:
        steps: at least one.
        clock: seconds that only rise.
    """

    def __init__(self, *steps: Step, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._due = dict.fromkeys(steps, -math.inf)

    def __call__(self) -> float:
        """Call those that are due; give the seconds until the next one is."""
        for step in sorted(self._due, key=self._due.__getitem__):
            if self._due[step] <= (now := self._clock()):
                self._due[step] = now + ASIDE_SECONDS  # when it fails
                try:
                    self._due[step] = now + step()
                except DatabaseUnavailableError:  # for all of them; the others come first next time
                    self._due[step] = now
                    raise
        return max(0.0, min(self._due.values()) - self._clock())


# A step's own connection, opened when it is needed and again when it was lost.

OUTLIVED = (
    # "cached plan must not change result type": a migration changed a column under a prepared
    # statement, which then fails for ever; a fresh connection prepares it anew.
    psycopg.errors.FeatureNotSupported,
    # What was the primary is a standby now; a fresh connection may find the new primary.
    psycopg.errors.ReadOnlySqlTransaction,
)
"""Errors that stay as long as the connection does."""


class StepConnection:
    """One connection for one thread, in autocommit.

    Args:
        url: of the database.
        role: whose rights it takes.
        schema: where the tables live.
        name: shown in ``pg_stat_activity``.
        statement_limit: no statement may take longer; behind a pooler, the login's.
    """

    def __init__(
        self,
        url: str,
        *,
        role: Role = "worker",
        schema: str = "public",
        name: str,
        statement_limit: timedelta = STATEMENT_LIMIT,
    ) -> None:
        self._open: Callable[[], Connection[Any]] = lambda: connect(
            url, role=role, schema=schema, name=name, statement_limit=statement_limit
        )
        self._conn: Connection[Any] | None = None
        self.opened = 0
        """How often it was opened: a rise tells a step that time was lost."""

    @contextmanager
    def use(self) -> Iterator[Connection[Any]]:
        """Lend the connection.

        Raises:
            DatabaseUnavailableError: there is none to be had, or it broke while in use;
                what was not committed did not happen, what was being committed may have.
        """
        conn = self._conn
        if conn is None or conn.closed:
            conn = self._conn = self._open()
            self.opened += 1
        try:
            yield conn
        except psycopg.Error as error:
            if conn.closed or conn.broken or is_outage(error):
                self.close()
                text = " ".join(str(error).split())
                raise DatabaseUnavailableError(f"The database went away: {text}") from error
            if isinstance(error, OUTLIVED):
                self.close()
            raise

    def close(self) -> None:
        """Close the connection; the next use opens another."""
        if self._conn is not None:
            self._conn.close()
            self._conn = None
