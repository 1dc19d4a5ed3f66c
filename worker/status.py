"""The line that ``systemctl status`` shows for a running worker."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from fencepost.encryption.keyring import Keyring
from fencepost.systemd import ServiceNotifier
from fencepost.worker.loop import Loop

_UPDATE_INTERVAL_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True)
class SystemdStatusStep:
    """A step that tells systemd whether the worker is delivering, or what it is waiting for."""

    service: ServiceNotifier
    worker_id: str
    loops: Sequence[Loop]
    keyrings: Sequence[Keyring]
    hold: Callable[[], str | None] = lambda: None

    def __call__(self) -> float:
        """Send the status line to systemd."""
        self.service.set_status(self.status_line())
        return _UPDATE_INTERVAL_SECONDS

    def status_line(self) -> str:
        """Return the status line, with the first reason for waiting if there is one."""
        reasons = [
            *(loop.outage for loop in self.loops),
            self.hold(),
            *(ring.kms_error for ring in self.keyrings),
        ]
        reason = next(filter(None, reasons), None)
        return f"Waiting: {reason}" if reason else f"Delivering as {self.worker_id}"
