"""Keeps TLS handshakes from taking the time that requests need.

A handshake costs as much as 5 to 50 requests. A worker that is behind sends bursts, and if each of
their requests opened a connection, the handshakes would put it further behind. So a host's further
connections get only a share of the sending thread's time. Its first one never waits.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

SHARE: Final = 0.25
BURST_SECONDS: Final = 0.1  # of handshakes that may start together
MAX_WAIT_SECONDS: Final = 4.0  # well below the time by which a lease outlives a deadline
_WEIGHT: Final = 0.05  # of the last handshake in the average


@dataclass(slots=True)
class HandshakePace:
    """A leaky bucket of the thread's time.

    It counts elapsed time, so handshakes become rarer while other work competes for the processor.
    """

    _cost: float = 0.0  # of a recent handshake, in seconds
    _empty_at: float = 0.0

    def note(self, seconds: float) -> None:
        """Record how long a handshake has occupied the thread."""
        self._cost += (seconds - self._cost) * _WEIGHT

    def admit(self, now: float) -> bool:
        """Return whether another handshake may start, and if so count it."""
        if (self._empty_at - now) * SHARE > BURST_SECONDS:
            return False
        self._empty_at = max(self._empty_at, now) + self._cost / SHARE
        return True
