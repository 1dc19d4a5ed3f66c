"""The earlier period that charts and tiles are compared with."""

from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property

from flask import g

from fencepost.dashboard.ui.periods import (
    COMPARISON_PERIOD_LABELS,
    TIME_OFFSET_BY_COMPARISON,
    StatisticsPageParams,
    describe_window,
    is_widened_to_hours,
    start_of_kept_figures,
)
from fencepost.dashboard.ui.zones import request_time_zone
from fencepost.stats.figures import TimeWindow, round_down_to_period
from fencepost.stats.periods import Steps, resolution_at, resolve_period


@dataclass(frozen=True)
class ComparisonPeriod:
    """The period that a chart is compared with: the one just before, unless the URL picks one."""

    period: StatisticsPageParams

    @property
    def name(self) -> str:
        """The label of the earlier period."""
        return COMPARISON_PERIOD_LABELS[self.period.vs or "previous"]

    @property
    def name_in_sentence(self) -> str:
        """The label, with its article if it needs one."""
        return f"the {self.name}" if self.period.vs == "previous" else self.name

    @property
    def is_kept(self) -> bool:
        """Whether all figures of the earlier period are still known."""
        return start_of_kept_figures(self.window) == self.window.since

    @property
    def window(self) -> TimeWindow:
        """The earlier period, as far as statistics are kept of it."""
        return resolve_period(*self._bounds, g.now)

    @property
    def explanation(self) -> str:
        """A sentence that names the earlier period, if one is chosen and had to be widened."""
        if not (self.period.vs and is_widened_to_hours(*self._bounds)):
            return ""
        return f"{self.name.capitalize()} is kept by the hour: {describe_window(self.window)}."

    @cached_property
    def steps(self) -> Steps:
        """The chart's own steps at the earlier time, merged where only hours are kept."""
        window = self.window
        resolution = resolution_at(window.since, g.now)
        starts = (self._move_back(each.since) for each in self.period.steps.windows)
        edges = {window.since, window.until}
        edges |= {round_down_to_period(at, resolution) for at in starts}
        return Steps(window, max(self.period.step, resolution), tuple(sorted(edges)))

    @property
    def is_coarser(self) -> bool:
        """Whether one of the earlier steps stands for several of the chart's."""
        return self.steps.length > self.period.step

    def earlier_step_index_for(self, at: datetime) -> int:
        """Return the position in the earlier series of the step compared with ``at``."""
        return self.steps.index_of(self._move_back(at))

    @property
    def _bounds(self) -> tuple[datetime, datetime]:
        window = self.period.window
        since, until = self._move_back(window.since), self._move_back(window.until)
        if since >= until:  # the clocks skipped or repeated that time
            until = since + max(window.length, self.period.step)
        return since, until

    def _move_back(self, at: datetime) -> datetime:
        """Yesterday and last week have the same time on the reader's clock."""
        if offset := TIME_OFFSET_BY_COMPARISON.get(self.period.vs):
            return (at.astimezone(request_time_zone()) - offset).astimezone(UTC)
        return at - self.period.window.length
