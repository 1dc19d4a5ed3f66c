"""Limits the time that the sending thread spends on TLS handshakes.

A handshake costs as much as 5 to 50 requests. A worker that is behind sends bursts, and a new
connection for each request would put it further behind. So additional connections to a host get
only a fraction of the thread's time. A host's first connection never waits.
"""

from dataclasses import dataclass
from typing import Final

MAX_THREAD_TIME_FRACTION: Final = 0.25
BURST_BUDGET_THREAD_SECONDS: Final = (
    0.1  # TLS handshakes worth this much thread time may start at once
)
# The longest that a request waits for permission to start a TLS handshake. This wait is not part of
# the request's deadline, so it is well below OUTCOME_WRITE_GRACE_SECONDS, for which the lease is
# still renewed after the deadline.
MAX_WAIT_FOR_HANDSHAKE_SECONDS: Final = 4.0
_MOVING_AVERAGE_WEIGHT: Final = 0.05  # the latest handshake's weight in the average duration


@dataclass(slots=True)
class HandshakeRateLimiter:
    """A leaky bucket that limits handshakes to a fraction of the sending thread's time.

    It measures wall-clock time, so handshakes become rarer while other work competes for the CPU.
    """

    _cost: float = 0.0  # moving average of the seconds that a handshake occupies the thread
    _empty_at: float = 0.0

    def record_handshake_duration(self, seconds: float) -> None:
        """Record how long a handshake has occupied the thread."""
        self._cost += (seconds - self._cost) * _MOVING_AVERAGE_WEIGHT

    def try_start_handshake(self, now: float) -> bool:
        """Return whether another handshake may start, and if so count it."""
        if (self._empty_at - now) * MAX_THREAD_TIME_FRACTION > BURST_BUDGET_THREAD_SECONDS:
            return False
        self._empty_at = max(self._empty_at, now) + self._cost / MAX_THREAD_TIME_FRACTION
        return True
