"""The time period of a statistics page, and the step size of its charts."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, cast
from uuid import UUID

from flask import g, request, url_for
from sqlalchemy import select

from fencepost.dashboard.db import fleet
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
COMPARISON_PERIOD_LABELS: Final = {
    "": "nothing",
    "previous": "previous period",
    "day": "yesterday",
    "week": "last week",
}
_SHORTEST_DEFAULT_PERIOD: Final = timedelta(minutes=15)
_LONGER_DEFAULT_PERIODS: Final = (
    timedelta(hours=6),
    *(timedelta(days=days) for days in (1, 7, 30)),
)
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
    is_default: bool = False  # the period is DEFAULT_PERIOD, so URLs need no ``from``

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
            "from": None if self.is_default else self.start_as_url_param,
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

    @property
    def rollup_aligned_window(self) -> TimeWindow:
        """The period widened to whole rollups, which is the time that its statistics cover."""
        return widen_to_rollups(self.window.since, self.window.until)

    def delivery_list_url(
        self, metric: str, *, from_ms: float | None = None, sub: UUID | None = None
    ) -> str:
        """Return the URL of the deliveries that a metric counts, from ``from_ms`` up if given."""
        window = self.rollup_aligned_window
        params: dict[str, Any] = {
            "tenant": None if self.tenant == TENANT_WILDCARD else self.tenant,
            "sub": sub or self.sub,
            "from": read.format_time_bound(window.since),
            "to": None if self.until is None else read.format_time_bound(window.until),
            "min_ms": None if from_ms is None else min_ms_of_percentile(from_ms),
            "counted": metric,
        }
        return url_for("deliveries.index", **params)

    def delivery_list_params(self) -> dict[str, str]:
        """Return the parameters that filter a delivery list to this period."""
        params = self.query_params(sub=None, seg=None, vs=None)
        return {"from": self.start_as_url_param, **params}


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


def read_period(sub: UUID | None = None, *, allow_every: bool = False) -> StatisticsPageParams:
    """Parse the query string, with ``sub`` taking precedence. Raises InvalidInputError.

    ``allow_every`` accepts the tenant ``*``, which only subscriptions have.
    """
    tenant = request.args.get("tenant") or None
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
    # Only a full page picks its default period by the age of the deliveries. It passes that period
    # to its htmx fragments, whose paths start with /_f/.
    default = None if requested_since else DEFAULT_PERIOD
    if not request.path.startswith("/_f/") and requested_since in {None, DEFAULT_PERIOD}:
        default = _choose_default_period(sub, tenant, now) if until is None else DEFAULT_PERIOD
    since = requested_since or default or DEFAULT_PERIOD
    start = read.to_absolute_time(since, now)
    end = now if until is None else read.to_absolute_time(until, now)
    window = TimeWindow(start, end)
    check_start_before_end(window.since, window.until)
    step = max(choose_chart_step_size(window), rollup_bucket_size_at(window.since))
    vs = read_enum_query_param("vs", tuple(COMPARISON_PERIOD_LABELS))
    is_default = since == default == DEFAULT_PERIOD
    return StatisticsPageParams(since, until, window, step, sub, seg, tenant, vs, is_default)


def _choose_default_period(sub: UUID | None, tenant: str | None, now: datetime) -> timedelta:
    """Choose a default period: shorter if all deliveries are recent, longer if all are old."""
    effective_tenant = tenant or g.actor.tenant
    times = [
        uuid7_timestamp(id_)
        for ids in fleet.run_on_each_node(
            partial(_first_and_last_delivery_ids, sub, effective_tenant)
        )
        for id_ in ids
    ]
    if not times:
        return DEFAULT_PERIOD
    if now - min(times) < _SHORTEST_DEFAULT_PERIOD:
        return _SHORTEST_DEFAULT_PERIOD
    age = now - max(times)
    return next(
        (length for length in (DEFAULT_PERIOD, *_LONGER_DEFAULT_PERIODS) if age < length),
        DEFAULT_PERIOD,
    )


def _first_and_last_delivery_ids(sub: UUID | None, tenant: str | None) -> list[UUID]:
    query = select(Delivery.id).limit(1)
    if sub is not None:
        query = query.where(Delivery.subscription_id == sub)
    elif tenant is not None:
        query = query.where(Delivery.tenant == tenant)
    subqueries = (
        query.order_by(order).scalar_subquery() for order in (Delivery.id, Delivery.id.desc())
    )
    return [id_ for id_ in db.session.execute(select(*subqueries)).one() if id_]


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
