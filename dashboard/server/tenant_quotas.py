"""Each tenant's share of a dashboard process: how many of its requests run, wait or are refused."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

_CREDIT_SECONDS: Final = 2.0  # of rest that a burst may skip
_MAX_REST_SECONDS: Final = 2.0
_REFUSALS_PER_SECOND: Final = 25


class ShareUsedError(Exception):
    """A tenant has more requests than its share."""


@dataclass(frozen=True, slots=True)
class Limits:
    """What one tenant gets.

    Attributes:
        running: requests at a time, each of which may use a connection.
        admitted: running and waiting requests.
        part: of the time, how much requests that overlap may run. They share one interpreter with
            everybody's, so even a few of them would slow all others down.
        wait_seconds: how long a request waits for its turn.
        delayed: how many refusals of all tenants may wait to be answered, each in a thread.
    """

    running: int
    admitted: int
    part: float = 1.0
    wait_seconds: float = 10.0
    delayed: int = 0


@dataclass(slots=True)
class _Share:
    changed: threading.Condition
    waiting: deque[object] = field(default_factory=deque)
    running: int = 0
    rests_until: float = -math.inf

    @property
    def size(self) -> int:
        return self.running + len(self.waiting)


class TenantQuotas:
    """Admits each tenant's requests in the order of their arrival."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self._last_refusal = -math.inf  # when it will be answered
        self._lock: Final = threading.Lock()
        self._shares: Final[dict[str, _Share]] = {}  # of the tenants that have requests

    @contextmanager
    def turn(self, tenant: str) -> Iterator[None]:
        """Run a block in the tenant's turn, or raise ShareUsedError."""
        if (share := self._enter(tenant)) is None:
            self._delay_refusal()
            raise ShareUsedError
        began = time.monotonic()
        try:
            yield
        finally:
            with self._lock:
                self._charge(share, began)
                share.running -= 1
                self._note_change(tenant, share)

    def count(self, tenant: str) -> int:
        """Return how many requests of a tenant run or wait."""
        share = self._shares.get(tenant)
        return share.size if share else 0

    def _enter(self, tenant: str) -> _Share | None:
        ticket = object()
        with self._lock:
            share = self._shares.setdefault(tenant, _Share(threading.Condition(self._lock)))
            if share.size >= self.limits.admitted:
                return None
            share.waiting.append(ticket)
            try:
                self._wait(share, ticket)
                share.running += 1
            finally:
                share.waiting.remove(ticket)
                self._note_change(tenant, share)
        return share

    def _wait(self, share: _Share, ticket: object) -> None:
        until = time.monotonic() + self.limits.wait_seconds
        while (now := time.monotonic()) < until:
            is_next = share.waiting[0] is ticket and share.running < self.limits.running
            if is_next and now >= share.rests_until:
                return
            share.changed.wait((min(share.rests_until, until) if is_next else until) - now)
        raise ShareUsedError

    def _delay_refusal(self) -> None:
        """Space refusals out, or a client that asks again at once would keep the process busy."""
        with self._lock:
            now = time.monotonic()
            at = max(now, self._last_refusal + 1 / _REFUSALS_PER_SECOND)
            if (at - now) * _REFUSALS_PER_SECOND > self.limits.delayed:
                return
            self._last_refusal = at
        threading.Event().wait(at - now)

    def _charge(self, share: _Share, began: float) -> None:
        """Make the tenant's next requests wait in proportion to the time that this one took."""
        if share.size > 1 and self.limits.part < 1:
            now = time.monotonic()
            cost = (now - began) / share.running / self.limits.part
            since = max(share.rests_until, began - _CREDIT_SECONDS)
            share.rests_until = min(since + cost, now + _MAX_REST_SECONDS)

    def _note_change(self, tenant: str, share: _Share) -> None:
        share.changed.notify_all()
        if not share.size:
            del self._shares[tenant]
