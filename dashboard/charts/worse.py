"""The sentence that a comparison leads with: what got worse, and for whom."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple
from uuid import UUID

from sqlalchemy import select

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.models import Subscription, db, equals_any_id
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.names import load_tenant_names
from fencepost.dashboard.ui.periods import StatisticsPageParams
from fencepost.events import TENANT_WILDCARD
from fencepost.stats.changes import Change, ChangeKind, Comparison
from fencepost.stats.counted import Figure
from fencepost.stats.figures import DeliveryMetrics, DurationKind, TimeWindow
from fencepost.stats.histograms import bucket_of_duration
from fencepost.store.statistics.figures import read_metrics_by_subscription
from fencepost.store.statistics.outcomes import list_most_failed, read_outcomes_by_subscription

_MAX_CANDIDATES: Final = 100
_MAX_NAMED: Final = 3
_MIN_PART_OF_LARGEST: Final = 0.2  # a customer with less of a rise is not behind it

_WORDING_BY_KIND: Final[Mapping[ChangeKind, tuple[str, Callable[..., str]]]] = {
    "success": ("the success rate fell from {} to {}", presentation.format_percent),
    "dead": ("dead letters rose from {} to {}", presentation.format_count),
    "backlog": ("the backlog grew by {1}", presentation.format_count),
    "total": ("the p95 rose from {} to {}", presentation.format_precise_duration_ms),
    "first-try": ("success at first attempt fell from {} to {}", presentation.format_percent),
    "delivered": ("the number delivered fell from {} to {}", presentation.format_count),
}
_FIGURE_BY_KIND: Final[Mapping[ChangeKind, str]] = {
    "dead": "dead",
    "backlog": "unended",
    "total": "total",
    "first-try": "failed_first",
    "delivered": "delivered",
}


class Customer(NamedTuple):
    """A tenant, or else a subscription."""

    tenant: str | None
    sub: UUID | None = None
    name: str = ""


def describe_change(change: Change) -> str:
    """Return a clause such as ``dead letters rose from 8 to 29``."""
    wording, write = _WORDING_BY_KIND[change.kind]
    return wording.format(write(change.before), write(change.now))


def find_customers_behind(
    change: Change, comparison: Comparison, period: StatisticsPageParams
) -> Sequence[Customer]:
    """Return who added most to a change. In the view of one tenant, those are subscriptions."""
    if period.sub:
        return ()
    by_subscription = _read_rises(change, comparison, period.effective_tenant)
    query = select(Subscription.id, Subscription.tenant, Subscription.name)
    rises = Counter[Customer]()
    for sub, tenant, name in db.session.execute(
        query.where(equals_any_id(Subscription.id, list(by_subscription))).order_by(Subscription.id)
    ):
        is_tenant = tenant not in {None, TENANT_WILDCARD, period.effective_tenant}
        rises[Customer(tenant) if is_tenant else Customer(None, sub, name)] += by_subscription[sub]
    least = max([1, *rises.values()]) * _MIN_PART_OF_LARGEST
    named = [each for each, rise in rises.most_common(_MAX_NAMED) if rise >= least]
    load_tenant_names(each.tenant for each in named)
    return named


def _read_rises(change: Change, comparison: Comparison, tenant: str | None) -> Counter[UUID]:
    """Return by how many deliveries each of the likely subscriptions added to a change."""
    now, before = comparison.now.window, comparison.before.window
    if change.kind == "success":
        return _read_rises_in_failures(comparison, tenant)
    first_bucket = bucket_of_duration(change.now) if change.kind == "total" else 0
    figure = Figure(_FIGURE_BY_KIND[change.kind], now, None, tenant, first_bucket)
    searched = replace(figure, window=before) if change.kind == "delivered" else figure
    ids = ops.counted.list_main_subscriptions(ctx, searched, _MAX_CANDIDATES)

    def read_metrics(window: TimeWindow) -> Mapping[UUID, DeliveryMetrics]:
        durations = (DurationKind.PARKED, DurationKind.TOTAL)
        return read_metrics_by_subscription(ctx.conn, window, ids, of=durations, tenant=tenant)

    earlier, later = read_metrics(before), read_metrics(now)
    return Counter({id_: _count_rise(figure, earlier[id_], later[id_]) for id_ in later})


def _read_rises_in_failures(comparison: Comparison, tenant: str | None) -> Counter[UUID]:
    now, before = comparison.now.window, comparison.before.window
    ids = list_most_failed(ctx.conn, now, tenant=tenant, limit=_MAX_CANDIDATES)
    earlier = read_outcomes_by_subscription(ctx.conn, before, ids, tenant=tenant)
    rises = Counter[UUID]()
    for id_, each in read_outcomes_by_subscription(ctx.conn, now, ids, tenant=tenant).items():
        rises[id_] = _count_shortfall(each.arrived, each.ended, earlier[id_].success_rate)
    return rises


def _count_rise(figure: Figure, before: DeliveryMetrics, now: DeliveryMetrics) -> int:
    match figure.name:
        case "dead":
            return now.dead - before.dead
        case "unended":
            return now.backlog_growth
        case "failed_first":
            firsts = now.ended - now.retries
            return _count_shortfall(now.first_delivered, firsts, before.first_try_rate)
        case "delivered":
            return before.delivered - now.delivered
        case _:
            return figure.count_in(now) - figure.count_in(before)


def _count_shortfall(successes: int, of_all: int, earlier_rate: float | None) -> int:
    """Return how many more would have succeeded at a subscription's own earlier rate."""
    return round(of_all * (1 if earlier_rate is None else earlier_rate)) - successes
