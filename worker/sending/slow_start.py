"""Limits a subscription's share while the backlog of an outage drains."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from fencepost.caches import put_with_eviction

_SLOTS_PER_SECOND: Final = 1.0
_SLOTS_PER_SLOW_SECOND: Final = 0.25
_LATENCY_TOLERANCE_MS: Final = 50
_ENDS_AFTER_SECONDS: Final = 30.0
_MAX_TRACKED: Final = 10_000


@dataclass(slots=True)
class _SlowStart:
    ceiling: float = 1.0
    peak: float = 1.0  # the most that the time spent so far allows
    best_ms: float = math.inf
    answered_at: float = math.inf
    ends_at: float = math.inf


class SlowStarts:
    """Ceilings for the shares of receivers that have just come back. The caller must hold a lock.

    An ordinary share doubles with each round trip. A ceiling grows by one slot in that time, sets
    at most one new high a second, and grows much more slowly while responses take over twice their
    best time. It must not stop then, because that best may have been an ignored duplicate.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._starts: dict[UUID, _SlowStart] = {}

    def record_success(
        self, subscription_id: UUID, latency_ms: int | None, *, is_catching_up: bool
    ) -> int | None:
        """Return the subscription's ceiling, if it has one."""
        if not (is_catching_up or (self._starts and subscription_id in self._starts)):
            return None
        now = self._clock()
        start = self._starts.pop(subscription_id, None)
        if start is None or now > start.ends_at:
            if not is_catching_up:
                return None
            start = _SlowStart(answered_at=now)
        put_with_eviction(self._starts, subscription_id, start, limit=_MAX_TRACKED)
        if is_catching_up:
            start.ends_at = now + _ENDS_AFTER_SECONDS
        seconds = min(1.0, now - start.answered_at)
        start.peak += seconds * _SLOTS_PER_SECOND
        start.answered_at = now
        if latency_ms is not None:
            start.best_ms = min(start.best_ms, latency_ms)
            is_quick = latency_ms <= 2 * start.best_ms + _LATENCY_TOLERANCE_MS
            growth = 1 / start.ceiling if is_quick else seconds * _SLOTS_PER_SLOW_SECOND
            start.ceiling = min(start.peak, start.ceiling + growth)
        return int(start.ceiling)

    def record_failure(self, subscription_id: UUID) -> None:
        """Halve the subscription's ceiling, if it has one."""
        if start := self._starts.get(subscription_id):
            start.ceiling = max(1.0, start.ceiling / 2)
