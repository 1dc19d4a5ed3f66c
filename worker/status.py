"""What a worker tells systemd: the line of ``systemctl status``, and that it does not hang."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from fencepost.encryption.keyring import Keyring
from fencepost.systemd import SystemdNotifier
from fencepost.worker.loop import StepLoopThread

log = logging.getLogger("fencepost.worker.worker")  # with the other `worker.` events

_STATUS_LINE_REFRESH_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True)
class SystemdStatusStep:
    """A step that tells systemd whether the worker is delivering, or what it is waiting for."""

    service: SystemdNotifier
    worker_id: str
    loops: Sequence[StepLoopThread]
    keyrings: Sequence[Keyring]
    hold: Callable[[], str | None] = lambda: None

    def __call__(self) -> float:
        """Send the status line to systemd."""
        self.service.set_status(self.status_line())
        return _STATUS_LINE_REFRESH_SECONDS

    def status_line(self) -> str:
        """Return the status line, with the first reason for waiting if there is one."""
        reasons = [
            *(loop.outage for loop in self.loops),
            self.hold(),
            *(ring.kms_load_error for ring in self.keyrings),
        ]
        reason = next(filter(None, reasons), None)
        return f"Waiting: {reason}" if reason else f"Delivering as {self.worker_id}"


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
