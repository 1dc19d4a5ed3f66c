"""The time period of a statistics page, and the step size of its charts."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final, cast
from uuid import UUID

from flask import g, request, url_for
from sqlalchemy import select

from fencepost.dashboard.db.models import Delivery, db
from fencepost.dashboard.ui.names import read_enum_query_param
from fencepost.dashboard.ui.presentation import format_time_to_minute
from fencepost.dashboard.ui.window import PRESET_RANGE_LABELS, check_start_before_end
from fencepost.deliveries import filters as read
from fencepost.events import TENANT_WILDCARD, check_tenant_id
from fencepost.ids import uuid7_timestamp
from fencepost.stats.figures import (
    DURATION_KINDS_IN_SEGMENT,
    END_TO_END_DURATION_NAME,
    HOUR,
    MINUTE,
    TimeWindow,
    round_down_to_period,
    round_up_to_period,
)
from fencepost.stats.histograms import MAX_RELATIVE_ERROR
from fencepost.store.statistics.rollups import MINUTE_ROLLUP_RETENTION

DEFAULT_PERIOD: Final = timedelta(hours=1)
_DELIVERIES_IN_AUTOMATIC_PERIOD: Final = 50
COMPARISON_PERIOD_LABELS: Final = {
    "": "nothing",
    "previous": "previous period",
    "day": "yesterday",
    "week": "last week",
}
_MAX_CHART_STEPS: Final = 60
_CHART_STEP_SIZES: Final = (
    *(timedelta(minutes=minutes) for minutes in (1, 2, 5, 10, 15, 30)),
    *(timedelta(hours=hours) for hours in (1, 2, 3, 6)),
    *(timedelta(days=days) for days in (1, 2, 7, 28)),
)


@dataclass(frozen=True, slots=True)
class StatisticsPageParams:
    """The query parameters of a statistics page."""

    since: datetime | timedelta  # absolute, or relative to now
    until: datetime | timedelta | None  # None means now
    window: TimeWindow  # ``since`` and ``until`` as timestamps
    step: timedelta
    sub: UUID | None  # None means all subscriptions
    seg: str  # the kind of timeline segment whose percentiles are charted
    tenant: str | None = None  # only from the URL; a bound user's own tenant is not filled in
    vs: str = ""  # the period to compare with: a key of COMPARISON_PERIOD_LABELS
    is_automatic: bool = False  # nobody picked the period, so no link passes it on

    @property
    def effective_tenant(self) -> str | None:
        """The tenant whose statistics to read: the one in the URL, or else a bound user's own."""
        return self.tenant or cast("str | None", g.actor.tenant)

    @property
    def window_length(self) -> timedelta:
        """The length of the period."""
        return self.window.until - self.window.since

    @property
    def step_aligned_window(self) -> TimeWindow:
        """The chart window, aligned to a step so that bars do not shift between refreshes."""
        return TimeWindow(first_chart_step_start(self.window, self.step), self.window.until)

    def length_in_minutes(self, created_at: datetime | None) -> float:
        """Return the period's length in minutes, leaving out any time before ``created_at``."""
        since = self.window.since.replace(second=0, microsecond=0)
        since = max(since, created_at or since)
        return max(1.0, (self.window.until - since) / timedelta(minutes=1))

    @property
    def start_as_url_param(self) -> str:
        """The period's start, formatted as the URL parameter ``from``."""
        return read.format_time_bound(self.since)[0]

    @property
    def time_range_label(self) -> str:
        """The period's label."""
        if self.until is None and self.start_as_url_param in PRESET_RANGE_LABELS:
            return PRESET_RANGE_LABELS[self.start_as_url_param]
        since, until = map(format_time_to_minute, (self.window.since, self.window.until))
        return f"{since} to {until}"

    def query_params(self, **overrides: str | None) -> dict[str, Any]:
        """Return the canonical query parameters, overridden by ``overrides``, without defaults."""
        params: dict[str, str | None] = {
            "tenant": self.tenant,
            "sub": None if self.sub is None else str(self.sub),
            "from": None if self.is_automatic else self.start_as_url_param,
            "to": next(iter(read.format_time_bound(self.until)), None),
            "seg": self.seg,
            "vs": self.vs,
            **overrides,
        }
        return {
            name: value
            for name, value in params.items()
            if value and (name, value) != ("seg", END_TO_END_DURATION_NAME)
        }

    def region_params(self, **overrides: str | None) -> dict[str, Any]:
        """Return the parameters with which a part of the page is refreshed, for the same period."""
        automatic = self.start_as_url_param if self.is_automatic else None
        return self.query_params(auto=automatic, **overrides)

    @property
    def rollup_aligned_window(self) -> TimeWindow:
        """The period widened to whole rollups, which is the time that its statistics cover."""
        return widen_to_rollups(self.window.since, self.window.until)

    def filter_of_figure(self, metric: str) -> read.DeliveryFilter:
        """Return the filter of the deliveries that a metric counts."""
        window = self.rollup_aligned_window
        return read.DeliveryFilter(
            tenant=() if self.tenant in {None, TENANT_WILDCARD} else (str(self.tenant),),
            sub=(self.sub,) if self.sub else (),
            since=window.since,
            until=None if self.until is None else window.until,
            counted=metric,
        )

    def delivery_list_url(
        self, metric: str, *, from_ms: float | None = None, sub: UUID | None = None
    ) -> str:
        """Return the URL of the deliveries that a metric counts, from ``from_ms`` up if given."""
        scope = self.filter_of_figure(metric)
        min_ms = None if from_ms is None else min_ms_of_percentile(from_ms)
        scope = replace(scope, min_ms=min_ms, sub=(sub,) if sub else scope.sub)
        params: dict[str, Any] = scope.to_params()
        return url_for("deliveries.index", **params)

    def delivery_list_params(self) -> dict[str, str]:
        """Return the parameters that filter a list to the period, if a person picked it."""
        return self.query_params(sub=None, seg=None, vs=None)


