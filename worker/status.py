"""The line that ``systemctl status`` shows for a running worker."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from fencepost.encryption.keyring import Keyring
from fencepost.systemd import SystemdNotifier
from fencepost.worker.loop import StepLoopThread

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
