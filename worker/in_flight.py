"""What this process holds right now, and therefore what it can start."""

from __future__ import annotations

import threading
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from fencepost.deliveries.models import Lease
from fencepost.stats.histograms import Histogram
from fencepost.store.leases import Claimed, Claims, Room

WAIT_MEMORY = timedelta(minutes=10)
"""How long it is remembered that a subscription's share was used up: every claim carries it."""

BUSY = 32
"""Requests in flight from which on others' answers are never far: what came of one may wait."""

MOST_PUT_OFF = 10_000
"""Outcomes that may wait for rows which are locked or refused, before no more is claimed."""

PRESSED_SECONDS = 60.0
"""How long it is remembered that a limit or an order kept deliveries waiting for an outcome."""


@dataclass(slots=True)
class HeldLease:
    """A delivery in the hands of this process."""

    claimed: Claimed
    until: float
    """When its own deadline has surely passed, on the local clock: no renewal after it, unless its
    outcome is known by then."""
    is_lost: bool = False
    """The heartbeat found that the lease is another's."""
    is_settling: bool = False
    """Handed to the settler: it occupies no slot, and is renewed until its outcome is written."""


class InFlight:
    """The leases of one process, shared by its threads.

    Args:
        concurrency: how many requests may be open at once.
        share: how many of them one subscription may have at most.
        backlog: how many results may wait for the settler before no more is claimed.
        clock: seconds that only rise.
    """

    def __init__(
        self, *, concurrency: int, share: int, backlog: int, clock: Callable[[], float]
    ) -> None:
        self._concurrency = concurrency
        # One receiver that hangs must leave room to the others, however few the slots are.
        most = min(share, concurrency - concurrency // 4)
        self._shares = AdaptiveLimits(most=most, concurrency=concurrency)
        self._backlog = backlog
        self._clock = clock
        self._held: dict[Lease, HeldLease] = {}
        self._running: Counter[UUID] = Counter()  # by subscription, without those settling
        self._in_flight = 0  # all of them
        self._pressed: dict[UUID, float] = {}
        self._waited: dict[UUID, tuple[str, datetime]] = {}
        self._slots_full_at: datetime | None = None
        self._put_off = 0
        self._changed = threading.Condition()

    def room(self, at_most: int, *, takes_replays: bool = True) -> Room:
        """Say what could be started now; no slots while too many results wait to be written."""
        with self._changed:
            running = self._in_flight
            is_behind = len(self._held) - running - self._put_off > self._backlog
            return Room(
                slots=0 if is_behind else min(at_most, self._concurrency - running),
                share=self._shares.first,
                shares=self._shares.all(self._running),
                held=dict(self._running),
                waited=dict(self._waited),
                slots_full_at=self._slots_full_at,
                takes_replays=takes_replays,
                may_take_suspect=not any(held.claimed.is_suspect for held in self._held.values()),
            )

    def take(self, found: Claims, *, until: float) -> Sequence[Claimed]:
        """Enter new leases, and what kept others waiting.

        Args:
            found: the claim that has just committed.
            until: local time after which they are not renewed any more.

        Returns:
            What may be sent. A standby that became the primary without its last commits gives a
            token out again: a lease whose first request is still under way is left to run out.
        """
        with self._changed:
            taken = [one for one in found.claimed if one.lease not in self._held]
            for one in taken:
                self._held[one.lease] = HeldLease(one, until)
                self._running[one.subscription_id] += 1
            self._in_flight += len(taken)
            self._waited = {
                id_: (reason, at)
                for id_, (reason, at) in self._waited.items()
                if at > found.now - WAIT_MEMORY
            }
            for subscription_id, held in self._running.items():
                if held >= self._shares.of(subscription_id):
                    self._note_wait(subscription_id, "slot", found.now)
            for subscription_id, reason in found.kept_back.items():
                self._note_wait(subscription_id, reason, found.now)
            self._note_pressed(id_ for id_, reason in found.kept_back.items() if reason != "rate")
            if self._in_flight >= self._concurrency:
                self._slots_full_at = found.now
            return taken

    def learn(self, subscription_id: UUID, *, failed: bool, timed_out: bool) -> None:
        """Let an answer change the subscription's share."""
        with self._changed:
            if failed:
                self._shares.failed(subscription_id, timed_out=timed_out)
            else:
                self._shares.succeeded(subscription_id)

    def hand_over(self, lease: Lease) -> bool:
        """Free the slot of a delivery whose end is decided; tell whether its lease was lost."""
        with self._changed:
            held = self._held[lease]
            if not held.is_settling:
                held.is_settling = True
                self._release(held.claimed.subscription_id)
            return held.is_lost

    def put_off(self, count: int) -> None:
        """Note how many outcomes wait because their own rows are locked or refused.

        They do not count as a backlog, so that others are still claimed.
        """
        with self._changed:
            self._put_off = min(count, MOST_PUT_OFF)

    def can_wait(self, lease: Lease) -> bool:
        """Tell whether nobody waits for its outcome to be written.

        Others of the same subscription may, where a limit over all workers or its order keeps
        them back; and where little is in flight there is nothing to write it together with.
        """
        with self._changed:
            held = self._held.get(lease)
            is_busy = self._in_flight >= BUSY
            return (
                is_busy and held is not None and held.claimed.subscription_id not in self._pressed
            )

    def drop(self, leases: Iterable[Lease]) -> list[UUID | None]:
        """Forget deliveries that are settled; say whose each was, None for one that is not held."""
        owners: list[UUID | None] = []
        with self._changed:
            for lease in leases:
                held = self._held.pop(lease, None)
                owners.append(None if held is None else held.claimed.subscription_id)
                if held is not None and not held.is_settling:
                    self._release(held.claimed.subscription_id)
            self._changed.notify_all()
        return owners

    def extend(self, lease: Lease, *, until: float) -> None:
        """Renew it until then: a request's deadline runs from its start, not from the claim."""
        with self._changed:
            self._held[lease].until = until

    def lose(self, leases: Iterable[Lease]) -> list[Lease]:
        """Mark leases as lost; give those that were not yet known to be.

        A lease, not a delivery: this process may have claimed the same one again.
        """
        with self._changed:
            lost = [
                held
                for lease in leases
                if (held := self._held.get(lease)) and not held.is_lost and not held.is_settling
            ]
            for held in lost:
                held.is_lost = True
            return [held.claimed.lease for held in lost]

    def to_renew(self) -> list[Lease]:
        """List the leases that a heartbeat keeps.

        Those whose request is open, until its deadline; and those whose outcome is known, until
        it is written, however long that takes: else an answered request would be sent again.
        """
        now = self._clock()
        with self._changed:
            return [
                lease
                for lease, held in self._held.items()
                if not held.is_lost and (held.is_settling or held.until > now)
            ]

    @property
    def in_flight(self) -> int:
        """How many slots are in use."""
        with self._changed:
            return self._in_flight

    def wait_empty(self, timeout: float) -> bool:
        """Wait until nothing is held; tell whether that came true."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._held, timeout)

    def _note_wait(self, subscription_id: UUID, reason: str, now: datetime) -> None:
        self._waited.pop(subscription_id, None)
        self._waited[subscription_id] = (reason, now)
        if len(self._waited) > MOST_REMEMBERED:
            del self._waited[next(iter(self._waited))]

    def _note_pressed(self, subscription_ids: Iterable[UUID]) -> None:
        now = self._clock()
        self._pressed = {id_: until for id_, until in self._pressed.items() if until > now}
        self._pressed.update((id_, now + PRESSED_SECONDS) for id_ in subscription_ids)

    def _release(self, subscription_id: UUID) -> None:
        self._in_flight -= 1
        left = self._running[subscription_id] - 1
        if left > 0:
            self._running[subscription_id] = left
        else:
            del self._running[subscription_id]


# How much of a worker a subscription may use: one more with a success, half with a failure.

FIRST_SHARE = 2
MOST_REMEMBERED = 2000
"""Subscriptions; the one that was heard of least recently starts anew."""


@dataclass(slots=True)
class _Known:
    share: int = FIRST_SHARE
    is_slow: bool = False


class AdaptiveLimits:
    """The adaptive share of each subscription in one worker; its caller holds the lock.

    A subscription begins with a share of two. Each success adds one; each time-out, 429 or
    5xx halves it. So a receiver that recovers is ramped up, and one that fails slows
    itself only. Those whose last attempt timed out hold at most half of the slots together.

    Args:
        most: the largest share.
        concurrency: the slots of the worker.
    """

    def __init__(self, *, most: int, concurrency: int) -> None:
        self._most = most
        self._half = max(1, concurrency // 2)
        self._known: OrderedDict[UUID, _Known] = OrderedDict()

    @property
    def first(self) -> int:
        """The share of a subscription of which nothing is known."""
        return min(FIRST_SHARE, self._most)

    def succeeded(self, subscription_id: UUID) -> None:
        """Let it have one more."""
        known = self._of(subscription_id)
        known.share = min(self._most, known.share + 1)
        known.is_slow = False

    def failed(self, subscription_id: UUID, *, timed_out: bool) -> None:
        """Let it have half, but one at least."""
        known = self._of(subscription_id)
        known.share = max(1, known.share // 2)
        known.is_slow = timed_out

    def of(self, subscription_id: UUID) -> int:
        """Give its share, whatever the others hold."""
        known = self._known.get(subscription_id)
        return self.first if known is None else min(self._most, known.share)

    def all(self, held: Mapping[UUID, int]) -> dict[UUID, int]:
        """Give the shares that differ from the first one.

        Args:
            held: what each subscription has in flight now.
        """
        shares = {
            id_: known.share
            for id_, known in self._known.items()
            if known.share != self.first and not known.is_slow
        }
        slow = [id_ for id_, known in self._known.items() if known.is_slow]
        left = self._half - sum(held.get(id_, 0) for id_ in slow)
        each = -(-left // len(slow)) if slow and left > 0 else 0
        for id_ in slow:
            here = held.get(id_, 0)
            shares[id_] = min(self._known[id_].share, here + min(each, max(0, left)))
            left -= max(0, shares[id_] - here)
        return shares

    def _of(self, subscription_id: UUID) -> _Known:
        known = self._known.get(subscription_id)
        if known is None:
            known = self._known[subscription_id] = _Known()
            if len(self._known) > MOST_REMEMBERED:
                self._known.popitem(last=False)
        self._known.move_to_end(subscription_id)
        return known


# How much a worker gets done, and how long receivers take: over the last minutes.

SPAN_SECONDS: Final = 300.0
"""What is older counts no more."""

_SLICE_SECONDS: Final = 10.0


class Throughput:
    """Count the requests of the last five minutes; memory does not grow with their number.

    Args:
        clock: seconds that only rise.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._began = clock()
        self._slices: deque[tuple[float, Histogram]] = deque()
        self._lock = threading.Lock()

    def note(self, latencies_ms: Iterable[float]) -> None:
        """Count requests that have ended, by how long each took."""
        more, now = Histogram.of(latencies_ms), self._clock()
        with self._lock:
            if self._slices and now - self._slices[-1][0] < _SLICE_SECONDS:
                since, known = self._slices.pop()
                self._slices.append((since, known + more))
            else:
                self._slices.append((now, more))
            self._forget(now)

    def read(self) -> tuple[float, float | None]:
        """Give requests per minute, and the milliseconds that 95 % of them did not exceed.

        In its first five minutes a worker is measured by the time it has had.
        """
        with self._lock:
            now = self._clock()
            self._forget(now)
            found = sum((each for _, each in self._slices), start=Histogram())
        seconds = min(SPAN_SECONDS, now - self._began)
        return (found.total * 60 / seconds if seconds > 0 else 0.0), found.percentile(0.95)

    def _forget(self, now: float) -> None:
        while self._slices and now - self._slices[0][0] >= SPAN_SECONDS:
            self._slices.popleft()