def min_ms_of_percentile(ms: float) -> int:
    """Return the list filter that takes in all durations that a percentile stands for."""
    return int(ms / (1 + MAX_RELATIVE_ERROR))


def rollup_bucket_size_at(at: datetime) -> timedelta:
    """Return the size of the rollups that cover a time: a minute, or an hour for older data."""
    return HOUR if at < round_down_to_period(g.now - MINUTE_ROLLUP_RETENTION, HOUR) else MINUTE


def widen_to_rollups(since: datetime, until: datetime) -> TimeWindow:
    """Return the whole rollups that cover a time range."""
    return TimeWindow(
        round_down_to_period(since, rollup_bucket_size_at(since)),
        round_up_to_period(until, rollup_bucket_size_at(until)),
    )


def read_period(
    sub: UUID | None = None, *, tenant: str | None = None, allow_every: bool = False
) -> StatisticsPageParams:
    """Parse the query string, with ``sub`` and ``tenant`` taking precedence.

    Raises InvalidInputError. ``allow_every`` accepts the tenant ``*`` of subscriptions.
    """
    tenant = tenant or request.args.get("tenant") or None
    if tenant is not None and not (allow_every and tenant == TENANT_WILDCARD):
        check_tenant_id(tenant)
    if sub is None and (sub_param := request.args.get("sub")):
        (sub,) = read.parse_ids("sub", [sub_param])
    requested_since = read.parse_time_bound("from", request.args.get("from") or None)
    until = read.parse_time_bound("to", request.args.get("to") or None)
    seg = read_enum_query_param(
        "seg",
        (
            END_TO_END_DURATION_NAME,
            *(kind for kind in DURATION_KINDS_IN_SEGMENT if kind != END_TO_END_DURATION_NAME),
        ),
    )
    now = cast("datetime", g.now)
    is_automatic = requested_since is None and until is None
    since = _choose_period(sub, tenant) if is_automatic else requested_since or DEFAULT_PERIOD
    start = read.to_absolute_time(since, now)
    end = now if until is None else read.to_absolute_time(until, now)
    window = TimeWindow(start, end)
    check_start_before_end(window.since, window.until)
    step = max(choose_chart_step_size(window), rollup_bucket_size_at(window.since))
    vs = read_enum_query_param("vs", tuple(COMPARISON_PERIOD_LABELS))
    return StatisticsPageParams(since, until, window, step, sub, seg, tenant, vs, is_automatic)


def _choose_period(sub: UUID | None, tenant: str | None) -> timedelta:
    """Return the shortest period that has 50 deliveries, or all of them if there are fewer.

    The parts of a page keep its choice, which they get in the parameter ``auto``.
    """
    lengths = {
        text: cast("timedelta", read.parse_time_bound("from", text)) for text in PRESET_RANGE_LABELS
    }
    if kept := lengths.get(request.args.get("auto", "")):
        return kept
    newest = _list_newest_delivery_ids(sub, None if tenant == TENANT_WILDCARD else tenant)
    if not newest:
        return DEFAULT_PERIOD
    age = g.now - uuid7_timestamp(newest[-1])
    return min((each for each in lengths.values() if age < each), default=max(lengths.values()))


def _list_newest_delivery_ids(sub: UUID | None, tenant: str | None) -> Sequence[UUID]:
    query = select(Delivery.id).order_by(Delivery.id.desc())
    if sub is not None:
        query = query.where(Delivery.subscription_id == sub)
    elif tenant := tenant or g.actor.tenant:
        query = query.where(Delivery.tenant == tenant)
    return db.session.scalars(query.limit(_DELIVERIES_IN_AUTOMATIC_PERIOD)).all()


def first_chart_step_start(window: TimeWindow, step: timedelta) -> datetime:
    """Return the start of the calendar-aligned step in which a window begins."""
    return round_down_to_period(window.since, step)


def choose_chart_step_size(window: TimeWindow) -> timedelta:
    """Return a step size that divides a window into at most 60 steps."""
    length = window.until - window.since
    for step in _CHART_STEP_SIZES:
        if step * _MAX_CHART_STEPS >= length:
            return step
    largest_step = _CHART_STEP_SIZES[-1]
    multiple_rounded_up = -(-length // (largest_step * _MAX_CHART_STEPS))
    return largest_step * multiple_rounded_up
