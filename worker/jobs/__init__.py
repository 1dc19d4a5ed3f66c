"""What a background job is, and their supervisor. ``schedule`` lists the jobs."""

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import psycopg

from fencepost.errors import DatabaseUnavailableError
from fencepost.store.installation.environment import (
    ENVIRONMENT_MISMATCH_ADVICE,
    explain_environment_mismatch,
)
from fencepost.store.sending.refused_rows import first_line_of_error
from fencepost.worker.loop import ReconnectingDbConnection, StepFunction

log = logging.getLogger(__name__)

FAILURES_TO_MARK_JOB_FAILING: Final = 3
"""A job is reported as failing after this many consecutive failures."""

_PAUSED_JOB_POLL_SECONDS: Final = 1.0

USUAL_PAUSE: Final = math.inf
"""What a job's step returns in place of seconds, to wait for the job's ``every``."""


@dataclass(frozen=True, slots=True)
class Job:
    """A step that a worker repeats in the background.

    Attributes:
        name: is stored, and shown to operators if the job keeps failing.
        every: the usual seconds between runs. A step may return another pause, such as 0 while
            work remains. If it computes that from a constant, the job names the same constant.
        idle: the least seconds between runs while the worker is idle, unless the job ``is_busy``.
        in_any_environment: whether it also runs on a database of another environment.
    """

    name: str
    step: StepFunction
    thread: str
    every: float
    idle: float = 0
    is_busy: Callable[[], bool] = lambda: False
    in_any_environment: bool = False

    def run(self) -> float:
        """Call the step, and return the seconds until the next call."""
        pause = self.step()
        return self.every if pause == USUAL_PAUSE else pause


def in_batches(
    db: ReconnectingDbConnection,
    run_batch: Callable[[psycopg.Connection[Any]], bool | None],
    *,
    rest: float = 0,
) -> StepFunction:
    """Make a step of a function of the store, which returns True if work remains."""

    def step() -> float:
        with db.borrow() as conn:
            return rest if run_batch(conn) else USUAL_PAUSE

    return step


class BackgroundJobSupervisor:
    """Tracks which of a worker's jobs keep failing, and pauses jobs in the wrong environment."""

    def __init__(self, environment: str) -> None:
        self.wrong_environment: str | None = None
        """Why the database may be a copy, or None if jobs may run."""
        self.failing: dict[str, str] = {}
        """The last error of each job that keeps failing."""
        self._environment = environment

    def pause_if_wrong_environment(self, names: Sequence[str] | None) -> None:
        """Pause all jobs unless the database lists this worker's environment in ``names``."""
        mismatch = (
            None
            if names and self._environment in names
            else explain_environment_mismatch(self._environment, names)
        )
        if mismatch and mismatch != self.wrong_environment:
            log.error("worker.held reason=%r advice=%r", mismatch, ENVIRONMENT_MISMATCH_ADVICE)
            self.failing.clear()  # paused jobs do not run, so they could never clear their errors
        elif self.wrong_environment and not mismatch:
            log.info("worker.released")
        self.wrong_environment = mismatch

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
                    self.failing[name] = describe_error(error)
                raise
            failures = 0
            self.failing.pop(name, None)
            return pause

        return tracked_step

    def make_supervised_step(self, name: str, step: StepFunction) -> StepFunction:
        """Wrap a step to count its failures, and to skip it in the wrong environment."""
        tracked_step = self.track_failures(name, step)
        return lambda: _PAUSED_JOB_POLL_SECONDS if self.wrong_environment else tracked_step()


def describe_error(error: Exception) -> str:
    """Return a database error's reason, or else only the type: a message could quote a payload."""
    if isinstance(error, DatabaseUnavailableError):
        return str(error)[:300]
    if isinstance(error, psycopg.Error):
        return first_line_of_error(error)[:300]
    return type(error).__name__
