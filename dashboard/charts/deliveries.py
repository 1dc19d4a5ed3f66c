"""Deliveries by outcome: their charts, and the lists behind them."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC
from functools import cached_property
from itertools import batched
from typing import Any, Final
from urllib.parse import urlencode
from uuid import UUID

from flask import g, url_for

from fencepost.dashboard.charts.lines_and_bars import BarChart, lay_out_bar_chart
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.incidents import describe_cause
from fencepost.dashboard.ui.periods import describe_window
from fencepost.dashboard.ui.presentation import format_time_to_minute
from fencepost.dashboard.ui.tail import Share
from fencepost.dashboard.ui.window import NOTHING_PICKED
from fencepost.dashboard.ui.zones import request_time_zone
from fencepost.deliveries.filters import DELIVERY_OUTCOMES, DeliveryFilter, StatusCodeRange
from fencepost.health.diagnosis import is_wait_too_long
from fencepost.models import ErrorClass
from fencepost.stats.figures import DAY, TimeWindow
from fencepost.stats.outcomes import Outcomes
from fencepost.stats.periods import Steps, choose_step_length, divide_into_steps
from fencepost.stats.reports import CountedPeriod
from fencepost.store.statistics.outcomes import (
    count_failures_by_cause,
    read_outcome_series,
    read_series_by_tenant,
)

# The outcomes, by the chart keys whose colours they take.
_OUTCOME_BY_KEY: Final = {"delivered": "arrived", "failed": "open", "dead": "failed"}
_LABEL_BY_KEY: Final = _OUTCOME_BY_KEY | {"failed": "still open"}
_MAX_CAUSES: Final = 10
_MAX_SMALL_STEPS: Final = 32
_SMALL_CHART_HEIGHT: Final = 20
_LOWEST_PART: Final = 1.5  # so that one failure among thousands can be seen


@dataclass(frozen=True)
class DeliveryCharts:
    """Draws the known part of a period, and says how that differs from what was asked for."""

    period: CountedPeriod
    sub: UUID | None = None  # narrows the large chart and the lists

    @cached_property
    def steps(self) -> Steps:
        """The steps. Where only whole days are kept, they are days of UTC."""
        window, known = self.period.counted, self.period.known
        resolution = known.resolution_at(window.since)
        length = max(choose_step_length(window.since, window.until, known.now), resolution)
        zone = UTC if resolution == DAY else request_time_zone()
        return divide_into_steps(window, length, known.now, zone)

    @cached_property
    def small_steps(self) -> Sequence[TimeWindow]:
        """The steps of a small chart, which joins them where there are too many for it."""
        windows = self.steps.windows
        size = -(-len(windows) // _MAX_SMALL_STEPS)
        groups = batched(windows, size, strict=False)
        return [TimeWindow(each[0].since, each[-1].until) for each in groups]

    @property
    def is_behind(self) -> bool:
        """Whether the counting stopped some time ago, within the period."""
        as_of, now = self.period.as_of, self.period.known.now
        return as_of < self.period.asked.until and is_wait_too_long((now - as_of).total_seconds())

    @property
    def explanation(self) -> str:
        """Sentences on what is not known or no longer kept, if anything."""
        period = self.period
        counted, listed_from = period.counted, period.known.deliveries
        sentences = [period.note]
        if not period.is_known:
            return period.note or ""
        ends_later = period.has_ended and counted.until > period.asked.until
        if counted.since < period.asked.since or ends_later:
            named = describe_window(counted)
            sentences.append(f"Older counts are kept by the day in UTC, so the period is {named}.")
        if counted.since < listed_from:
            at = format_time_to_minute(listed_from)
            sentences.append(f"Deliveries from before {at} are counted, but may have been deleted.")
        if self.is_behind:
            sentences.append(
                f"Nothing has been counted since {format_time_to_minute(period.as_of)}."
            )
        return " ".join(filter(None, sentences))

    def list_url(self, tenant: str, *outcomes: str) -> str:
        """Return the address of a tenant's deliveries with these outcomes, or with any."""
        return _narrow_url(self._url_of_period, tenant, outcomes or DELIVERY_OUTCOMES)

    @cached_property
    def _url_of_period(self) -> str:
        return self._url_of(self.period.counted)

    def _url_of(self, window: TimeWindow) -> str:
        has_ended = window.until < self.period.asked.until or self.period.has_ended
        scope = DeliveryFilter(since=window.since, until=window.until if has_ended else None)
        params: dict[str, Any] = scope.to_params()
        return url_for("deliveries.index", **params, sub=self.sub, picked=NOTHING_PICKED)

    def list_causes(self, tenant: str, failed: int) -> tuple[Sequence[Share], int]:
        """Return the causes of a tenant's ``failed`` deliveries, and what they are shares of."""
        counts, is_cut = count_failures_by_cause(ctx.conn, self.period.counted, tenant)
        shares = []
        for (error, status), count in list(counts.items())[:_MAX_CAUSES]:
            url = None
            if error in ErrorClass:  # a newer worker may know more
                code = StatusCodeRange(status, status)
                cause = DeliveryFilter(err=(ErrorClass(error),), code=(code,)).to_params()
                url = f"{self.list_url(tenant, 'failed')}&{urlencode(cause, doseq=True)}"
            shares.append(Share(describe_cause(error, status), count, url, is_whole=not is_cut))
        known = sum(counts.values())
        if failed > known:
            name = "Older ones, too many to examine" if is_cut else "Cause no longer kept"
            shares.append(Share(name, failed - known, None))
        return shares, max(failed, known)  # the counts lag behind by some seconds

    def draw_large(self, tenant: str | None) -> tuple[BarChart, Mapping[str, Sequence[str]]]:
        """Return the chart of a tenant or of all, and the address behind each part of each bar."""
        windows = self.steps.windows
        series = read_outcome_series(ctx.conn, windows, self.sub, tenant=tenant or g.actor.tenant)
        chart = lay_out_bar_chart(
            [
                {key: getattr(each, name) for key, name in _OUTCOME_BY_KEY.items()}
                for each in series
            ],
            keys=_LABEL_BY_KEY,
            steps=self.steps,
            has_ended=self.period.has_ended,
            magnifies_few=True,
        )
        urls = [self._url_of(each) for each in windows]
        links = {
            key: [_narrow_url(url, tenant, [name]) for url in urls]
            for key, name in _OUTCOME_BY_KEY.items()
        }
        return chart, links

    def draw_small(self, tenants: Collection[str]) -> Mapping[str, Mapping[str, str]]:
        """Return an SVG path for each tenant and outcome. Each tenant has its own scale."""
        if not tenants:
            return {}
        series = read_series_by_tenant(ctx.conn, self.small_steps, tenants)
        return {tenant: _stack_bars(each) for tenant, each in series.items()}


def _narrow_url(url: str, tenant: str | None, outcomes: Sequence[str]) -> str:
    """Add to a list's address. A page has too many of these to build each with ``url_for``."""
    return f"{url}&{urlencode({'tenant': tenant or (), 'outcome': outcomes}, doseq=True)}"


def _stack_bars(series: Sequence[Outcomes]) -> Mapping[str, str]:
    """Return paths of vertical lines, one unit apart, with the failures at the bottom."""
    scale = _SMALL_CHART_HEIGHT / max(1, *(each.deliveries for each in series))
    paths = {"failed": "", "open": "", "arrived": ""}
    for place, each in enumerate(series):
        base = 0.0
        for name in paths:
            if count := getattr(each, name):
                height = max(count * scale, _LOWEST_PART)
                paths[name] += f"M{place}.5 {-base:.1f}v-{height:.1f}"
                base += height
    return paths
