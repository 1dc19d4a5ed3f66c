"""Which subscriptions contribute most to the retry rate."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Row

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.models import Subscription, db, equals_any_id
from fencepost.dashboard.ui.names import select_subscription_ids
from fencepost.dashboard.ui.periods import StatisticsPageParams
from fencepost.stats.figures import DeliveryMetrics
from fencepost.store.statistics.figures import (
    NO_DURATIONS_OR_DLQ_REASONS,
    read_counters_and_histograms,
    read_metrics_by_subscription,
)

_MAX_SUBSCRIPTIONS_SHOWN: Final = 3
# Retries are counted for up to this many unhealthy subscriptions, and for the same number of the
# oldest subscriptions, whatever their health.
_MAX_SUBSCRIPTIONS_EXAMINED: Final = 50


@dataclass(frozen=True, slots=True)
class RetryRatesBySubscription:
    """The subscriptions with the most retries among those examined, and the rate of all others."""

    rows: Sequence[tuple[Row[Any], float]]
    others: float | None


def read_top_retrying_subscriptions(
    period: StatisticsPageParams, unhealthy: Sequence[UUID], period_totals: DeliveryMetrics | None
) -> RetryRatesBySubscription:
    """Find the subscriptions that retried most in a period. ``unhealthy`` is sorted worst first.

    Pass the period's figures as ``period_totals`` if they are already loaded.
    """
    query = select_subscription_ids(period.effective_tenant).add_columns(
        Subscription.name, Subscription.tenant
    )
    if period.sub is not None:
        query = query.where(Subscription.id == period.sub)
    oldest = query.order_by(Subscription.id).limit(_MAX_SUBSCRIPTIONS_EXAMINED)
    worst = query.where(equals_any_id(Subscription.id, unhealthy[:_MAX_SUBSCRIPTIONS_EXAMINED]))
    subs = {row.id: row for row in db.session.execute(oldest.union_all(worst))}
    batch = ops.statistics.QueryBatch(ctx, period.effective_tenant)
    window = period.window
    tenant = period.effective_tenant
    period_totals = (
        period_totals
        or batch.add_query(
            read_counters_and_histograms,
            window,
            period.sub,
            of=NO_DURATIONS_OR_DLQ_REASONS,
            tenant=tenant,
        )()
    )
    figures_by_id = batch.add_query(
        read_metrics_by_subscription,
        window,
        list(subs),
        of=NO_DURATIONS_OR_DLQ_REASONS,
        tenant=tenant,
    )()
    retrying = (id_ for id_ in subs if figures_by_id[id_].retries)
    top = sorted(retrying, key=lambda id_: -figures_by_id[id_].retries)[:_MAX_SUBSCRIPTIONS_SHOWN]
    top_figures = DeliveryMetrics.sum_of(figures_by_id[id_] for id_ in top)
    rest = DeliveryMetrics(
        retries=period_totals.retries - top_figures.retries,
        ended=period_totals.ended - top_figures.ended,
    )
    rows = [(subs[id_], figures_by_id[id_].retry_rate or 0) for id_ in top]
    return RetryRatesBySubscription(sorted(rows, key=lambda row: -row[1]), rest.retry_rate)
