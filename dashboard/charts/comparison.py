"""The earlier period that charts and tiles are compared with."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from fencepost.dashboard.ui.periods import COMPARISONS, Period, resolution
from fencepost.stats.figures import DAY, WEEK, Window, ceil, floor

_SHIFTS: Final = {"day": DAY, "week": WEEK}


@dataclass(frozen=True, slots=True)
class Comparison:
    """The period that a chart is compared with: the previous one, unless the URL picks another."""

    period: Period

    @property
    def name(self) -> str:
        """The label of the earlier period."""
        return COMPARISONS[self.period.vs or "previous"]

    @property
    def window(self) -> Window:
        """The earlier period, widened to whole rollups so that rates have the right divisor."""
        shift = _SHIFTS.get(self.period.vs, self.period.length)
        since = self.period.window.since - shift
        until = self.period.window.until - shift
        return Window(floor(since, resolution(since)), ceil(until, resolution(until)))

    @property
    def shift(self) -> timedelta:
        """The time between a step of a chart and the step that it is compared with."""
        step = self.period.step
        return _SHIFTS.get(self.period.vs, step * max(1, round(self.period.length / step)))

    @property
    def step(self) -> timedelta:
        """The step of the earlier series. It is longer if only hourly rollups remain from then."""
        return max(self.period.step, resolution(self.period.drawn.since - self.shift))

    @property
    def drawn(self) -> Window:
        """The time window of the earlier series, extended to whole steps."""
        drawn = self.period.drawn
        step = self.step
        since = floor(drawn.since - self.shift, resolution(drawn.since - self.shift))
        return Window(since, since + step * -((since - drawn.until + self.shift) // step))

    def index(self, at: datetime) -> int:
        """Return the position in the earlier series of the step compared with ``at``."""
        return (at - self.shift - self.drawn.since) // self.step
