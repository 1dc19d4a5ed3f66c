"""Requests that wait for a connection which is about to be free, instead of opening another.

A claim often sends one host a burst of requests. Opening a connection for each would cost more than
the requests do, and push other hosts' connections out of the pool.
"""

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from math import inf
from typing import Final

from fencepost.caches import put_with_eviction

# A request opens a new connection if it expects to wait longer than this for a busy connection.
MAX_EXPECTED_QUEUE_WAIT_SECONDS: Final = 0.25
# After waiting this long for a busy connection, a request tries to open a new connection.
MAX_QUEUE_WAIT_SECONDS: Final = 0.4
_PEAK_LATENCY_DECAY_FACTOR: Final = 0.9
_MAX_TRACKED_HOSTS: Final = 20_000


@dataclass(slots=True)
class PerHostRequestQueues[RequestT]:
    """Counts each host's running requests, and queues further requests behind them."""

    _running: dict[Hashable, int] = field(default_factory=dict)
    _waiting: dict[Hashable, deque[RequestT]] = field(default_factory=dict)
    # By host, the longest recent time to a response's first byte, in seconds.
    _took: dict[Hashable, float] = field(default_factory=dict)

    def record_request_start(self, host: Hashable) -> None:
        """Count a request that has a connection, or opens one."""
        self._running[host] = self._running.get(host, 0) + 1

    def has_running_request(self, host: Hashable) -> bool:
        """Return whether a host has a running request."""
        return host in self._running

    def is_expected_wait_short(self, host: Hashable) -> bool:
        """Return whether a request queued for this busy host would get a connection soon."""
        rounds = len(self._waiting.get(host, ())) // self._running[host] + 1
        return rounds * self._took.get(host, inf) <= MAX_EXPECTED_QUEUE_WAIT_SECONDS

    def enqueue_request(self, host: Hashable, request: RequestT) -> None:
        """Queue a request for a busy host."""
        self._waiting.setdefault(host, deque()).append(request)

    def remove_queued_request(self, host: Hashable, request: RequestT) -> None:
        """Remove a request from its host's queue."""
        self._waiting[host].remove(request)
        if not self._waiting[host]:
            del self._waiting[host]

    def record_request_end(self, host: Hashable, seconds: float | None) -> bool:
        """Count a request as ended, and return whether other requests are queued for its host.

        The duration is None if the connection was closed. The host is then not worth waiting for.
        """
        if remaining := self._running.pop(host) - 1:
            self._running[host] = remaining
        previous_peak = self._took.pop(host, 0)
        if seconds is not None:
            put_with_eviction(
                self._took,
                host,
                max(seconds, _PEAK_LATENCY_DECAY_FACTOR * previous_peak),
                limit=_MAX_TRACKED_HOSTS,
            )
        return host in self._waiting

    def oldest_queued_request(self, host: Hashable) -> RequestT | None:
        """Return the request that has waited longest for a connection to this host."""
        queue = self._waiting.get(host)
        return queue[0] if queue else None
