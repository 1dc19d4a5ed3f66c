"""Pauses jobs if the database belongs to another environment, and reports failing jobs."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

import psycopg

from fencepost.errors import DatabaseUnavailableError
from fencepost.store.installation.environment import (
    ENVIRONMENT_MISMATCH_ADVICE,
    explain_environment_mismatch,
)
from fencepost.store.sending.refused_rows import first_line_of_error
from fencepost.worker.loop import StepFunction

log = logging.getLogger(__name__)

FAILURES_TO_MARK_JOB_FAILING: Final = 3
"""A job is reported as failing after this many consecutive failures."""

_PAUSED_JOB_POLL_SECONDS: Final = 1.0


class BackgroundJobSupervisor:
    """Tracks which of a worker's jobs keep failing, and pauses jobs in the wrong environment."""

    def __init__(self, environment: str) -> None:
        self.hold: str | None = None
        """Why all jobs are on hold, or None if they may run."""
        self.failing: dict[str, str] = {}
        """The last error of each job that keeps failing."""
        self._environment = environment

    def pause_if_wrong_environment(self, names: Sequence[str]) -> None:
        """Put all jobs on hold unless the database lists this worker's environment in ``names``."""
        hold = (
            None
            if self._environment in names
            else explain_environment_mismatch(self._environment, names)
        )
        if hold and hold != self.hold:
            log.error("worker.held reason=%r advice=%r", hold, ENVIRONMENT_MISMATCH_ADVICE)
            self.failing.clear()  # paused jobs do not run, so they could never clear their errors
        elif self.hold and not hold:
            log.info("worker.released")
        self.hold = hold

    def track_failures(self, name: str, step: StepFunction) -> StepFunction:
        """Wrap a step to count its failures. A database outage does not count."""
        failures = 0

        def tracked_step() -> float:
            nonlocal failures
            try:
                pause = step()
            except DatabaseUnavailableError:
                raise
            except Exception as error:
                failures += 1
                if failures >= FAILURES_TO_MARK_JOB_FAILING:
                    self.failing[name] = _describe_error(error)
                raise
            failures = 0
            self.failing.pop(name, None)
            return pause

        return tracked_step

    def make_supervised_step(self, name: str, step: StepFunction) -> StepFunction:
        """Wrap a step to count its failures, and to skip it while jobs are on hold."""
        tracked_step = self.track_failures(name, step)
        return lambda: _PAUSED_JOB_POLL_SECONDS if self.hold else tracked_step()


def _describe_error(error: Exception) -> str:
    """Return a database error's reason, or else only the type: a message could quote a payload."""
    if isinstance(error, psycopg.Error):
        return first_line_of_error(error)[:300]
    return type(error).__name__
