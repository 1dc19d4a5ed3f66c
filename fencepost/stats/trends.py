"""The backlog over time: its past sizes, and whether it is growing."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from itertools import accumulate
from typing import Final, Literal

from fencepost.stats.figures import DAY, HOUR, MINUTE, DeliveryMetrics

TREND_WINDOW: Final = timedelta(minutes=5)
MAX_BACKLOG_COUNTED: Final = 100_000

_BACKLOG_NOISE_DELIVERIES: Final = 3
_BACKLOG_NOISE_FRACTION: Final = 0.005
"""A change in the backlog below this fraction of the new deliveries is ignored as noise."""


@dataclass(frozen=True, slots=True)
class BacklogTrend:
    """The number of unfinished deliveries, and its change per minute in ``TREND_WINDOW``.

    ``is_known`` is False while the rollups are too far behind to tell.
    """

    size: int
    per_minute: float = 0.0
    is_known: bool = True

    @classmethod
    def from_recent_metrics(
        cls, size: int, recent: DeliveryMetrics, covered: timedelta
    ) -> BacklogTrend:
        """Build a trend from recent figures and the time that they cover."""
        noise = max(_BACKLOG_NOISE_DELIVERIES, _BACKLOG_NOISE_FRACTION * recent.received)
        if not size or abs(recent.backlog_growth) < noise:
            return cls(size, is_known=covered > timedelta())
        per_minute = recent.backlog_growth / max(1.0, covered / MINUTE)
        return cls(size, _round_to_2_significant_digits(per_minute))

    @property
    def is_size_capped(self) -> bool:
        """Whether the count hit its limit, so that ``size`` is only a lower bound."""
        return self.size > MAX_BACKLOG_COUNTED

    @property
    def direction(self) -> Literal["growing", "shrinking", "steady"]:
        """Whether the backlog is growing, shrinking or steady."""
        if not self.per_minute:
            return "steady"
        return "growing" if self.per_minute > 0 else "shrinking"

    @property
    def time_until_empty(self) -> timedelta | None:
        """The time until the backlog is empty at this rate, or None if it is not shrinking."""
        return MINUTE * (self.size / -self.per_minute) if self.per_minute < 0 else None

    @property
    def in_words(self) -> str:
        """The trend, such as ``shrinking by 40 a minute, empty in about 22 min``."""
        if not self.per_minute:
            return "steady" if self.is_known else "trend unknown"
        text = f"{self.direction} by {abs(self.per_minute):,.9g} a minute"
        if (time_left := self.time_until_empty) is None:
            return text
        fitting_units = (each for each in ((DAY, "d"), (HOUR, "h")) if time_left > 2 * each[0])
        unit, name = next(fitting_units, (MINUTE, "min"))
        qualifier = "more than" if self.is_size_capped else "about"
        return f"{text}, empty in {qualifier} {max(1, round(time_left / unit)):,} {name}"

    @property
    def size_and_trend_sentence(self) -> str:
        """A sentence on the backlog's size and trend, with a leading space; empty if no backlog."""
        size = f"{self.size - 1:,}+" if self.is_size_capped else f"{self.size:,}"
        when = ""
        if self.direction == "growing":
            when = f" over the last {TREND_WINDOW // MINUTE} minutes"
        return f" Backlog: {size}, {self.in_words}{when}." if self.size else ""


def _round_to_2_significant_digits(rate: float) -> float:
    return float(f"{rate:.2g}")


def past_backlog_sizes(size: int, changes: Sequence[int], *, is_capped: bool) -> list[int]:
    """Return the backlog's size after each of the changes that led to its current ``size``.

    A capped ``size`` is only a lower bound, so all sizes are then raised until none is negative.
    """
    sizes = list(accumulate((-change for change in reversed(changes)), initial=size))[::-1]
    offset = max(0, -min(sizes)) if is_capped else 0
    return [max(0, each + offset) for each in sizes[1:]]
