"""Tells systemd's watchdog that the worker does not hang."""

import logging
from collections.abc import Callable, Sequence

from fencepost.systemd import SystemdNotifier
from fencepost.worker.loop import StepLoopThread

log = logging.getLogger("fencepost.worker.worker")  # with the other `worker.` events


class SystemdWatchdogStep:
    """Pings systemd's watchdog as long as all the given loops make progress.

    Loops keep running during a database outage, so an outage causes no restart.
    """

    def __init__(
        self,
        service: SystemdNotifier,
        loops: Sequence[StepLoopThread],
        *,
        clock: Callable[[], float],
    ) -> None:
        self._service = service
        self._clock = clock
        self._last_progress = {loop: (loop.turns, clock()) for loop in loops}

    def __call__(self) -> float:
        """Ping the watchdog, unless a loop is stuck."""
        now = self._clock()
        max_stall_seconds = self._service.watchdog_seconds / 2
        for loop, (turns, _) in self._last_progress.items():
            if loop.turns != turns:
                self._last_progress[loop] = loop.turns, now
        hanging = [
            loop.name
            for loop, (_, since) in self._last_progress.items()
            if now - since > max_stall_seconds and not loop.is_stopping
        ]
        if hanging:
            log.error("worker.hangs loops=%s", ",".join(hanging))
        else:
            self._service.notify("WATCHDOG=1")
        return max_stall_seconds / 3
