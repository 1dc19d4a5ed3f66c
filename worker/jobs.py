"""Background jobs: held while the database belongs elsewhere, and reported if they keep failing."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

import psycopg

from fencepost.errors import DatabaseUnavailableError
from fencepost.store.installation.environment import ADVICE, explain_mismatch
from fencepost.store.sending.refused_rows import reason_of
from fencepost.worker.loop import Step

log = logging.getLogger(__name__)

REPORTED_FROM: Final = 3
"""Failures in a row."""

_HELD_SECONDS: Final = 1.0


class Jobs:
    """Supervises a worker's named steps."""

    def __init__(self, environment: str) -> None:
        self.hold: str | None = None
        """Why no job may run, if so."""
        self.failing: dict[str, str] = {}
        """The last error of each job that keeps failing."""
        self._environment = environment

    def note_environments(self, names: Sequence[str]) -> None:
        """Hold the jobs unless this worker's environment is among the database's."""
        hold = None if self._environment in names else explain_mismatch(self._environment, names)
        if hold and hold != self.hold:
            log.error("worker.held reason=%r advice=%r", hold, ADVICE)
            self.failing.clear()  # a held job cannot show that it has recovered
        elif self.hold and not hold:
            log.info("worker.released")
        self.hold = hold

    def watch(self, name: str, step: Step) -> Step:
        """Return a step whose failures are counted. An outage is not the job's failure."""
        failures = 0

        def watched() -> float:
            nonlocal failures
            try:
                pause = step()
            except DatabaseUnavailableError:
                raise
            except Exception as error:
                failures += 1
                if failures >= REPORTED_FROM:
                    self.failing[name] = _describe(error)
                raise
            failures = 0
            self.failing.pop(name, None)
            return pause

        return watched

    def add(self, name: str, step: Step) -> Step:
        """Return a step that is watched, and that does not run during a hold."""
        watched = self.watch(name, step)
        return lambda: _HELD_SECONDS if self.hold else watched()


def _describe(error: Exception) -> str:
    """Other messages than the database's could quote a payload, and stay in the log."""
    return reason_of(error)[:300] if isinstance(error, psycopg.Error) else type(error).__name__
