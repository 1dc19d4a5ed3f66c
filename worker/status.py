"""The line that ``systemctl status`` shows for a running worker."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from fencepost.encryption.keyring import Keyring
from fencepost.systemd import Service
from fencepost.worker.loop import Loop

_EVERY_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True)
class Status:
    """A step that says whether the worker delivers, or what it waits for."""

    service: Service
    worker_id: str
    loops: Sequence[Loop]
    keyrings: Sequence[Keyring]
    hold: Callable[[], str | None] = lambda: None

    def __call__(self) -> float:
        """Update the line."""
        self.service.show(self.line())
        return _EVERY_SECONDS

    def line(self) -> str:
        """Return the line."""
        reasons = [
            *(loop.outage for loop in self.loops),
            self.hold(),
            *(ring.trouble for ring in self.keyrings),
        ]
        reason = next(filter(None, reasons), None)
        return f"Waiting: {reason}" if reason else f"Delivering as {self.worker_id}"
