"""What is behind a figure: its deliveries, and who has most of a tail or of the retries."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from heapq import nlargest
from operator import attrgetter
from typing import Final, NamedTuple
from uuid import UUID

from fencepost.deliveries.filters import DeliveryFilter, StatusCodeRange
from fencepost.deliveries.grouping import group_by
from fencepost.deliveries.timeline import Timeline
from fencepost.models import ErrorClass
from fencepost.operations.context import OperationContext
from fencepost.stats.counted import (
    CountedPlace,
    Figure,
    FoundDeliveries,
    sum_places,
    take_latest,
    take_worst,
)
from fencepost.stats.figures import (
    DURATION_KINDS_IN_SEGMENT,
    END_TO_END_DURATION_NAME,
    DeliveryMetrics,
)
from fencepost.stats.histograms import bucket_of_duration, first_bucket_from
from fencepost.stats.periods import resolve_period
from fencepost.store.history.deliveries import list_deliveries
from fencepost.store.history.timelines import read_timelines
from fencepost.store.statistics import counted
from fencepost.store.statistics.figures import (
    NO_DURATIONS_OR_DLQ_REASONS,
    read_counters_and_histograms,
    read_metrics_by_subscription,
    read_rolled_up_until,
)

MAX_DELIVERIES_LOOKED_UP = 250
MAX_DAYS_SEARCHED = 31
MAX_CAUSES: Final = 5

_CANDIDATES_PER_CAUSE: Final = 2
_TIMELINES_PER_CAUSE: Final = 7


class TailCause(NamedTuple):
    """A subscription's part of a tail. ``sample`` shows where its end-to-end time went."""

    subscription_id: UUID
    total: int
    sample: Sequence[Timeline]


class Tail(NamedTuple):
    """How many retries or slow durations there are, and the subscriptions with most of them."""

    total: int
    causes: Sequence[TailCause]


def find_counted(ctx: OperationContext, scope: DeliveryFilter, now: datetime) -> FoundDeliveries:
    """Find the latest deliveries that ``scope.counted`` counted, however old they are.

    They include a few that are up to one bucket faster than ``scope.min_ms``.
    """
    figure = _figure_of(ctx, scope, now, bucket_of_duration(scope.min_ms or 0))
    as_of = read_rolled_up_until(ctx.conn)
    choose = partial(take_latest, limit=MAX_DELIVERIES_LOOKED_UP)
    places, total = counted.list_places(ctx.conn, figure, choose)
    latest = list(choose(_split(ctx, figure, list(choose(places)))))
    found = counted.find_deliveries(ctx.conn, figure, latest, as_of)
    return found._replace(is_whole=found.is_whole and sum_places(latest) >= total)


def read_figure(ctx: OperationContext, scope: DeliveryFilter, now: datetime) -> int:
    """Return what the statistics have for ``scope.counted``, from ``scope.min_ms`` up."""
    figure = _figure_of(ctx, scope, now, first_bucket_from(scope.min_ms))
    return counted.list_places(ctx.conn, figure, lambda _: ()).total


def read_tail(ctx: OperationContext, scope: DeliveryFilter, now: datetime) -> Tail:
    """Return who has the retries, or the durations from ``scope.min_ms`` up, of ``scope.counted``.

    The search reads the rollups of the worst days, and of their worst minutes and hours. If those
    are not all, they only supply the candidates, which are then counted over the whole window.
    """
    figure = _figure_of(ctx, scope, now, first_bucket_from(scope.min_ms))
    places_by_sub, in_all = _search_worst_times(ctx, figure)
    totals = Counter({sub: sum_places(each) for sub, each in places_by_sub.items()})
    if totals.total() < in_all:  # only the worst times were split
        totals = _count_in_whole_window(ctx, figure, totals)
    top = dict(totals.most_common(MAX_CAUSES))
    samples: Mapping[UUID, Sequence[Timeline]] = {}
    if figure.name == END_TO_END_DURATION_NAME:
        sample = [place for sub in top for place in _sample(places_by_sub[sub])]
        samples = _read_timelines(ctx, counted.find_deliveries(ctx.conn, figure, sample, now), now)
    causes = [TailCause(sub, total, samples.get(sub, ())) for sub, total in top.items()]
    return Tail(max(in_all, totals.total()), causes)


