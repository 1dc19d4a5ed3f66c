"""Makes an idle worker "quiet": its steps then poll the database much less often."""

import math
from collections.abc import Callable
from typing import Final

from fencepost.store.sending.workers import has_work_to_poll_for
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.loop import ReconnectingDbConnection, StepFunction

IDLE_AFTER_SECONDS: Final = 5.0
"""After this long without work, a worker polls the database much less often."""

IDLE_WORK_POLL_SECONDS: Final = 10.0
"""How often an idle worker looks for work that no notification announces."""


class IdleDetector:
    """A step that decides whether the worker is quiet, that is, has had no work for a while.

    New work starts with an event or an edit, which both send a notification, or at a due time that
    the claim step knows. All three end the quiet period. While the worker is quiet, steps are still
    called at their usual interval and only skip their work, so they resume without extra delay.
    """

    def __init__(
        self,
        db: ReconnectingDbConnection,
        *,
        while_quiet: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self.is_notified: Callable[[], bool] = lambda: False
        """Whether LISTEN/NOTIFY works. If it does not, the worker never slows its polling."""
        self._db = db
        self._while_quiet = while_quiet
        self._clock = clock
        self._active_at = clock()
        self._found_idle_at = -math.inf

    @property
    def is_idle(self) -> bool:
        """Whether the worker has had no work for a while, and a NOTIFY would wake it."""
        return self._found_idle_at > self._active_at and self.is_notified()

    def mark_active(self) -> None:
        """Return to polling at the usual rate, because there is or may be work."""
        self._active_at = self._clock()

    def __call__(self) -> float:
        """Check the database for work periodically, and call ``while_quiet`` if there is none."""
        now = self._clock()
        if not self.is_notified():
            self.mark_active()
        elif now >= max(
            self._active_at + IDLE_AFTER_SECONDS, self._found_idle_at + IDLE_WORK_POLL_SECONDS
        ):
            with self._db.borrow() as conn:
                if has_work_to_poll_for(conn):
                    self.mark_active()
                else:
                    self._found_idle_at = now
        if self.is_idle:
            self._while_quiet()
        return USUAL_PAUSE

    def run_less_often_when_idle(
        self, step: StepFunction, seconds: float, is_busy: Callable[[], bool] = lambda: False
    ) -> StepFunction:
        """Wrap a step so that it runs only every ``seconds`` while the worker is quiet.

        Calls are skipped only after the step has run once in this quiet period and returned a
        pause, which shows that it has no work left. A step that ``is_busy`` always runs.
        """
        last_idle_run_at = -math.inf
        pause = 0.0

        def throttled_step() -> float:
            nonlocal last_idle_run_at, pause
            now = self._clock()
            was_quiet = self.is_idle and not is_busy()
            if was_quiet and last_idle_run_at > max(self._active_at, now - seconds):
                return pause
            pause = step()
            if was_quiet and pause > 0:
                last_idle_run_at = now
            return pause

        return throttled_step
