"""The charts on the overview and subscription pages, and the definitions of their metrics."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from typing import Any, Final

from fencepost.dashboard import presentation
from fencepost.dashboard.charts import lines_and_bars
from fencepost.dashboard.charts.lines_and_bars import Bars, Lines
from fencepost.dashboard.database import connection
from fencepost.dashboard.periods import Period
from fencepost.deliveries.models import SILENT_AFTER
from fencepost.deliveries.timeline import SegmentKind
from fencepost.stats.figures import MEASURES, TOTAL, Figures, Percentiles, TimeSeries
from fencepost.stats.histograms import RELATIVE_ERROR
from fencepost.store import backlog
from fencepost.store.figures import read_figures, read_series
from fencepost.store.workers import LATE_AFTER

ENOUGH: Final = 20  # with fewer samples, p95 and p99 are just the maximum

OUTCOMES: Final[Mapping[str, str]] = {
    "delivered": "delivered",
    "failed": "failed, retried",
    "dead": "to the DLQ",
}
PERCENTILES: Final[Mapping[str, str]] = {"p50": "p50", "p95": "p95", "p99": "p99"}
RETRIES: Final[Mapping[str, str]] = {"retries": "retry rate"}

SEGMENTS: Final[Mapping[str, str]] = {
    kind: presentation.SEGMENTS[kind].label for kind in SegmentKind if kind in MEASURES
} | {TOTAL: "end to end"}

_MARKS: Final[Mapping[float, str]] = {
    0.1: "0.1 ms", 1: "1 ms", 10: "10 ms", 100: "100 ms", 1e3: "1 s", 1e4: "10 s", 6e4: "1 m",
    6e5: "10 m", 3.6e6: "1 h", 3.6e7: "10 h", 3.6e8: "4 d", 3.6e9: "42 d", 3.6e10: "1 y",
}  # fmt: skip

DEFINITIONS: Final[Mapping[str, str]] = {
    "delivered": "Successful deliveries per minute in this period, not counting the time "
    "before the subscription existed.",
    "first_try": "Share of first attempts that succeeded in this period. The change is "
    "relative to the previous period of the same length.",
    "waiting": "Due, but not yet claimed by a worker. Deliveries of paused subscriptions are "
    "held, and do not count as the oldest.",
    "sleeping": "Not due yet, usually because a retry is scheduled.",
    "in_flight": "Claimed by a worker or being sent. p95 is request latency in this period.",
    "fenced": "Writes refused in the last hour because the worker had lost its lease.",
    "dlq": "Dead letters that have not been discarded, and how many arrived in the last hour.",
    "workers": f"Alive: last heartbeat within {LATE_AFTER.seconds} s. Late: within "
    f"{SILENT_AFTER.seconds} s. Silent: within the last hour.",
    "failing": "A subscription is failing if one of its deliveries entered the DLQ in the last "
    f"{backlog.DEATH_WINDOW.seconds // 60} minutes and is still there, or if less than "
    f"{backlog.LEAST_SHARE:.0%} of first attempts succeeded in the last "
    f"{backlog.FIRST_TRY_WINDOW.seconds // 60} minutes "
    f"(minimum {backlog.LEAST_ATTEMPTS} attempts).",
    "retry_rate": "Share of the attempts finished in this period that were retries.",
    "tries": "Attempts in this period per delivery that succeeded or entered the DLQ.",
    "p95": "95th percentile of the end-to-end time of deliveries that finished in this "
    f"period, accurate to {RELATIVE_ERROR:.0%}.",
    "last_error": f"The most recent failure among the newest {backlog.NEWEST} failed deliveries "
    "and the newest dead letter.",
    "outcomes": "Attempts by outcome, at the time they finished. Failures that are retried "
    "are counted separately from those that go to the DLQ.",
    "percentiles": "Duration of each stage that finished in this period, accurate to "
    f"{RELATIVE_ERROR:.0%}. p95 and p99 need at least {ENOUGH} samples.",
}
CHART_CONTEXT: Final[dict[str, Any]] = {
    "defined": DEFINITIONS,
    "segments": SEGMENTS,
    "enough": ENOUGH,
}
"""Template variables for every page with charts or statistics."""


class Charts:
    """The charts for a period, loaded on first use."""

    def __init__(self, period: Period) -> None:
        self._period = period

    @cached_property
    def course(self) -> TimeSeries:
        """Totals for the period, and per-step figures for the selected segment."""
        conn, period = connection(), self._period
        series = read_series(
            conn, period.window, period.step, period.sub, begins_at=period.drawn.since,
            of=MEASURES[period.seg], tenant=period.whose,
        )  # fmt: skip
        whole = read_figures(conn, period.window, period.sub, tenant=period.whose)
        return replace(series, whole=whole)

    @cached_property
    def outcomes(self) -> Bars:
        """Stacked bars of attempt outcomes."""
        return lines_and_bars.stack(
            [
                (at, {"delivered": each.delivered, "failed": each.set_back, "dead": each.dead})
                for at, each in self.course.steps
            ],
            keys=OUTCOMES,
            step=self._period.step,
            until=self._period.window.until,
        )

    @cached_property
    def durations(self) -> Lines:
        """Percentile lines for the selected segment."""
        slots = []
        for at, figures in self.course.steps:
            percentiles = figures.percentiles_of(self._period.seg)
            slots.append(
                (at, percentile_values(percentiles), percentiles.count if percentiles else 0)
            )
        values = [value for _, each, _ in slots for value in each.values() if value is not None]
        return lines_and_bars.trace(
            slots,
            keys=PERCENTILES,
            step=self._period.step,
            scale=lines_and_bars.logarithmic(values, named=_MARKS),
            write=presentation.measured,
        )

    @cached_property
    def retries(self) -> Lines:
        """The retry rate over time."""
        return lines_and_bars.trace(
            [(at, {"retries": each.retry_rate}, each.ended) for at, each in self.course.steps],
            keys=RETRIES,
            step=self._period.step,
            scale=lines_and_bars.linear(1, write=lambda share: f"{100 * share:.0f} %"),
            write=presentation.percent,
        )

    @property
    def figures(self) -> Figures:
        """Totals for the period."""
        return self.course.whole


def percentile_values(percentiles: Percentiles | None) -> Mapping[str, float | None]:
    """Return p50, p95 and p99. The last two are None if there are too few samples."""
    if percentiles is None:
        return dict.fromkeys(PERCENTILES)
    has_enough = percentiles.count >= ENOUGH
    return {
        "p50": percentiles.p50_ms,
        "p95": percentiles.p95_ms if has_enough else None,
        "p99": percentiles.p99_ms if has_enough else None,
    }
