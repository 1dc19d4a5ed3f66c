"""One wide line for each attempt, written with those of its batch.

Most of what a line costs is paid for the record, whatever it says.
"""

from __future__ import annotations

import logging
from collections import deque
from typing import Final

from fencepost.logs import Lines
from fencepost.store.settlements import Settlement
from fencepost.traces import trace_id
from worker.judge import InFlight

log = logging.getLogger(__name__)

_LINE: Final = (
    "delivery.attempted delivery=%s event=%s type=%s subscription=%s attempt=%s token=%s"
    " cause=%s status=%s error=%s latency_ms=%s lost=%s trace_id=%s"
)


class AttemptLog:
    """Collects the lines of attempts that have ended, from any thread."""

    def __init__(self) -> None:
        self._lines: Final[deque[tuple[object, ...]]] = deque()

    def note(self, flight: InFlight, settlement: Settlement) -> None:
        """Keep a line until the next ``write``; no URL path, payload or secret is in it."""
        claimed = flight.prepared.claimed
        lease = claimed.lease
        traceparent = flight.prepared.traceparent
        self._lines.append(
            (
                lease.delivery_id,
                claimed.event_id,
                claimed.event_type,
                claimed.subscription_id,
                flight.attempted.attempt_count,
                lease.fencing_token,
                settlement.cause,
                settlement.status,
                settlement.error,
                settlement.latency_ms,
                settlement.was_aborted,
                traceparent and trace_id(traceparent),
            )
        )

    def write(self) -> None:
        """Write what there is by now, as one record."""
        lines = []
        while self._lines:
            lines.append(self._lines.popleft())
        if lines:
            log.info(Lines(_LINE, lines))
