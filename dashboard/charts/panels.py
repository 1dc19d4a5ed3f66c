"""The charts on the overview and subscription pages, and the definitions of their metrics."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cached_property
from typing import Any, Final, NamedTuple
from uuid import UUID

from flask import g, url_for

from fencepost import operations as ops
from fencepost.dashboard.charts import lines_and_bars
from fencepost.dashboard.charts.comparison import ComparisonPeriod
from fencepost.dashboard.charts.deliveries import DeliveryCharts
from fencepost.dashboard.charts.lines_and_bars import (
    BarChart,
    ComparisonSeries,
    LineChart,
    ValueFormatter,
    format_count,
)
from fencepost.dashboard.charts.retries import RetryCauses, read_retry_causes
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.names import first_subscription_added_at, subscription_names_by_id
from fencepost.dashboard.ui.periods import (
    COMPARISON_PERIOD_LABELS,
    StatisticsPageParams,
    min_ms_of_percentile,
    start_of_kept_figures,
)
from fencepost.deliveries.filters import format_time_bound
from fencepost.deliveries.states import UNFINISHED
from fencepost.deliveries.timeline import SegmentKind
from fencepost.health import incidents
from fencepost.health.incidents import Incident
from fencepost.stats.figures import (
    DURATION_KINDS_IN_SEGMENT,
    END_TO_END_DURATION_NAME,
    MINUTE,
    DeliveryMetrics,
    DurationKind,
    Percentiles,
    TimeSeries,
    TimeWindow,
    round_up_to_period,
)
from fencepost.stats.histograms import MAX_RELATIVE_ERROR
from fencepost.stats.periods import Steps, choose_step_length, resolve_period
from fencepost.stats.trends import (
    MAX_BACKLOG_COUNTED,
    TREND_WINDOW,
    BacklogTrend,
    past_backlog_sizes,
)
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.statistics.endpoints import LAST_RESULT_SCAN_LIMIT
from fencepost.store.statistics.figures import (
    read_counters_and_histograms,
    read_metrics_time_series,
)
from fencepost.store.statistics.trends import read_backlog_trend

_MAX_INCIDENT_MARKERS: Final = 8
_MIN_INCIDENT_MARGIN: Final = timedelta(minutes=10)

ATTEMPT_OUTCOME_LABELS: Final = {
    name: presentation.METRIC_LABELS[name] for name in ("delivered", "failed", "dead")
}
_PORTAL_OUTCOME_LABELS: Final = ATTEMPT_OUTCOME_LABELS | {"dead": "failed for good"}
PERCENTILE_LABELS: Final[Mapping[str, str]] = {"p50": "p50", "p95": "p95", "p99": "p99"}
TIMELINE_SEGMENT_LABELS: Final[Mapping[str, str]] = {
    kind: presentation.TIMELINE_SEGMENT_STYLES[kind].label.capitalize()
    for kind in SegmentKind
    if kind in DURATION_KINDS_IN_SEGMENT
} | {END_TO_END_DURATION_NAME: "End to end"}

_DURATION_TICK_LABELS: Final[Mapping[float, str]] = {
    0.1: "0.1 ms", 1: "1 ms", 10: "10 ms", 100: "100 ms", 1e3: "1 s", 1e4: "10 s", 6e4: "1 min",
    6e5: "10 min", 3.6e6: "1 h", 3.6e7: "10 h", 3.6e8: "4 d", 3.6e9: "42 d", 3.6e10: "1 y",
}  # fmt: skip

METRIC_HELP_TEXTS: Final[Mapping[str, str]] = {
    "Health": f"Failing: {incidents.FAILURES_TO_OPEN_INCIDENT} attempts in a row have failed,"
    " or all for "
    f"{incidents.FAILING_TIME_TO_OPEN_INCIDENT.seconds} s, or"
    f" {incidents.MOSTLY_FAILING_THRESHOLD:.0%} of those of the last"
    f" {incidents.FAILURE_RATE_WINDOW.seconds // 60} minutes; or nothing can be sent. Recovering:"
    f" it answers again, or its incident ended within {incidents.RELAPSE_WINDOW.seconds // 60}"
    f" minutes. Degraded: over {incidents.MAX_HEALTHY_FAILURE_RATE:.0%} fail, or deliveries are"
    " late. Test events do not count.",
    "Success rate": "Of the deliveries that were created in this period and have ended, the share "
    "that arrived. Each counts once, so a replay that succeeds raises it. A discarded dead letter "
    "stays failed. Tests and what was discarded unsent stay out.",
    "Delivered": "Successes in this period. A replay of a success counts again. The rate leaves "
    "out the time before the subscription existed. It leaves out test events, alerts and "
    "notices, as do the charts.",
    "First attempt": "Share of first attempts that succeeded in this period.",
    "Retry rate": "Share of the attempts finished in this period that were retries. The attempt "
    "that a replay asks for counts, but not as a retry. The cause of a retry is the failure "
    "before it.",
    "Time in state": "Duration of each stage that finished in this period, accurate to "
    f"{MAX_RELATIVE_ERROR:.0%}. With few stages, p95 and p99 are the slowest of them."
    " Dead letter is the time until its replay or discard; a replayed success counts there too.",
    "End to end": "From publishing to the success or the dead letter. A replay does not count "
    "again: its delay is under Dead letter.",
    "Backlog": "Deliveries that are in flight or wait for any reason. The tile, unlike the chart, "
    "also counts each event that awaits fan-out. "
    f"The trend covers the last {TREND_WINDOW.seconds // 60} minutes.",
    "Queued": "Due, but not yet claimed by a worker.",
    "Paused": "Due, but sending to its endpoint is paused.",
    "Waiting for the endpoint": "Its endpoint is down. It follows once that accepts an event.",
    "In flight": "Claimed by a worker or being sent.",
    "Waiting to retry": "Not due yet, usually because a retry is scheduled.",
    "Dead letters": "Deliveries that failed for good, and are not yet replayed or discarded. "
    "One that fails again after a replay makes a second entry.",
    "Outcomes": "Attempts by outcome, at the time they finished; failures hang below the line. "
    "Click a part of a bar or a point of a line for its deliveries. Drag across any chart to zoom "
    "in; Esc cancels.",
    "Current failure": "Unless it is healthy, the latest failure of a delivery that has not "
    f"arrived since, among the newest {LAST_RESULT_SCAN_LIMIT} and the newest dead letter.",
    "Expired leases": "How often a worker died or froze while it had a delivery, in this period.",
    "Fenced": "Writes that were refused because the worker had lost its lease.",
}


def percentiles_ms(percentiles: Percentiles | None) -> Mapping[str, float | None]:
    """Return p50, p95 and p99. With few samples, the last two are the slowest."""
    if percentiles is None:
        return dict.fromkeys(PERCENTILE_LABELS)
    return {"p50": percentiles.p50_ms, "p95": percentiles.p95_ms, "p99": percentiles.p99_ms}


CHART_TEMPLATE_CONTEXT: Final[dict[str, Any]] = {
    "defined": METRIC_HELP_TEXTS,
    "segments": TIMELINE_SEGMENT_LABELS,
    "percentiles_ms": percentiles_ms,
    "comparisons": COMPARISON_PERIOD_LABELS,
    "max_counted": MAX_BACKLOG_COUNTED,
    "unfinished": [state.lower() for state in UNFINISHED],
}
"""Template variables for every page with charts or statistics."""


class IncidentMarker(NamedTuple):
    """An incident's marker, at ``x`` percent of the width. A chart labels only one marker."""

    x: float
    incident: Incident
    label: str
    is_labelled: bool


