"""Deliveries counted by outcome, their success rate, and since when each figure is known.

A delivery belongs to the period in which it was created. ``webhook_outcome`` in the schema decides
its outcome.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from fencepost.stats.figures import (
    DAY,
    HOUR,
    Stats,
    TimeWindow,
    round_down_to_period,
    round_up_to_period,
)
from fencepost.stats.periods import MINUTE_ROLLUP_RETENTION, resolution_at

KEPT_MONTHS: Final = 13
"""Daily counts are kept for this many whole months of UTC, besides the current one."""

STATISTICS_OUTLAST_DELIVERIES_BY: Final = MINUTE_ROLLUP_RETENTION + HOUR


@dataclass(frozen=True, slots=True)
class Outcomes:
    """How a period's deliveries have ended, without tests and what was discarded unsent.

    Attributes:
        arrived: delivered at least once.
        failed: has been a dead letter and has not arrived since, also if it was discarded.
        open: still retrying or waiting.
    """

    arrived: int = 0
    failed: int = 0
    open: int = 0

    def __add__(self, other: Outcomes) -> Outcomes:
        return Outcomes(
            self.arrived + other.arrived, self.failed + other.failed, self.open + other.open
        )

    @property
    def ended(self) -> int:
        """Those that the success rate is of."""
        return self.arrived + self.failed

    @property
    def deliveries(self) -> int:
        """All that are counted."""
        return self.ended + self.open

    @property
    def success_rate(self) -> float | None:
        """The share of the ended deliveries that arrived, from 0 to 1, or None if none ended."""
        return self.arrived / self.ended if self.ended else None

    @property
    def success_percent(self) -> float | None:
        """The rate to show, with one decimal. It is 100 only if none failed."""
        if self.success_rate is None:
            return None
        percent = round(100 * self.success_rate, 1)
        return min(percent, 99.9) if self.failed else percent


@dataclass(frozen=True, slots=True)
class TenantOutcomes:
    """A tenant's outcomes in a period."""

    tenant: str
    name: str | None
    outcomes: Outcomes


@dataclass(frozen=True, slots=True)
class KnownSince:
    """From when each kind of figure is whole. It is 1970 if nothing of that kind is missing.

    Attributes:
        counts: outcomes and the success rate. This is a midnight of UTC.
        statistics: all other counters, and durations.
        deliveries: lists of deliveries, and their current states.
    """

    now: datetime
    counts: datetime
    statistics: datetime
    deliveries: datetime

    def resolution_at(self, at: datetime) -> timedelta:
        """Return how finely the outcomes of a time are kept: by minute, hour or day of UTC."""
        if at < round_down_to_period(self.statistics, DAY):
            return DAY
        return resolution_at(at, self.now)

    def counted_part_of(self, window: TimeWindow) -> TimeWindow:
        """Return the window whose outcomes are read for this one. It is empty if none are known."""
        since = max(window.since, self.counts).astimezone(UTC)
        until = min(window.until, self.now).astimezone(UTC)
        if since >= until:
            return TimeWindow(since, since)
        return TimeWindow(
            round_down_to_period(since, self.resolution_at(since)),
            min(round_up_to_period(until, self.resolution_at(until)), self.now),
        )


@dataclass(frozen=True, slots=True)
class PeriodReport:
    """All figures of a period, each kind for the part of it that is known.

    Attributes:
        outcomes: None if no part of the period is known.
        counted: the part that ``outcomes`` are of.
    """

    asked: TimeWindow
    known: KnownSince
    stats: Stats
    outcomes: Outcomes | None
    counted: TimeWindow

    @property
    def is_whole(self) -> bool:
        """Whether ``stats`` cover the period."""
        return self.asked.since >= self.known.deliveries

    @property
    def are_outcomes_whole(self) -> bool:
        """Whether ``outcomes`` cover the period."""
        return self.asked.since >= self.known.counts


def part_since(window: TimeWindow, known_since: datetime) -> TimeWindow:
    """Cut off what is not known of a window. It may be left empty."""
    return TimeWindow(min(max(window.since, known_since), window.until), window.until)


def start_of_month(at: datetime, months_later: int = 0) -> datetime:
    """Return the start of a time's month in UTC, or of a later or earlier one."""
    at = at.astimezone(UTC)
    year, month = divmod(at.year * 12 + at.month - 1 + months_later, 12)
    return datetime(year, month + 1, 1, tzinfo=UTC)


def first_kept_day(now: datetime) -> datetime:
    """Return the start of the oldest day whose counts have not expired."""
    return start_of_month(now, -KEPT_MONTHS)
