"""The earlier period that charts and tiles are compared with."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from fencepost.dashboard.ui.periods import COMPARISON_PERIOD_LABELS, Period, rollup_duration_at
from fencepost.stats.figures import DAY, WEEK, TimeWindow, round_down_to_period, round_up_to_period

_TIME_OFFSET_BY_COMPARISON: Final = {"day": DAY, "week": WEEK}


@dataclass(frozen=True, slots=True)
class ComparisonPeriod:
    """The period that a chart is compared with: the one just before, unless the URL picks one."""

    period: Period

    @property
    def name(self) -> str:
        """The label of the earlier period."""
        return COMPARISON_PERIOD_LABELS[self.period.vs or "previous"]

    @property
    def window(self) -> TimeWindow:
        """The earlier period, widened to whole rollups so that rates have the right divisor."""
        shift = _TIME_OFFSET_BY_COMPARISON.get(self.period.vs, self.period.length)
        since = self.period.window.since - shift
        until = self.period.window.until - shift
        return TimeWindow(
            round_down_to_period(since, rollup_duration_at(since)),
            round_up_to_period(until, rollup_duration_at(until)),
        )

    @property
    def time_offset(self) -> timedelta:
        """How much earlier the compared series lies than the chart's own series."""
        step = self.period.step
        return _TIME_OFFSET_BY_COMPARISON.get(
            self.period.vs, step * max(1, round(self.period.length / step))
        )

    @property
    def step_duration(self) -> timedelta:
        """The earlier series' step: the chart's own, or longer if only coarser rollups remain."""
        return max(
            self.period.step,
            rollup_duration_at(self.period.step_aligned_window.since - self.time_offset),
        )

    @property
    def step_aligned_window(self) -> TimeWindow:
        """The time window of the earlier series, extended to whole steps."""
        drawn = self.period.step_aligned_window
        step = self.step_duration
        since = round_down_to_period(
            drawn.since - self.time_offset, rollup_duration_at(drawn.since - self.time_offset)
        )
        steps_rounded_up = -((since - drawn.until + self.time_offset) // step)
        return TimeWindow(since, since + step * steps_rounded_up)

    def matching_step_index(self, at: datetime) -> int:
        """Return the position in the earlier series of the step compared with ``at``."""
        return (at - self.time_offset - self.step_aligned_window.since) // self.step_duration