def list_main_subscriptions(ctx: OperationContext, figure: Figure, limit: int) -> list[UUID]:
    """Return the subscriptions for which a figure counted most in its worst times."""
    places, _ = _search_worst_times(ctx, figure)
    return nlargest(limit, places, key=lambda sub: sum_places(places[sub]))


def _search_worst_times(
    ctx: OperationContext, figure: Figure
) -> tuple[Mapping[UUID, Sequence[CountedPlace]], int]:
    """Return the places of those times by subscription, and the figure of the whole window."""
    places, in_all = counted.list_places(
        ctx.conn, figure, partial(take_worst, limit=MAX_DAYS_SEARCHED)
    )
    places.sort(key=attrgetter("total"), reverse=True)
    return group_by(_split(ctx, figure, places), attrgetter("subscription_id")), in_all


def count_retries_by_cause(
    ctx: OperationContext, scope: DeliveryFilter, now: datetime, metrics: DeliveryMetrics | None
) -> tuple[int, Counter[StatusCodeRange | ErrorClass]]:
    """Count the retries of a filter, in all and by cause. Pass its ``metrics`` if loaded.

    Those of one cause cannot be counted in a period in which some causes were not recorded.
    """
    figure = _figure_of(ctx, scope, now)
    if metrics is None:
        metrics = read_counters_and_histograms(
            ctx.conn, figure.window, figure.sub, of=figure.measures, tenant=figure.tenant
        )
    if figure.retry_causes:
        if metrics.retries > metrics.retries_by_cause.total():
            return 0, Counter()
        cells = {cell: count for cell, count in metrics.cells.items() if figure.has_cell(cell)}
        metrics = DeliveryMetrics(cells=cells)
    return figure.count_in(metrics), metrics.retries_by_cause


def _figure_of(
    ctx: OperationContext, scope: DeliveryFilter, now: datetime, first_bucket: int = 0
) -> Figure:
    """Several subscriptions or tenants are searched as if there were no such filter."""
    name = str(scope.counted)
    since = datetime.fromtimestamp(0, UTC) if scope.since is None else scope.since
    return Figure(
        name,
        resolve_period(since, scope.until, now),
        sub=scope.sub[0] if len(scope.sub) == 1 else None,
        tenant=scope.tenant[0] if len(scope.tenant) == 1 else ctx.caller.tenant,
        first_bucket=first_bucket if name in DURATION_KINDS_IN_SEGMENT else 0,
        retry_causes=scope.retry_causes,
    )


def _split(ctx: OperationContext, figure: Figure, places: list[CountedPlace]) -> list[CountedPlace]:
    if figure.sub or figure.tenant:
        return places
    return counted.split_by_subscription(ctx.conn, figure, places)


def _count_in_whole_window(
    ctx: OperationContext, figure: Figure, partial_totals: Counter[UUID]
) -> Counter[UUID]:
    candidates = [sub for sub, _ in partial_totals.most_common(MAX_CAUSES * _CANDIDATES_PER_CAUSE)]
    measures = figure.measures if figure.cells else NO_DURATIONS_OR_DLQ_REASONS
    metrics = read_metrics_by_subscription(ctx.conn, figure.window, candidates, of=measures)
    return Counter({sub: figure.count_in(each) for sub, each in metrics.items()})


def _sample(places: Sequence[CountedPlace]) -> list[CountedPlace]:
    """Return places of one count each, spread over these in proportion to their totals."""
    stride = max(1, sum_places(places) / _TIMELINES_PER_CAUSE)
    sample: list[CountedPlace] = []
    passed = 0
    for place in places:
        passed += place.total
        sample += [place._replace(total=1)] * (round(passed / stride) - len(sample))
    return sample


def _read_timelines(
    ctx: OperationContext, found: FoundDeliveries, now: datetime
) -> Mapping[UUID, Sequence[Timeline]]:
    if not found.ids:
        return {}
    rows = list_deliveries(ctx.conn, DeliveryFilter(id=tuple(found.ids)), limit=len(found.ids)).rows
    timelines = read_timelines(ctx.conn, rows, now)
    samples = defaultdict(list)
    for row in rows:
        if row.id in timelines:
            samples[row.subscription_id].append(timelines[row.id])
    return samples
