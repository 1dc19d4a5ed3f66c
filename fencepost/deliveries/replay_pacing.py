"""How many deliveries a replay hands to one subscription, and when that part pauses or waits.

A part keeps a "window" of deliveries waiting for a worker. Open requests do not count, so the
workers' own limits decide the concurrency. The window holds what arrived in about the last two
seconds: it doubles with each round to a fast endpoint, and stays small for a failing one.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from fencepost.models import ReplayWait

FIRST_WINDOW: Final = 4
MAX_WINDOW: Final = 2000
WINDOW_SECONDS: Final = 2.0

SHORTEST_TURN_GAP: Final = 0.02
LONGEST_TURN_GAP: Final = WINDOW_SECONDS / 4

PACE_SECONDS: Final = 20.0
"""The pace that estimates the remaining time is an average over about this long."""

AUTO_PAUSE_SAMPLE_SIZE: Final = 50
AUTO_PAUSE_MAX_FAILURES: Final = 40
"""A part pauses itself when more than this many attempts in its latest sample have failed."""

AUTO_PAUSE_MAX_RELEASES: Final = 10
"""It also does when workers could not send one delivery this often, as for a missing key."""

RECHECK_INTERVAL: Final = timedelta(seconds=1)
"""How soon a part is looked at again if none of its deliveries has an outcome."""


@dataclass(slots=True, kw_only=True)
class Part:
    """One subscription's part of a replay, during a worker's turn."""

    # The columns of webhook_replay_parts. The counters include the outcomes of this turn.
    subscription_id: UUID
    eligible: int
    listed: int
    requeued: int
    skipped: int
    sending: int
    delivered: int
    failed: int
    passed_on: int
    is_listed: bool
    is_in_order: bool
    recent: Sequence[bool]  # whether each of the latest attempts failed
    paused_reason: str | None
    successes: float
    pace: float
    measured_seconds: float
    measured_at: datetime | None
    rate_used_until: datetime | None

    # What the turn has found.
    now: datetime
    new_delivered: int
    new_failed: int
    new_passed_on: int
    new_attempts: int
    new_successes: int
    new_failures: Sequence[UUID]
    waiting: int  # handed over, and free for a worker to take
    on_hold: int  # handed over, and of a type that is on hold
    most_releases: int
    has_hold: bool  # whether any type is on hold
    head_waits_for: ReplayWait | None  # of an ordered subscription's next delivery
    is_endpoint_paused: bool
    is_endpoint_resting: bool  # after a 429 with a long Retry-After
    is_removed: bool
    max_in_flight: int | None
    endpoint_rate: float | None

    # What the turn has done.
    handed_over: int = 0
    has_more_now: bool = False
    waits_for: ReplayWait | None = None

    @property
    def queued(self) -> int:
        """The number of deliveries that are listed, but not yet handed over."""
        return self.listed - self.requeued - self.skipped

    @property
    def may_send(self) -> bool:
        """Whether it has more to hand over, and neither it nor its endpoint is paused."""
        has_more = self.queued > 0 or not self.is_listed
        return has_more and self.paused_reason is None and not self.is_endpoint_paused

    def measure(self) -> None:
        """Take the new outcomes into the window and the pace."""
        seconds = max(0.0, (self.now - (self.measured_at or self.now)).total_seconds())
        self.successes = self.successes * math.exp(-seconds / WINDOW_SECONDS) + self.new_successes
        earlier_seconds = self.measured_seconds * math.exp(-seconds / PACE_SECONDS)
        self.measured_seconds = earlier_seconds + seconds
        if self.measured_seconds:
            self.pace = (self.pace * earlier_seconds + self.new_attempts) / self.measured_seconds
        self.measured_at = self.now

    def find_reason_to_pause(self) -> str | None:
        """Return why the part should pause itself, if it should."""
        if self.most_releases >= AUTO_PAUSE_MAX_RELEASES:
            return f"a worker could not send one of its deliveries, in {self.most_releases} tries"
        failures = sum(self.recent)
        has_unsent = self.eligible - self.requeued - self.skipped + self.waiting > 0
        if failures > AUTO_PAUSE_MAX_FAILURES and has_unsent:
            return f"{failures} of its last {len(self.recent)} attempts failed"
        return None

    def count_room(self, rate: float | None) -> int:
        """Return how many more deliveries the endpoint can take now, at the replay's rate."""
        if self.is_removed:
            return MAX_WINDOW  # they are only skipped
        if self._waits_for_rate:
            return 0
        window = min(FIRST_WINDOW, self.max_in_flight or FIRST_WINDOW) + int(self.successes)
        if self.endpoint_rate:
            window = min(window, math.ceil(self.endpoint_rate * WINDOW_SECONDS))
        room = max(0, min(window, MAX_WINDOW) - self.waiting)
        return room if rate is None else min(room, max(1, int(rate)))

    def record_listing(self, count: int, *, is_last: bool) -> None:
        """Count newly listed deliveries. Those that a whole listing has not found have changed."""
        self.listed += count
        self.is_listed = is_last
        if is_last:
            self.skipped += self.eligible - self.listed
            self.listed = self.eligible

    def record_handover(self, count: int, rate: float | None) -> None:
        """Count deliveries that were handed over, and charge them to the replay's rate."""
        self.handed_over += count
        self.requeued += count
        self.sending += count
        if rate and count:
            # Catch up on a turn that came up to a second late, but not on a pause or an outage.
            start = self.rate_used_until or self.now
            if start <= self.now - RECHECK_INTERVAL:
                start = self.now
            self.rate_used_until = start + timedelta(seconds=min(count / rate, 1e9))

    def find_wait(self) -> ReplayWait | None:
        """Return what the part waits for, if it can send nothing until something else changes."""
        if self.is_endpoint_paused:
            return "endpoint"
        if self.handed_over or self.has_more_now:
            return None
        if self.is_endpoint_resting and self.waiting and not self.new_successes:
            return "retry_after"
        if self.is_in_order:
            return self.head_waits_for if self.sending else None
        if self.has_hold and self.sending == self.on_hold and not self._waits_for_rate:
            return "hold"
        return None

    @property
    def next_look_at(self) -> datetime | None:
        """When to look again. None if only an outcome or a resume can give it something to do."""
        if self.has_more_now:
            return self.now
        if self.paused_reason is not None:
            return self.now + RECHECK_INTERVAL if self.sending else None
        if self.waits_for == "endpoint":
            return None
        if self.rate_used_until and self._waits_for_rate:
            return min(self.rate_used_until, self.now + RECHECK_INTERVAL)
        if self.successes and self.measured_seconds < WINDOW_SECONDS:
            # A young window is soon empty, and outcomes are written only in batches.
            return self.now + timedelta(seconds=SHORTEST_TURN_GAP)
        return self.now + RECHECK_INTERVAL

    @property
    def _waits_for_rate(self) -> bool:
        return self.rate_used_until is not None and self.rate_used_until > self.now


def measure_reserve(parts: Sequence[Part]) -> float:
    """Return what the busiest part of a turn had left, for each delivery that it was given."""
    busiest = max(parts, key=lambda part: part.handed_over, default=None)
    return busiest.waiting / busiest.handed_over if busiest and busiest.handed_over else math.inf


def choose_turn_gap(previous: float, reserve: float) -> float:
    """Return the seconds until the next turn: no longer than the reserve would have lasted.

    A turn has a fixed cost, so they should be rare. But a gap at most doubles, so an endpoint that
    keeps its speed takes at most two thirds of its window in one, and is never left idle.
    """
    return min(max(previous * min(reserve, 2), SHORTEST_TURN_GAP), LONGEST_TURN_GAP)
