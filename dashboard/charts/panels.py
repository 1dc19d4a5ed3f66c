"""The charts on the overview and subscription pages, and the definitions of their metrics."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple
from uuid import UUID

from flask import g, url_for
from werkzeug.utils import cached_property  # functools' has a shared lock in Python 3.11

from fencepost import operations as ops
from fencepost.dashboard.charts import lines_and_bars
from fencepost.dashboard.charts.comparison import Comparison
from fencepost.dashboard.charts.lines_and_bars import (
    Bars,
    Earlier,
    Format,
    Lines,
    Scale,
    whole_number,
)
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.names import first_added, names_of
from fencepost.dashboard.ui.periods import COMPARISONS, Period, resolution
from fencepost.deliveries.filters import moment_texts
from fencepost.deliveries.timeline import SegmentKind
from fencepost.health import incidents
from fencepost.health.incidents import Incident
from fencepost.models import SILENT_AFTER
from fencepost.stats.figures import (
    MEASURES,
    TOTAL,
    Figures,
    Measure,
    Percentiles,
    TimeSeries,
    Window,
    ceil,
)
from fencepost.stats.histograms import RELATIVE_ERROR
from fencepost.stats.trends import MAX_COUNTED, TREND_WINDOW, Trend, sizes_before
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.sending.workers import LATE_AFTER
from fencepost.store.statistics import backlog
from fencepost.store.statistics.figures import read_figures, read_series
from fencepost.store.statistics.trends import read_trend

ENOUGH: Final = 20  # with fewer samples, p95 and p99 are just the maximum

_MAX_INCIDENT_MARKS: Final = 8

OUTCOMES: Final = {name: presentation.FIGURES[name] for name in ("delivered", "failed", "dead")}
PERCENTILES: Final[Mapping[str, str]] = {"p50": "p50", "p95": "p95", "p99": "p99"}
RETRIES: Final[Mapping[str, str]] = {"retries": "retry rate"}
BACKLOG: Final[Mapping[str, str]] = {"backlog": "backlog"}

SEGMENTS: Final[Mapping[str, str]] = {
    kind: presentation.SEGMENTS[kind].label.capitalize() for kind in SegmentKind if kind in MEASURES
} | {TOTAL: "End to end"}

_MARKS: Final[Mapping[float, str]] = {
    0.1: "0.1 ms", 1: "1 ms", 10: "10 ms", 100: "100 ms", 1e3: "1 s", 1e4: "10 s", 6e4: "1 min",
    6e5: "10 min", 3.6e6: "1 h", 3.6e7: "10 h", 3.6e8: "4 d", 3.6e9: "42 d", 3.6e10: "1 y",
}  # fmt: skip

DEFINITIONS: Final[Mapping[str, str]] = {
    "Health": f"Failing: {incidents.MANY} attempts in a row have failed, or all for "
    f"{incidents.LASTING.seconds} s, or {incidents.FAILING_SHARE:.0%} of those of the last "
    f"{incidents.RECENT.seconds // 60} minutes; or nothing can be sent. Recovering: it answers "
    f"again, or its incident ended within {incidents.RECOVERY.seconds // 60} minutes. Degraded: "
    f"over {incidents.DEGRADED_SHARE:.0%} fail, or deliveries are late. Test events do not count.",
    "Delivered": "Successful deliveries in this period, replayed ones too. The rate leaves out the "
    "time before the subscription existed. No figure counts test events, alerts or notices.",
    "First attempt": "Share of first attempts that succeeded in this period.",
    "Retry rate": "Share of the attempts finished in this period that were retries. The attempt "
    "that a replay asks for is neither a first attempt nor a retry, and is left out.",
    "Attempts": "Requests in this period per delivery that succeeded or became a dead letter.",
    "Time in state": "Duration of each stage that finished in this period, accurate to "
    f"{RELATIVE_ERROR:.0%}. p95 and p99 need at least {ENOUGH} samples. Parked is the time from "
    "a delivery's outcome to its replay or discard.",
    "End to end": "From publishing to the success or the dead letter. A replay does not count "
    "again: its delay is under Parked.",
    "Backlog": "Deliveries that are queued, in flight or waiting to retry, including those of "
    f"paused subscriptions. The trend covers the last {TREND_WINDOW.seconds // 60} minutes.",
    "Queued": "Due, but not yet claimed by a worker. Deliveries of paused subscriptions are "
    "held, and do not count as the oldest.",
    "In flight": "Claimed by a worker or being sent.",
    "Waiting to retry": "Not due yet, usually because a retry is scheduled.",
    "Dead letters": "Deliveries that were given up, and not yet replayed or discarded.",
    "Outcomes": "Attempts by outcome, at the time they finished; failures hang below the line. "
    "Click a part of a bar for its deliveries. Drag across any chart to zoom in; Esc cancels.",
    "Current failure": "The most recent failure of a delivery that has not arrived since, among "
    f"the newest {backlog.NEWEST} and the newest dead letter.",
    "Fenced": "Writes that were refused because the worker had lost its lease.",
    "Workers": f"Alive: last heartbeat within {LATE_AFTER.seconds} s. Late: within "
    f"{SILENT_AFTER.seconds} s. Silent: within the last hour.",
}
CHART_CONTEXT: Final[dict[str, Any]] = {
    "defined": DEFINITIONS,
    "segments": SEGMENTS,
    "enough": ENOUGH,
    "comparisons": COMPARISONS,
    "max_counted": MAX_COUNTED,
}
"""Template variables for every page with charts or statistics."""


class Mark(NamedTuple):
    """An incident's marker, with ``x`` in percent of the chart's width. Only one gets a label."""

    x: float
    incident: Incident
    label: str
    is_labelled: bool


class Charts:
    """The charts for a period, loaded on first use."""

    def __init__(self, period: Period) -> None:
        self._period = period
        self.comparison = Comparison(period)
        self._reads = ops.statistics.Reads(ctx, period.whose)

    @cached_property
    def course(self) -> TimeSeries:
        """Totals for the period, and per-step figures for the selected segment."""
        period = self._period
        whole = self._reads.add(read_figures, period.window, period.sub, tenant=period.whose)
        series = self._read(period.window, period.step, period.drawn.since)
        return replace(series, whole=whole())

    @cached_property
    def outcomes(self) -> Bars:
        """Stacked bars of attempt outcomes."""
        share = self._period.step / self.comparison.step
        return lines_and_bars.stack(
            [
                (at, {"delivered": each.delivered, "failed": each.set_back, "dead": each.dead})
                for at, each in self.course.steps
            ],
            keys=OUTCOMES,
            step=self._period.step,
            until=self._period.window.until,
            zone=presentation.zone(),
            earlier=self._earlier(
                "delivered", lambda each: share * each.delivered, presentation.rate
            ),
        )

    @property
    def fenced(self) -> Sequence[float]:
        """The x position of each bar whose time step had fenced writes."""
        steps = zip(self.outcomes.bars, self.course.steps, strict=True)
        return [round(bar.x + bar.width / 2, 3) for bar, (_, each) in steps if each.fenced]

    @cached_property
    def trend(self) -> Trend:
        """The backlog now, whatever the period."""
        return self._reads.add(read_trend, self._period.sub, tenant=self._period.whose)()

    @cached_property
    def backlog(self) -> Lines:
        """The backlog at the end of each step."""
        sizes = self._backlog_sizes(self.course, self._period.window.until)
        step = self._period.step
        active = (at for at, each in self.course.steps if each != Figures())
        began = min(first_added() or g.now, next(active, g.now))
        earlier = None
        if (series := self._earlier_series) is not None:
            before = self._backlog_sizes(series, self.comparison.drawn.until)
            earlier = self._align("backlog", before, whole_number)
        return lines_and_bars.trace(
            [
                (at, {"backlog": size if began < at + step and at <= g.now else None}, None)
                for (at, _), size in zip(self.course.steps, sizes, strict=True)
            ],
            keys=BACKLOG,
            step=self._period.step,
            scale=lines_and_bars.linear(
                max([*sizes, *(earlier.known if earlier else ())]), write=whole_number
            ),
            write=whole_number,
            zone=presentation.zone(),
            earlier=earlier,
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
        earlier = self._earlier(
            "p95",
            lambda each: percentile_values(each.percentiles_of(self._period.seg))["p95"],
            presentation.measured,
        )
        values += earlier.known if earlier else ()
        return lines_and_bars.trace(
            slots,
            keys=PERCENTILES,
            step=self._period.step,
            scale=lines_and_bars.logarithmic(values, named=_MARKS),
            write=presentation.measured,
            zone=presentation.zone(),
            earlier=earlier,
        )

    @cached_property
    def retries(self) -> Lines:
        """The retry rate over time."""
        steps = self.course.steps
        earlier = self._earlier("retry rate", lambda each: each.retry_rate, presentation.percent)
        rates = [*(each.retry_rate or 0 for _, each in steps), *(earlier.known if earlier else ())]
        return lines_and_bars.trace(
            [(at, {"retries": each.retry_rate}, each.ended) for at, each in steps],
            keys=RETRIES,
            step=self._period.step,
            scale=lines_and_bars.linear(
                max([0.1, *rates]), write=lambda share: f"{100 * share:.0f} %"
            ),
            write=presentation.percent,
            zone=presentation.zone(),
            earlier=earlier,
        )

    @cached_property
    def ranges(self) -> Scale:
        """The scale that the percentiles of all states share."""
        found = (percentile_values(each).values() for each in self.figures.percentiles())
        values = [value for each in found for value in each if value is not None]
        return lines_and_bars.logarithmic(values, named=_MARKS)

    @property
    def figures(self) -> Figures:
        """Totals for the period."""
        return self.course.whole

    @cached_property
    def earlier_figures(self) -> Figures | None:
        """Totals for the earlier period, if a comparison was chosen."""
        period = self._period
        if not period.vs:
            return None
        window = self.comparison.window
        return self._reads.add(read_figures, window, period.sub, tenant=period.whose)()

    @cached_property
    def links(self) -> Mapping[str, Sequence[str]]:
        """For each outcome, the URL of each step's deliveries."""
        period = self._period
        counted = self._period.counted
        # url_for is slow, so call it only once.
        url = url_for("deliveries.index", tenant=period.tenant, sub=period.sub)
        url += "&" if "?" in url else "?"
        steps = []
        for at, _ in self.course.steps:
            (since,) = moment_texts(max(at, counted.since))
            (until,) = moment_texts(min(at + period.step, counted.until))
            steps.append(f"{url}from={since}&to={until}")
        return {name: [f"{step}&counted={name}" for step in steps] for name in OUTCOMES}

    @cached_property
    def incidents(self) -> Sequence[Incident]:
        """The newest incidents that began in the period."""
        period = self._period
        window = self._period.window
        scope = IncidentFilter(
            sub=period.sub, tenant=period.whose, since=window.since, until=window.until
        )
        return ops.incidents.list_page(ctx, scope, limit=_MAX_INCIDENT_MARKS).rows

    @property
    def incident_ids(self) -> Sequence[tuple[UUID, bool]]:
        """Each incident's id and whether it is open, to detect when the markers need redrawing."""
        return [(incident.id, incident.is_open) for incident in self.incidents]

    @property
    def marks(self) -> Sequence[Mark]:
        """The incident markers on the outcomes chart. The newest open incident gets the label."""
        found = self.incidents
        ids = {incident.subscription_id for incident in found}
        names = names_of(ids, with_tenants=not self._period.whose)
        labelled = next((incident for incident in found if incident.is_open), None)
        return [
            Mark(
                x,
                incident,
                f"{names.get(incident.subscription_id, 'A subscription')} starts failing",
                incident is (labelled or found[0]),
            )
            for incident in found
            if (x := self.outcomes.x(incident.began_at)) is not None
        ]

    def _read(self, window: Window, step: timedelta, begins_at: datetime) -> TimeSeries:
        period = self._period
        return self._reads.add(
            read_series, window, step, period.sub, begins_at=begins_at,
            of=(*MEASURES[period.seg], Measure.PARKED), tenant=period.whose,
        )()  # fmt: skip

    def _backlog_sizes(self, series: TimeSeries, until: datetime) -> list[int]:
        """Return the backlog after each step of a series that ends at ``until``."""
        period = self._period
        size = self.trend.size
        if (end := ceil(until, resolution(until))) < g.now:
            size -= self._reads.add(
                read_figures, Window(end, g.now), period.sub, of=(Measure.PARKED,),
                tenant=period.whose,
            )().growth  # fmt: skip
        changes = [each.growth for _, each in series.steps]
        return sizes_before(size, changes, is_capped=self.trend.is_capped)

    @cached_property
    def _earlier_series(self) -> TimeSeries | None:
        if not self._period.vs:
            return None
        drawn = self.comparison.drawn
        return self._read(drawn, self.comparison.step, drawn.since)

    def _earlier(
        self, name: str, value_of: Callable[[Figures], float | None], write: Format
    ) -> Earlier | None:
        if (series := self._earlier_series) is None:
            return None
        return self._align(name, [value_of(each) for _, each in series.steps], write)

    def _align(self, name: str, values: Sequence[float | None], write: Format) -> Earlier:
        """Match the values of the earlier series to the steps of this one."""
        comparison = self.comparison
        steps = self.course.steps
        name = f"{name}, {comparison.name}"
        if self.earlier_figures == Figures():
            return Earlier(f"{name} (no data)", [None] * len(steps), write)
        if comparison.step > self._period.step:
            name += " (hourly)"
        return Earlier(name, [values[comparison.index(at)] for at, _ in steps], write)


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