class PeriodCharts:
    """The charts for the part of a period that is kept, loaded on first use."""

    def __init__(self, period: StatisticsPageParams) -> None:
        self._asked = period
        self._period = period.kept or period
        self._steps = self._period.steps
        self.comparison = ComparisonPeriod(self._period)

    @classmethod
    def around_incident(cls, incident: Incident) -> PeriodCharts:
        """Return the charts of an endpoint, from just before an incident to just after it."""
        end = max(incident.settled_at or g.now, incident.last_failure_at)
        margin = max((end - incident.began_at) / 10, _MIN_INCIDENT_MARGIN)
        since, until = min(incident.began_at, g.now) - margin, end + margin
        window = resolve_period(since, until, g.now)
        step = choose_step_length(since, until, g.now)
        period = StatisticsPageParams(
            since=window.since,
            until=window.until,
            window=window,
            step=step,
            sub=incident.subscription_id,
            seg=END_TO_END_DURATION_NAME,
        )
        return cls(period)

    @cached_property
    def deliveries(self) -> DeliveryCharts:
        """The outcomes of the whole period, which are known for longer than its other figures."""
        counted = ops.reports.read_counted_period(ctx, self._asked.window)
        return DeliveryCharts(counted, self._asked.sub)

    @cached_property
    def metrics_time_series(self) -> TimeSeries:
        """Totals for the period, and per-step figures for the selected segment."""
        period = self._period
        series = self._read_time_series(self._steps)
        totals = read_counters_and_histograms(
            ctx.conn, period.window, period.sub, tenant=period.effective_tenant
        )
        return replace(series, whole=totals)

    @cached_property
    def attempt_outcome_chart(self) -> BarChart:
        """Stacked bars of attempt outcomes."""
        return lines_and_bars.lay_out_bar_chart(
            [
                {
                    "delivered": each.delivered,
                    "failed": each.retried_failure_count,
                    "dead": each.dead,
                }
                for _, each in self.metrics_time_series.steps
            ],
            keys=_PORTAL_OUTCOME_LABELS if is_portal_request() else ATTEMPT_OUTCOME_LABELS,
            steps=self._steps,
            has_ended=self._period.has_ended,
            earlier=self._build_earlier_throughput(),
        )

    def _build_earlier_throughput(self) -> ComparisonSeries | None:
        """An hour's count does not tell what each of its minutes had, so it is not drawn."""
        series = self._build_comparison_series(
            "delivered", lambda each: each.delivered, format_count
        )
        if series and series.non_null_values and self.comparison.is_coarser:
            name = f"delivered, {self.comparison.name} (not known in such detail)"
            return replace(series, name=name, values=[None] * len(series.values))
        return series

    @property
    def fenced_write_x_positions(self) -> Sequence[float]:
        """The x position of each bar whose time step had fenced writes."""
        steps = zip(self.attempt_outcome_chart.bars, self.metrics_time_series.steps, strict=True)
        return [round(bar.x + bar.width / 2, 3) for bar, (_, each) in steps if each.fenced]

    @cached_property
    def backlog_trend(self) -> BacklogTrend:
        """The current backlog and its trend, whichever period the charts show."""
        return read_backlog_trend(ctx.conn, self._period.sub, tenant=self._period.effective_tenant)

    @cached_property
    def backlog_chart(self) -> LineChart:
        """The backlog at the end of each step."""
        sizes = self._backlog_size_per_step(self.metrics_time_series, self._period.window.until)
        active = (at for at, each in self.metrics_time_series.steps if each != DeliveryMetrics())
        began = min(first_subscription_added_at() or g.now, next(active, g.now))
        earlier = None
        if (series := self._earlier_period_series) is not None:
            earlier_backlog = self._backlog_size_per_step(series, self.comparison.window.until)
            earlier = self._align_earlier_values("backlog", earlier_backlog, format_count)
        earlier_sizes = earlier.non_null_values if earlier else ()
        return lines_and_bars.lay_out_line_chart(
            [
                ({"backlog": size if began < end else None}, None)
                for end, size in zip(self._steps.edges[1:], sizes, strict=True)
            ],
            keys={"backlog": "backlog"},
            steps=self._steps,
            scale=lines_and_bars.linear_scale(max([*sizes, *earlier_sizes]), write=format_count),
            write=format_count,
            earlier=earlier,
        )

    @cached_property
    def duration_percentile_chart(self) -> LineChart:
        """Percentile lines for the selected segment."""
        slots = []
        for _, figures in self.metrics_time_series.steps:
            percentiles = figures.percentiles_of_segment(self._period.seg)
            sample_size = percentiles.count if percentiles else 0
            slots.append((percentiles_ms(percentiles), sample_size))
        values = [value for each, _ in slots for value in each.values() if value is not None]
        earlier = self._build_comparison_series(
            "p95",
            lambda each: percentiles_ms(each.percentiles_of_segment(self._period.seg))["p95"],
            presentation.format_precise_duration_ms,
        )
        if earlier:
            values += earlier.non_null_values
        return lines_and_bars.lay_out_line_chart(
            slots,
            keys=PERCENTILE_LABELS,
            steps=self._steps,
            scale=lines_and_bars.log_scale(values, named=_DURATION_TICK_LABELS),
            write=presentation.format_precise_duration_ms,
            earlier=earlier,
        )

    @cached_property
    def retry_rate_chart(self) -> LineChart:
        """The retry rate over time."""
        steps = self.metrics_time_series.steps
        earlier = self._build_comparison_series(
            "retry rate", lambda each: each.retry_rate, presentation.format_percent
        )
        rates = [each.retry_rate or 0 for _, each in steps]
        if earlier:
            rates += earlier.non_null_values
        return lines_and_bars.lay_out_line_chart(
            [({"retries": each.retry_rate}, each.ended_with_replays) for _, each in steps],
            keys={"retries": "retry rate"},
            steps=self._steps,
            scale=lines_and_bars.linear_scale(
                max([0.1, *rates]), write=lambda share: f"{100 * share:.0f} %"
            ),
            write=presentation.format_percent,
            earlier=earlier,
        )

    @cached_property
    def retry_causes(self) -> RetryCauses:
        """Whose retries the period had, and after which failures."""
        return read_retry_causes(self._period.filter_of_figure("retried"), self.period_totals)

    @property
    def period_totals(self) -> DeliveryMetrics:
        """Totals for the period."""
        return self.metrics_time_series.whole

    @cached_property
    def earlier_period_totals(self) -> DeliveryMetrics | None:
        """Totals for the earlier period, if a comparison was chosen and they are known."""
        period = self._period
        if not (period.vs and self.comparison.is_kept):
            return None
        window = self.comparison.window
        return read_counters_and_histograms(
            ctx.conn, window, period.sub, tenant=period.effective_tenant
        )

    @cached_property
    def delivery_urls_by_outcome(self) -> Mapping[str, Sequence[str]]:
        """For each outcome, the URL of each step's deliveries."""
        return {name: self.delivery_urls(name) for name in ATTEMPT_OUTCOME_LABELS}

    @property
    def delivery_urls_by_percentile(self) -> Mapping[str, Sequence[str]]:
        """For each percentile of the selected segment, the URL of each step's tail."""
        steps = list(
            zip(
                self.delivery_urls(self._period.seg),
                self.duration_percentile_chart.points,
                strict=True,
            )
        )
        return {
            name: [
                f"{url}&min_ms={min_ms_of_percentile(point.values[name] or 0)}"
                for url, point in steps
            ]
            for name in PERCENTILE_LABELS
        }

    def delivery_urls(self, figure: str) -> Sequence[str]:
        """Return, for each step, the URL of the deliveries that a figure counted in it."""
        return [f"{url}&counted={figure}" for url in self._step_urls]

    @cached_property
    def _step_urls(self) -> Sequence[str]:
        period = self._period
        # url_for is slow, so call it once and append each time step's parameters by hand.
        url = url_for("deliveries.index", tenant=period.tenant, sub=period.sub)
        separator = "&" if "?" in url else "?"
        steps = []
        for window in self._steps.windows:
            (since,) = format_time_bound(window.since)
            (until,) = format_time_bound(round_up_to_period(window.until, MINUTE))
            steps.append(f"{url}{separator}from={since}&to={until}")
        return steps

    @cached_property
    def incidents(self) -> Sequence[Incident]:
        """The newest incidents that began in the period."""
        period = self._period
        window = self._period.window
        scope = IncidentFilter(
            sub=period.sub, tenant=period.effective_tenant, since=window.since, until=window.until
        )
        return ops.incidents.list_incident_page(ctx, scope, limit=_MAX_INCIDENT_MARKERS).rows

    @property
    def incident_ids_and_states(self) -> Sequence[tuple[UUID, bool]]:
        """Each incident's id and whether it is open, to detect when the markers need redrawing."""
        return [(incident.id, incident.is_open) for incident in self.incidents]

    @property
    def incident_markers(self) -> Sequence[IncidentMarker]:
        """The incident markers on the outcomes chart. The newest open incident gets the label."""
        period_incidents = self.incidents
        ids = {incident.subscription_id for incident in period_incidents}
        names = subscription_names_by_id(ids, with_tenants=not self._period.effective_tenant)
        labelled = next((incident for incident in period_incidents if incident.is_open), None)
        return [
            IncidentMarker(
                x,
                incident,
                f"{names.get(incident.subscription_id, 'A subscription')} starts failing",
                incident is (labelled or period_incidents[0]),
            )
            for incident in period_incidents
            if (x := self.attempt_outcome_chart.x_percent(incident.began_at)) is not None
        ]

    def _read_time_series(self, steps: Steps) -> TimeSeries:
        period = self._period
        return read_metrics_time_series(
            ctx.conn,
            steps,
            period.sub,
            of=(*DURATION_KINDS_IN_SEGMENT[period.seg], DurationKind.PARKED),
            tenant=period.effective_tenant,
        )

    def _backlog_size_per_step(self, series: TimeSeries, until: datetime) -> list[int]:
        """Return the backlog after each step of a series that ends at ``until``."""
        period = self._period
        size = self.backlog_trend.size
        if until < g.now:
            size -= read_counters_and_histograms(
                ctx.conn,
                TimeWindow(until, g.now),
                period.sub,
                of=(DurationKind.PARKED,),
                tenant=period.effective_tenant,
            ).backlog_growth
        changes = [each.backlog_growth for _, each in series.steps]
        return past_backlog_sizes(size, changes, is_capped=self.backlog_trend.is_size_capped)

    @cached_property
    def _earlier_period_series(self) -> TimeSeries | None:
        if not self._period.vs:
            return None
        return self._read_time_series(self.comparison.steps)

    def _build_comparison_series(
        self, name: str, value_of: Callable[[DeliveryMetrics], float | None], write: ValueFormatter
    ) -> ComparisonSeries | None:
        if (series := self._earlier_period_series) is None:
            return None
        return self._align_earlier_values(name, [value_of(each) for _, each in series.steps], write)

    def _align_earlier_values(
        self, name: str, values: Sequence[float | None], write: ValueFormatter
    ) -> ComparisonSeries:
        """Pick the earlier period's value for each time step of the displayed period."""
        comparison = self.comparison
        steps = self._steps.windows
        name = f"{name}, {comparison.name}"
        if self.earlier_period_totals == DeliveryMetrics():
            return ComparisonSeries(f"{name} (no data)", [None] * len(steps), write)
        kept_from = start_of_kept_figures(comparison.window)
        if kept_from >= comparison.window.until:
            return ComparisonSeries(f"{name} (not known)", [None] * len(steps), write)
        if comparison.is_coarser:
            name += " (hourly)"
        values = [
            value if step.since >= kept_from else None
            for step, value in zip(comparison.steps.windows, values, strict=True)
        ]
        return ComparisonSeries(
            name, [values[comparison.earlier_step_index_for(each.since)] for each in steps], write
        )
