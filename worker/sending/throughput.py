"""The request rate and latency that a worker reports in its heartbeat."""

import threading
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from fencepost.stats.histograms import Histogram

THROUGHPUT_WINDOW_SECONDS: Final = 300.0
_THROUGHPUT_BUCKET_SECONDS: Final = 10.0
"""The window over which throughput is measured, and its resolution."""


class RequestRateTracker:
    """Request rate and latency over the last five minutes, in constant memory."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._began = clock()
        self._buckets: deque[tuple[float, Histogram]] = deque()
        self._lock = threading.Lock()

    def record_latencies(self, latencies_ms: Iterable[float]) -> None:
        """Record the latencies of finished requests."""
        new_latencies = Histogram.from_durations(latencies_ms)
        now = self._clock()
        with self._lock:
            if self._buckets and now - self._buckets[-1][0] < _THROUGHPUT_BUCKET_SECONDS:
                since, histogram = self._buckets.pop()
                self._buckets.append((since, histogram + new_latencies))
            else:
                self._buckets.append((now, new_latencies))
            self._drop_old_time_buckets(now)

    def rate_and_p95_latency(self) -> tuple[float, float | None]:
        """Return requests per minute and the p95 latency in milliseconds."""
        with self._lock:
            now = self._clock()
            self._drop_old_time_buckets(now)
            window = sum((histogram for _, histogram in self._buckets), start=Histogram())
        seconds = min(THROUGHPUT_WINDOW_SECONDS, now - self._began)
        per_minute = window.total_count * 60 / seconds if seconds > 0 else 0.0
        return per_minute, window.percentile(0.95)

    def _drop_old_time_buckets(self, now: float) -> None:
        while self._buckets and now - self._buckets[0][0] >= THROUGHPUT_WINDOW_SECONDS:
            self._buckets.popleft()
