"""The earlier period that charts and tiles are compared with."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from fencepost.dashboard.ui.periods import (
    COMPARISON_PERIOD_LABELS,
    StatisticsPageParams,
    rollup_bucket_size_at,
    widen_to_rollups,
)
from fencepost.stats.figures import DAY, WEEK, TimeWindow, round_down_to_period

_TIME_OFFSET_BY_COMPARISON: Final = {"day": DAY, "week": WEEK}


@dataclass(frozen=True, slots=True)
class ComparisonPeriod:
    """The period that a chart is compared with: the one just before, unless the URL picks one."""

    period: StatisticsPageParams

    @property
    def name(self) -> str:
        """The label of the earlier period."""
        return COMPARISON_PERIOD_LABELS[self.period.vs or "previous"]

    @property
    def window(self) -> TimeWindow:
        """The earlier period, widened to whole rollups so that rates have the right divisor."""
        shift = _TIME_OFFSET_BY_COMPARISON.get(self.period.vs, self.period.window_length)
        return widen_to_rollups(self.period.window.since - shift, self.period.window.until - shift)

    @property
    def lookback_duration(self) -> timedelta:
        """How much earlier the compared series lies than the chart's own series."""
        step = self.period.step
        return _TIME_OFFSET_BY_COMPARISON.get(
            self.period.vs, step * max(1, round(self.period.window_length / step))
        )

    @property
    def step_duration(self) -> timedelta:
        """The earlier series' step: the chart's own, or longer if only coarser rollups remain."""
        return max(
            self.period.step,
            rollup_bucket_size_at(self.period.step_aligned_window.since - self.lookback_duration),
        )

    @property
    def step_aligned_window(self) -> TimeWindow:
        """The time window of the earlier series, extended to whole steps."""
        drawn = self.period.step_aligned_window
        step = self.step_duration
        since = round_down_to_period(
            drawn.since - self.lookback_duration,
            rollup_bucket_size_at(drawn.since - self.lookback_duration),
        )
        steps_rounded_up = -((since - drawn.until + self.lookback_duration) // step)
        return TimeWindow(since, since + step * steps_rounded_up)

    def earlier_step_index_for(self, at: datetime) -> int:
        """Return the position in the earlier series of the step compared with ``at``."""
        return (at - self.lookback_duration - self.step_aligned_window.since) // self.step_duration
