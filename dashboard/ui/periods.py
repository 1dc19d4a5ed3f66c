"""The period of a page with figures: what was asked for, and what the page says of it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, time, timedelta
from typing import Any, Final, cast
from uuid import UUID

from flask import g, request, url_for
from sqlalchemy import select

from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.models import Delivery, db
from fencepost.dashboard.ui.names import read_enum_query_param
from fencepost.dashboard.ui.presentation import format_time_to_minute
from fencepost.dashboard.ui.window import PRESET_RANGE_LABELS, check_start_before_end
from fencepost.dashboard.ui.zones import request_time_zone
from fencepost.deliveries import filters as read
from fencepost.errors import InvalidInputError
from fencepost.events import TENANT_WILDCARD, check_tenant_id
from fencepost.ids import uuid7_timestamp
from fencepost.stats.figures import (
    DAY,
    DURATION_KINDS_IN_SEGMENT,
    END_TO_END_DURATION_NAME,
    HOUR,
    MINUTE,
    WEEK,
    TimeWindow,
    round_down_to_period,
)
from fencepost.stats.histograms import MAX_RELATIVE_ERROR
from fencepost.stats.outcomes import KEPT_MONTHS, KnownSince
from fencepost.stats.periods import Steps, choose_step_length, divide_into_steps, resolve_period
from fencepost.stats.reports import month_of
from fencepost.store.statistics.outcomes import read_known_since

DEFAULT_PERIOD: Final = timedelta(hours=1)
_DELIVERIES_IN_AUTOMATIC_PERIOD: Final = 50
_LONGEST_AUTOMATIC_PERIOD: Final = timedelta(days=30)
COMPARISON_PERIOD_LABELS: Final = {
    "": "nothing",
    "previous": "previous period",
    "day": "yesterday",
    "week": "last week",
}
TIME_OFFSET_BY_COMPARISON: Final = {"day": DAY, "week": WEEK}


@dataclass(frozen=True, slots=True)
class StatisticsPageParams:
    """The query parameters of a statistics page."""

    since: datetime | timedelta  # as asked for: absolute, or relative to now
    until: datetime | timedelta | None  # None means now
    window: TimeWindow  # the period that the figures are of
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
    def steps(self) -> Steps:
        """The steps of its charts, in the reader's calendar."""
        return divide_into_steps(self.window, self.step, g.now, request_time_zone())

    @property
    def kept(self) -> StatisticsPageParams | None:
        """The part of the period that has all figures, and not only the outcomes, if any."""
        since = start_of_kept_figures(self.window)
        if since == self.window.since:
            return self
        if since >= self.window.until:
            return None
        step = choose_step_length(since, self.until, g.now)
        return replace(self, since=since, window=replace(self.window, since=since), step=step)

    @property
    def has_ended(self) -> bool:
        """Whether the period is in the past, and so does not grow."""
        return _has_ended(self.window)

    @property
    def picker_bounds(self) -> tuple[str | None, str | None]:
        """The values of ``from`` and ``to`` that the picker shows."""
        return (None, None) if self.is_automatic else bounds_for_picker(self.since, self.until)

    @property
    def explanation(self) -> str:
        """Sentences on how the period and its days differ from what was asked for, if they do."""
        sentences = [explain_period(self.since, self.until)]
        day_start = self.steps.edges[-1].astimezone(request_time_zone()).time()
        if self.step >= DAY and day_start != time():
            sentences.append(f"Each day is counted from {day_start:%H:%M}.")
        return " ".join(filter(None, sentences))

    @property
    def explanation_of_figures(self) -> str:
        """The ``explanation`` for figures that are not kept as long as the outcomes."""
        return explain_what_is_kept(self.window) or self.explanation

    def explain_no_deliveries(self) -> str:
        """Return why the list of ``filter_of_list`` is empty."""
        if self.is_automatic:
            return "There are no deliveries."
        if self.window.since < known_since().deliveries:
            return "No delivery of this period is still kept."
        return "No delivery was created in this period."

    @property
    def start_as_url_param(self) -> str:
        """The period's start, formatted as the URL parameter ``from``."""
        return read.format_time_bound(self.since)[0]

    @property
    def time_range_label(self) -> str:
        """The period's label."""
        if self.until is None and self.start_as_url_param in PRESET_RANGE_LABELS:
            return PRESET_RANGE_LABELS[self.start_as_url_param]
        return describe_window(self.window)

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

    def period_params(self) -> dict[str, Any]:
        """Return the parameters that pass on only the period, if a person picked it."""
        return self.query_params(tenant=None, sub=None, seg=None, vs=None)

    def region_params(self, **overrides: str | None) -> dict[str, Any]:
        """Return the parameters with which a part of the page is refreshed, for the same period."""
        automatic = self.start_as_url_param if self.is_automatic else None
        return self.query_params(auto=automatic, **overrides)

    @property
    def filter_of_view(self) -> read.DeliveryFilter:
        """The filter of the chosen tenant and subscription, at any time."""
        return read.DeliveryFilter(
            tenant=() if self.tenant in {None, TENANT_WILDCARD} else (str(self.tenant),),
            sub=(self.sub,) if self.sub else (),
        )

    def filter_of_figure(self, metric: str) -> read.DeliveryFilter:
        """Return the filter of the deliveries that a metric counts."""
        return replace(
            self.filter_of_view,
            since=(self.kept or self).window.since,
            until=self.window.until if self.has_ended else None,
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

    @property
    def filter_of_list(self) -> read.DeliveryFilter:
        """The filter of the deliveries created in the period, if a person picked it."""
        scope = read.DeliveryFilter.from_json(self.delivery_list_params())
        return replace(scope, sub=(self.sub,) if self.sub else ())

    def delivery_list_params(self) -> dict[str, str]:
        """Return the parameters that filter a list to the period, if a person picked it."""
        bounds = dict(zip(("from", "to"), self.picker_bounds, strict=True))
        return self.query_params(sub=None, seg=None, vs=None, **bounds)


def known_since() -> KnownSince:
    """Return from when each kind of figure is known. A request reads that once."""
    if "known_since" not in g:
        g.known_since = replace(read_known_since(ctx.conn), now=g.now)
    return cast("KnownSince", g.known_since)


def start_of_kept_figures(window: TimeWindow) -> datetime:
    """Return a window's start, or the later time before which the statistics were deleted."""
    return max(window.since, known_since().statistics)


def explain_what_is_kept(window: TimeWindow) -> str:
    """Return a sentence if a window reaches past the statistics that are kept, or else ""."""
    since = start_of_kept_figures(window)
    if since == window.since:
        return ""
    return f"Figures are not known before {format_time_to_minute(since)}."


def min_ms_of_percentile(ms: float) -> int:
    """Return the list filter that takes in all durations that a percentile stands for."""
    return int(ms / (1 + MAX_RELATIVE_ERROR))


def describe_window(window: TimeWindow) -> str:
    """Name a resolved period in the reader's zone."""
    end = format_time_to_minute(window.until) if _has_ended(window) else "now"
    return f"{format_time_to_minute(window.since)} to {end}"


def _has_ended(window: TimeWindow) -> bool:
    return window.until < cast("datetime", g.now)


def list_months() -> Mapping[str, dict[str, str]]:
    """Return ``from`` and ``to`` of each calendar month that can have counts, the latest first."""
    months = {}
    for back in range(KEPT_MONTHS + 1):
        month = month_of(g.now, -back)
        params = {"from": read.format_time_bound(month.since)[0]}
        if back:
            params["to"] = read.format_time_bound(month.until)[0]
        months[f"{month.since:%B %Y}"] = params
    return months


def is_widened_to_hours(since: datetime | timedelta, until: datetime | timedelta | None) -> bool:
    """Return whether the figures for these bounds cover at least a minute that is outside them."""
    window = resolve_period(since, until, g.now)
    before = read.to_absolute_time(since, g.now) - window.since
    after = window.until - read.to_absolute_time(until or g.now, g.now)
    return bool(window.length) and max(before, after) >= MINUTE


def explain_period(since: datetime | timedelta, until: datetime | timedelta | None) -> str:
    """Return why the figures for these bounds are of another period, or "" if they are not."""
    named = describe_window(resolve_period(since, until, g.now))
    if is_widened_to_hours(since, until):
        return f"Statistics older than a day are kept by the hour, so the period is {named}."
    if isinstance(until, datetime) and until > g.now:
        return f"{format_time_to_minute(until)} is still to come, so the period is {named}."
    return ""


def bounds_for_picker(
    since: datetime | timedelta, until: datetime | timedelta | None
) -> tuple[str, str | None]:
    """Return ``from`` and ``to`` of the period that figures are of. A preset stays a preset."""
    window = resolve_period(since, until, g.now)
    (first,) = read.format_time_bound(since)
    first_minute = round_down_to_period(read.to_absolute_time(since, g.now), MINUTE)
    if first_minute != window.since and first not in PRESET_RANGE_LABELS:
        (first,) = read.format_time_bound(window.since)
    return first, read.format_time_bound(window.until)[0] if _has_ended(window) else None


@dataclass(frozen=True, slots=True)
class ListPeriod:
    """The period of a list. That of a figure's list moves as the figure's does."""

    asked: read.DeliveryFilter

    @property
    def scope(self) -> read.DeliveryFilter:
        """The filter to read the list with."""
        if (since := self._start_of_figure) is None:
            return self.asked
        window = resolve_period(since, self.asked.until, g.now)
        until = window.until if _has_ended(window) else None
        return replace(self.asked, since=window.since, until=until)

    @property
    def picker_params(self) -> dict[str, list[str]]:
        """The parameters that the picker shows instead of those that were asked for."""
        if (since := self._start_of_figure) is None:
            return {}
        first, last = bounds_for_picker(since, self.asked.until)
        return {"from": [first], "to": [last] if last else []}

    @property
    def explanation(self) -> str:
        """Why the list is of another period than was asked for, or lacks some of it."""
        since = self._start_of_figure
        sentences = [] if since is None else [explain_period(since, self.asked.until)]
        kept_from = known_since().deliveries
        if self.asked.since and read.to_absolute_time(self.asked.since, g.now) < kept_from:
            sentences.append(
                f"Most of what ended before {format_time_to_minute(kept_from)} is no longer kept,"
                " so a figure may count more than this list has."
            )
        return " ".join(filter(None, sentences))

    @property
    def _start_of_figure(self) -> datetime | timedelta | None:
        is_of_period = self.asked.counted not in {None, read.BACKLOG_STATISTIC_NAME}
        return self.asked.since if is_of_period else None


def read_period(
    sub: UUID | None = None,
    *,
    tenant: str | None = None,
    allow_every: bool = False,
    automatic: timedelta | None = None,
) -> StatisticsPageParams:
    """Parse the query string, with ``sub`` and ``tenant`` taking precedence.

    Raises InvalidInputError. ``allow_every`` accepts the tenant ``*`` of subscriptions.
    ``automatic`` is the period if none is given, in place of one that suits the comparison
    or else the traffic.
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
    vs = read_enum_query_param("vs", tuple(COMPARISON_PERIOD_LABELS))
    now = cast("datetime", g.now)
    is_automatic = requested_since is None and until is None
    since = requested_since or DEFAULT_PERIOD
    if is_automatic:
        since = automatic or TIME_OFFSET_BY_COMPARISON.get(vs) or _choose_period(sub, tenant)
    start = read.to_absolute_time(since, now)
    check_start_before_end(start, read.to_absolute_time(until or now, now))
    if start >= now:
        raise InvalidInputError("from", f"From ({format_time_to_minute(start)}) is in the future.")
    window = resolve_period(since, until, now)
    step = choose_step_length(since, until, now)
    if vs and step == HOUR / 2:  # the period before one so long is kept only by the hour
        step = HOUR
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
    return min([_LONGEST_AUTOMATIC_PERIOD, *(each for each in lengths.values() if age < each)])


def _list_newest_delivery_ids(sub: UUID | None, tenant: str | None) -> Sequence[UUID]:
    query = select(Delivery.id).order_by(Delivery.id.desc())
    if sub is not None:
        query = query.where(Delivery.subscription_id == sub)
    elif tenant := tenant or g.actor.tenant:
        query = query.where(Delivery.tenant == tenant)
    return db.session.scalars(query.limit(_DELIVERIES_IN_AUTOMATIC_PERIOD)).all()
