"""Detects that this process was frozen, so that requests that failed meanwhile use no attempt."""

import math
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Final

from fencepost.deliveries.states import Cause
from fencepost.store.sending.settlements import LeaseOutcome

STALL_CHECK_INTERVAL_SECONDS: Final = 0.5
MIN_PROCESS_FREEZE_SECONDS: Final = 3.0
"""A longer gap between two calls of the detector means that the process was frozen, not busy."""


class ProcessFreezeDetector:
    """A step that detects a stall as a gap between its own calls.

    A frozen worker keeps its leases if it wakes before another worker reaps them. By then its
    requests may be past their deadlines, cut off by the receiver, or signed too long ago.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._checked_at = math.inf
        self._stall_ended_at = -math.inf

    def __call__(self) -> float:
        """Record a stall if the last call was too long ago. Return the seconds until the next."""
        now = self._clock()
        if now - self._checked_at > MIN_PROCESS_FREEZE_SECONDS:
            self._stall_ended_at = now
        self._checked_at = now
        return STALL_CHECK_INTERVAL_SECONDS

    def mark_as_worker_fault_if_stalled(self, failure: LeaseOutcome) -> LeaseOutcome:
        """Return a new failure, marked as the worker's fault if its request overlapped a stall."""
        now = self._clock()
        # Date the request slightly earlier: it may have been signed before the process froze, and
        # sent afterwards.
        began_at = now - (failure.latency_ms or 0) / 1000 - STALL_CHECK_INTERVAL_SECONDS
        # Also check how long ago ``__call__`` last ran: right after the process unfreezes, this
        # thread may run before the thread that calls it has recorded the freeze.
        has_stalled = (
            now - self._checked_at > MIN_PROCESS_FREEZE_SECONDS or self._stall_ended_at >= began_at
        )
        if failure.is_ours or not has_stalled:
            return failure
        return replace(
            failure,
            cause=Cause.RETRY,
            delay=failure.delay if failure.reason == "retry_after" else timedelta(),
            reason="stalled",
            is_ours=True,
            pauses=False,
        )
