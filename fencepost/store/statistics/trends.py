"""Reads the size and trend of the backlog, and the deliveries that have been due the longest."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, cast
from uuid import UUID

from psycopg import Connection, sql

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.stats.figures import MINUTE, Measure, Window, floor
from fencepost.stats.trends import MAX_COUNTED, TREND_WINDOW, Trend
from fencepost.store.lists import fetch_all, fetch_one, fetch_value, read_clock, where
from fencepost.store.queries import load
from fencepost.store.statistics.figures import read_as_of, read_figures, read_sources

_SQL = load("statistics/trends.sql")
_BACKLOG = load("statistics/backlog.sql")


@dataclass(frozen=True, slots=True)
class Overdue:
    """A delivery that is due and not leased."""

    id: UUID
    subscription_id: UUID
    tenant: str | None
    event_type: str
    attempt_count: int
    next_attempt_at: datetime


@dataclass(frozen=True, slots=True)
class OutboxHead:
    """The oldest event that has not been fanned out."""

    event_id: UUID
    created_at: datetime


def read_trend(
    conn: Connection[Any], sub: UUID | None = None, *, tenant: str | None = None
) -> Trend:
    """Return the backlog (waiting, sleeping and in flight) and how it is changing."""
    scope, params = _scope(sub, tenant)
    query = sql.SQL(_SQL.count_unfinished).format(scope=scope, lane=_lane(tenant))
    size = cast("int", fetch_value(conn, query, params | {"maximum": MAX_COUNTED + 1}))
    if not size:
        return Trend(0)
    now = read_clock(conn)
    window = Window(floor(now - TREND_WINDOW, MINUTE), now)
    recent = read_figures(conn, window, sub, of=(Measure.PARKED,), tenant=tenant)
    return Trend.of(min(size, MAX_COUNTED + 1), recent, read_as_of(conn) - window.since)


def list_overdue(
    conn: Connection[Any],
    sub: UUID | None = None,
    *,
    tenant: str | None = None,
    is_live: bool = False,
    limit: int,
) -> Sequence[Overdue]:
    """List due deliveries, longest overdue first, except those of paused subscriptions and tenants.

    ``is_live`` excludes the same deliveries as the alert ``queue.old``: Fencepost's own events, and
    replays. With ``tenant``, replays are included, because the per-tenant index has no lanes.
    """
    scope, params = _scope(sub, None)
    lanes = _BACKLOG.busy_lanes if tenant is None else _BACKLOG.tenant_lanes
    query = sql.SQL(_SQL.list_overdue).format(
        lanes=sql.SQL(lanes).format(scope=scope),
        due=sql.SQL(_SQL.due).format(lane=_lane(tenant)),
        wanted=sql.SQL(_SQL.live_lane if is_live and tenant is None else "true"),
    )
    subs = list(read_sources(conn, sub, tenant))
    params |= {"subs": subs, "tenant": tenant, "is_live": is_live, "limit": limit}
    return fetch_all(conn, Overdue, query, params)


def merge_overdue(parts: Sequence[Sequence[Overdue]]) -> Sequence[Overdue]:
    """Merge the nodes' ``list_overdue``. A delivery that is being moved is listed once."""
    rows = {row.id: row for part in parts for row in part}
    return sorted(rows.values(), key=lambda row: (row.next_attempt_at, row.id))


def read_outbox_head(conn: Connection[Any]) -> OutboxHead | None:
    """Return the oldest event in the outbox, ignoring our own."""
    return fetch_one(conn, OutboxHead, _SQL.read_outbox_head)


def _scope(sub: UUID | None, tenant: str | None) -> tuple[sql.Composed, dict[str, Any]]:
    return where(DeliveryFilter(sub=(sub,) if sub else (), tenant=(tenant,) if tenant else ()))


def _lane(tenant: str | None) -> sql.SQL:
    return sql.SQL("lane" if tenant is None else "tenant")
