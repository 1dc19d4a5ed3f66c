"""Each tenant's share of a dashboard process: how many of its requests run, wait or are refused."""

import math
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

# A tenant's overlapping requests are delayed in proportion to the time that they take. A tenant
# that was idle is spared this much of that delay, so that a short burst is not slowed.
_IDLE_THROTTLE_CREDIT_SECONDS: Final = 2.0
_MAX_THROTTLE_DELAY_SECONDS: Final = 2.0
_MAX_429S_PER_SECOND: Final = 25


class QuotaExceededError(Exception):
    """A tenant's request exceeded its quota, or timed out waiting for a slot."""


@dataclass(frozen=True, slots=True)
class TenantRequestLimits:
    """The limits on one tenant's requests in one process.

    Attributes:
        running: how many requests may run at once, each of which may use a connection.
        admitted: how many requests may be running or waiting.
        part: the fraction of time in which a tenant's overlapping requests may run. All tenants
            share one interpreter, so even a few busy requests would slow down everyone else.
        wait_seconds: how long a request waits for a slot.
        delayed: how many 429 responses, over all tenants, may be delayed at once. Each holds a
            thread.
    """

    running: int
    admitted: int
    part: float = 1.0
    wait_seconds: float = 10.0
    delayed: int = 0


@dataclass(slots=True)
class _TenantQuotaUsage:
    changed: threading.Condition
    waiting: deque[object] = field(default_factory=deque)
    running: int = 0
    rests_until: float = -math.inf

    @property
    def running_and_waiting_count(self) -> int:
        return self.running + len(self.waiting)


class TenantQuotas:
    """Admits each tenant's requests in the order of their arrival."""

    def __init__(self, limits: TenantRequestLimits) -> None:
        self.limits = limits
        self._last_refusal = -math.inf  # 429s are spaced out; this is when the latest one is due
        self._lock: Final = threading.Lock()
        # Only tenants with running or waiting requests have an entry.
        self._states_by_tenant: Final[dict[str, _TenantQuotaUsage]] = {}

    @contextmanager
    def hold_slot(self, tenant: str, *, at_most: int = sys.maxsize) -> Iterator[None]:
        """Run a block once the tenant has a free slot, or raise QuotaExceededError.

        ``at_most`` lowers the limit on its running requests.
        """
        if (share := self._wait_for_slot(tenant, min(at_most, self.limits.running))) is None:
            self._sleep_before_429()
            raise QuotaExceededError
        began = time.monotonic()
        try:
            yield
        finally:
            with self._lock:
                self._extend_throttle_delay(share, began)
                share.running -= 1
                self._notify_and_forget_idle_tenant(tenant, share)

    def count_running_and_waiting(self, tenant: str) -> int:
        """Return how many requests of a tenant run or wait."""
        share = self._states_by_tenant.get(tenant)
        return share.running_and_waiting_count if share else 0

    def _wait_for_slot(self, tenant: str, running: int) -> _TenantQuotaUsage | None:
        ticket = object()
        with self._lock:
            share = self._states_by_tenant.setdefault(
                tenant, _TenantQuotaUsage(threading.Condition(self._lock))
            )
            if share.running_and_waiting_count >= self.limits.admitted:
                return None
            share.waiting.append(ticket)
            try:
                self._wait_until_next_in_line(share, ticket, running)
                share.running += 1
            finally:
                share.waiting.remove(ticket)
                self._notify_and_forget_idle_tenant(tenant, share)
        return share

    def _wait_until_next_in_line(
        self, share: _TenantQuotaUsage, ticket: object, running: int
    ) -> None:
        until = time.monotonic() + self.limits.wait_seconds
        while (now := time.monotonic()) < until:
            is_next = share.waiting[0] is ticket and share.running < running
            if is_next and now >= share.rests_until:
                return
            wake_at = min(share.rests_until, until) if is_next else until
            share.changed.wait(wake_at - now)
        raise QuotaExceededError

    def _sleep_before_429(self) -> None:
        """Delay a 429, or a client that retries immediately would keep the process busy."""
        with self._lock:
            now = time.monotonic()
            at = max(now, self._last_refusal + 1 / _MAX_429S_PER_SECOND)
            if (at - now) * _MAX_429S_PER_SECOND > self.limits.delayed:
                return
            self._last_refusal = at
        threading.Event().wait(at - now)

    def _extend_throttle_delay(self, share: _TenantQuotaUsage, began: float) -> None:
        """Delay the tenant's next requests in proportion to how long the finished request took."""
        if share.running_and_waiting_count > 1 and self.limits.part < 1:
            now = time.monotonic()
            cost = (now - began) / share.running / self.limits.part
            since = max(share.rests_until, began - _IDLE_THROTTLE_CREDIT_SECONDS)
            share.rests_until = min(since + cost, now + _MAX_THROTTLE_DELAY_SECONDS)

    def _notify_and_forget_idle_tenant(self, tenant: str, share: _TenantQuotaUsage) -> None:
        share.changed.notify_all()
        if not share.running_and_waiting_count:
            del self._states_by_tenant[tenant]
