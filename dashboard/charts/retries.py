"""Which subscriptions contribute most to the retry rate."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from sqlalchemy import Row

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.models import Subscription, db, is_among
from fencepost.dashboard.ui.names import subscriptions_of
from fencepost.dashboard.ui.periods import Period
from fencepost.stats.figures import Figures
from fencepost.store.statistics.figures import COUNTERS, read_figures, read_figures_of_each

_SHOWN: Final = 3
# How many of the unhealthy subscriptions are examined, and how many of the oldest.
_EXAMINED: Final = 50


@dataclass(frozen=True, slots=True)
class Retries:
    """The subscriptions with the most retries among those examined, and the rate of all others."""

    rows: Sequence[tuple[Row[Any], float]]
    others: float | None


def read_retries(period: Period, unhealthy: Sequence[UUID], whole: Figures | None) -> Retries:
    """Find the subscriptions that retried most in a period. ``unhealthy`` is sorted worst first.

    Pass the period's figures as ``whole`` if they are already loaded.
    """
    named = subscriptions_of(period.whose).add_columns(Subscription.name, Subscription.tenant)
    if period.sub is not None:
        named = named.where(Subscription.id == period.sub)
    oldest = named.order_by(Subscription.id).limit(_EXAMINED)
    worst = named.where(is_among(Subscription.id, unhealthy[:_EXAMINED]))
    subs = {row.id: row for row in db.session.execute(oldest.union_all(worst))}
    reads = ops.statistics.Reads(ctx, period.whose)
    window = period.window
    tenant = period.whose
    whole = whole or reads.add(read_figures, window, period.sub, of=COUNTERS, tenant=tenant)()
    each = reads.add(read_figures_of_each, window, list(subs), of=COUNTERS, tenant=tenant)()
    retrying = (id_ for id_ in subs if each[id_].retries)
    top = sorted(retrying, key=lambda id_: -each[id_].retries)[:_SHOWN]
    shown = Figures.added_up(each[id_] for id_ in top)
    rest = Figures(retries=whole.retries - shown.retries, ended=whole.ended - shown.ended)
    rows = [(subs[id_], each[id_].retry_rate or 0) for id_ in top]
    return Retries(sorted(rows, key=lambda row: -row[1]), rest.retry_rate)
