"""Reads the size and trend of the backlog, and the deliveries that have been due the longest."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, cast
from uuid import UUID

from psycopg import Connection, sql

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.stats.figures import MINUTE, DurationKind, TimeWindow, round_down_to_period
from fencepost.stats.trends import MAX_BACKLOG_COUNTED, TREND_WINDOW, BacklogTrend
from fencepost.store.lists import filter_to_sql
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_value, read_database_time
from fencepost.store.statistics.figures import (
    read_counters_and_histograms,
    read_rolled_up_until,
    read_rollup_ids_for_scope,
)

_SQL = load_named_statements("statistics/trends.sql")


@dataclass(frozen=True, slots=True)
class OverdueDelivery:
    """A delivery that is due and not leased."""

    id: UUID
    subscription_id: UUID
    tenant: str | None
    event_type: str
    attempt_count: int
    next_attempt_at: datetime


def read_backlog_trend(
    conn: Connection[Any], sub: UUID | None = None, *, tenant: str | None = None
) -> BacklogTrend:
    """Return the number of unfinished deliveries, and how it is changing."""
    scope, params = _sub_and_tenant_filter_sql(sub, tenant)
    query = sql.SQL(_SQL.count_unfinished_deliveries).format(
        scope=scope, lane=_lane_or_tenant_column(tenant)
    )
    size = cast("int", fetch_value(conn, query, params | {"maximum": MAX_BACKLOG_COUNTED + 1}))
    if not size:
        return BacklogTrend(0)
    now = read_database_time(conn)
    window = TimeWindow(round_down_to_period(now - TREND_WINDOW, MINUTE), now)
    recent_figures = read_counters_and_histograms(
        conn, window, sub, of=(DurationKind.PARKED,), tenant=tenant
    )
    return BacklogTrend.from_recent_metrics(
        min(size, MAX_BACKLOG_COUNTED + 1),
        recent_figures,
        read_rolled_up_until(conn) - window.since,
    )


def list_overdue_deliveries(
    conn: Connection[Any],
    sub: UUID | None = None,
    *,
    tenant: str | None = None,
    is_live: bool = False,
    limit: int,
) -> Sequence[OverdueDelivery]:
    """List due deliveries, longest overdue first, except those of paused subscriptions and tenants.

    ``is_live`` excludes the same deliveries as the alert ``queue.old``: Fencepost's own events,
    replays, and those under a customer's own limit. With ``tenant``, only the first are excluded,
    because the per-tenant index has no lanes.
    """
    scope, params = _sub_and_tenant_filter_sql(sub, None)
    lanes = _SQL.non_empty_lanes_subquery if tenant is None else _SQL.tenant_lanes_subquery
    lane_condition = _SQL.is_live_lane if is_live and tenant is None else "true"
    query = sql.SQL(_SQL.list_overdue_deliveries).format(
        lanes=sql.SQL(lanes).format(scope=scope),
        lane=_lane_or_tenant_column(tenant),
        lane_condition=sql.SQL(lane_condition),
    )
    subs = list(read_rollup_ids_for_scope(conn, sub, tenant))
    params |= {"subs": subs, "tenant": tenant, "is_live": is_live, "limit": limit}
    return fetch_all(conn, OverdueDelivery, query, params)


def _sub_and_tenant_filter_sql(
    sub: UUID | None, tenant: str | None
) -> tuple[sql.Composed, dict[str, Any]]:
    subs = (sub,) if sub else ()
    tenants = (tenant,) if tenant else ()
    return filter_to_sql(DeliveryFilter(sub=subs, tenant=tenants))


def _lane_or_tenant_column(tenant: str | None) -> sql.SQL:
    return sql.SQL("lane" if tenant is None else "tenant")
