"""The tiles of the overview and of a subscription's page."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from typing import Final

from fencepost.dashboard.charts.comparison import ComparisonPeriod
from fencepost.dashboard.charts.success_tile import SuccessTile, read_success_tile
from fencepost.dashboard.charts.worse import Customer, describe_change, find_customers_behind
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.periods import StatisticsPageParams, known_since, start_of_kept_figures
from fencepost.stats.changes import Change, Comparison, PeriodFigures
from fencepost.stats.figures import MINUTE, DeliveryMetrics, DurationKind, TimeWindow
from fencepost.store.statistics.backlog import BacklogCounts
from fencepost.store.statistics.figures import read_counters_and_histograms
from fencepost.store.statistics.outcomes import read_outcomes

_MAX_CHANGES_IN_SENTENCE: Final = 3


@dataclass(frozen=True)
class Tiles:
    """A period's figures, and what waits now."""

    period: StatisticsPageParams
    standing: BacklogCounts
    success: SuccessTile
    figures: DeliveryMetrics | None  # of the part of the period that is kept, if any
    before: PeriodFigures  # of the comparison period; nothing is known if none is chosen
    since: datetime | None  # when the first subscription was added

    @property
    def delivered_per_minute(self) -> float:
        """Successful deliveries per minute of the time that is known."""
        if not (self.figures and self.period.kept):
            return 0
        window = self.period.kept.window
        since = max(window.since, self.since or window.since)
        return self.figures.delivered / max(1.0, (window.until - since) / MINUTE)

    @property
    def comparison_period(self) -> ComparisonPeriod:
        """The earlier period that the metrics are compared with."""
        return ComparisonPeriod(self.period)

    @property
    def comparison(self) -> Comparison:
        """The figures of both periods."""
        now = PeriodFigures(self.period.window, self.figures, self.success.outcomes)
        return Comparison(now, self.before)

    @cached_property
    def worse(self) -> Mapping[str, Change]:
        """What got worse, by kind, the gravest first."""
        return {each.kind: each for each in self.comparison.find_worse()}

    def describe_worst(self) -> Sequence[tuple[str, Sequence[Customer]]]:
        """Return a clause for each of the gravest changes, and look up who is behind it."""
        return [
            (describe_change(each), find_customers_behind(each, self.comparison, self.period))
            for each in list(self.worse.values())[:_MAX_CHANGES_IN_SENTENCE]
        ]

    @property
    def explanation(self) -> str:
        """How the period and the earlier one differ from what was asked for, if they do."""
        if self.period.kept is self.period:
            sentences = [self.period.explanation, self.success.explanation]
        else:
            at = presentation.format_time_to_minute(start_of_kept_figures(self.period.window))
            others = f"Figures other than the success rate are not known before {at}."
            sentences = [self.success.explanation, others]
        if self.before.metrics:
            sentences.append(self.comparison_period.explanation)
        return " ".join(filter(None, sentences))

    @property
    def throughput_change_percent(self) -> float | None:
        """The change in the number delivered, in percent, if the periods are about as long."""
        now, before = self.figures, self.before.metrics
        if not (now and before and before.delivered and self.comparison.has_comparable_counts):
            return None
        return 100 * (now.delivered / before.delivered - 1)

    @property
    def first_try_success_change(self) -> float | None:
        """The change in the first-attempt success rate, in percentage points."""
        now = self.figures.first_try_rate if self.figures else None
        before = self.before.metrics.first_try_rate if self.before.metrics else None
        return None if now is None or before is None else 100 * (now - before)

    @property
    def version(self) -> object:
        """A value that changes with what the tiles say."""
        rate = presentation.format_rate(self.delivered_per_minute)
        before = (self.before.metrics, self.before.outcomes, list(self.worse))
        return self.standing, self.success, self.figures, rate, before, self.explanation


def read_tiles(
    period: StatisticsPageParams,
    standing: BacklogCounts,
    since: datetime | None,
    figures: DeliveryMetrics | None = None,
    *,
    is_obstructed: bool = False,
) -> Tiles:
    """Load the tiles. Pass the period's ``figures`` if they are already loaded.

    ``since`` is when the first subscription in view was added. ``is_obstructed`` says that a
    problem on our side stops deliveries.
    """
    kept = period.kept
    return Tiles(
        period,
        standing,
        read_success_tile(period, standing, is_obstructed=is_obstructed),
        (figures or _read_metrics(period, kept.window)) if kept else None,
        _read_earlier_figures(period, since),
        since,
    )


def _read_earlier_figures(period: StatisticsPageParams, since: datetime | None) -> PeriodFigures:
    """Nothing is known of a period that had no subscriptions for half of its time."""
    earlier = ComparisonPeriod(period)
    window = earlier.window
    if not period.vs or (since and since - window.since > window.until - since):
        return PeriodFigures(window)
    metrics = _read_metrics(period, window) if earlier.is_kept else None
    if window.since < known_since().counts:
        return PeriodFigures(window, metrics)
    outcomes = read_outcomes(ctx.conn, window, period.sub, tenant=period.effective_tenant)
    return PeriodFigures(window, metrics, outcomes)


def _read_metrics(period: StatisticsPageParams, window: TimeWindow) -> DeliveryMetrics:
    durations = (DurationKind.PARKED, DurationKind.TOTAL)
    return read_counters_and_histograms(
        ctx.conn, window, period.sub, of=durations, tenant=period.effective_tenant
    )
