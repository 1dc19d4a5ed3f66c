"""The four tiles of the overview and of a subscription's page."""

from dataclasses import dataclass
from datetime import datetime, timedelta

from fencepost.dashboard.charts.comparison import ComparisonPeriod
from fencepost.dashboard.ui.periods import StatisticsPageParams
from fencepost.stats.figures import DeliveryMetrics
from fencepost.store.statistics.backlog import BacklogCounts


@dataclass(frozen=True, slots=True)
class Tiles:
    """A period's figures, and what waits now."""

    period: StatisticsPageParams
    standing: BacklogCounts
    figures: DeliveryMetrics
    before: DeliveryMetrics  # of the comparison period; empty if none is chosen
    since: datetime | None  # when the first subscription was added

    @property
    def delivered_per_minute(self) -> float:
        """Successful deliveries per minute."""
        return self.figures.delivered / self.period.length_in_minutes(self.since)

    @property
    def comparison_period(self) -> ComparisonPeriod:
        """The earlier period that the metrics are compared with."""
        return ComparisonPeriod(self.period)

    @property
    def explanation(self) -> str:
        """How the period and the earlier one differ from what was asked for, if they do."""
        return f"{self.period.explanation} {self.comparison_period.explanation}".strip()

    @property
    def throughput_change_percent(self) -> float | None:
        """The change in successful deliveries per minute, in percent."""
        if not (self.before.delivered and self._can_compare_periods):
            return None
        window = self.comparison_period.window
        since = max(window.since, self.since or window.since)
        before = self.before.delivered / max(1.0, (window.until - since) / timedelta(minutes=1))
        return 100 * (self.delivered_per_minute / before - 1)

    @property
    def first_try_success_change(self) -> float | None:
        """The change in the first-attempt success rate, in percentage points."""
        now = self.figures.first_try_rate
        before = self.before.first_try_rate
        if now is None or before is None or not self._can_compare_periods:
            return None
        return 100 * (now - before)

    @property
    def _can_compare_periods(self) -> bool:
        """Whether there were subscriptions for at least half of the earlier period."""
        window = self.comparison_period.window
        since = self.since
        return since is None or since - window.since <= window.until - since
