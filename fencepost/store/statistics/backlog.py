"""Counts of the backlog, and of the writes that fencing refused.

Counts are capped or sampled, so their cost does not grow with the number of deliveries. Where
``sub`` is optional, None means all subscriptions.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import dict_row

from fencepost.models import MAX_ROWS_COUNTED
from fencepost.stats.figures import TimeWindow
from fencepost.store.history.deliveries import count_many_in_time
from fencepost.store.queries import encode_uuid_array, load_named_statements
from fencepost.store.rows import fetch_all, fetch_column, fetch_one, fetch_value, read_database_time
from fencepost.store.statistics.figures import (
    NO_DURATIONS_OR_DLQ_REASONS,
    read_counters_and_histograms,
    read_rollup_ids_for_scope,
)

_SQL = load_named_statements("statistics/backlog.sql")

BACKLOG_COUNT_FIELDS: Final = ("waiting", "paused", "sleeping", "down", "on_hold", "in_flight")
MAX_EXACT_BACKLOG_SIZE: Final = 100_000
BACKLOG_SAMPLE_TABLE_PAGES: Final = 4_000
"""A backlog that is too large to count is estimated from this many table pages (32 MB)."""

RECENT_FAILURE_WINDOW: Final = timedelta(hours=1)

_OLDEST_DLQ_SCAN_LIMIT: Final = 100


@dataclass(frozen=True, slots=True)
class BacklogCounts:
    """Counts of undelivered deliveries.

    Attributes:
        waiting: due and not leased. Each is either queued or paused.
        paused: waiting on a paused subscription or tenant.
        sleeping: not due yet, and not deferred.
        down: deferred until their endpoint is back.
        on_hold: deferred until a hold is released.
        in_outbox: events that await fan-out, and so have no deliveries yet.
        dead: in the DLQ and not discarded.
        oldest_due_at: ignores paused deliveries.
        oldest_late_at: also ignores those that wait for a customer's own limit.
        oldest_dead_at: also None if too many discarded deliveries precede it.
    """

    waiting: int
    queued: int
    paused: int
    sleeping: int
    down: int
    on_hold: int
    in_outbox: int
    in_flight: int
    dead: int
    oldest_due_at: datetime | None
    oldest_late_at: datetime | None
    next_due_at: datetime | None
    oldest_dead_at: datetime | None

    @property
    def unfinished(self) -> int:
        """The number of deliveries that wait for any reason or are in flight."""
        return self.waiting + self.sleeping + self.down + self.on_hold + self.in_flight

    @property
    def total(self) -> int:
        """The unfinished deliveries and the events that await fan-out."""
        return self.unfinished + self.in_outbox


@dataclass(frozen=True, slots=True)
class SubscriptionBacklog:
    """The backlog of one subscription, with counts that stop one above ``cap``."""

    id: UUID
    waiting: int
    sleeping: int
    down: int
    on_hold: int
    dead: int
    paused: int = 0
    cap: int = MAX_ROWS_COUNTED

    @property
    def queued(self) -> int:
        """The waiting deliveries, unless they are paused."""
        return self.waiting - self.paused

    @property
    def largest(self) -> int:
        """The largest of the counts."""
        return max(self.waiting, self.sleeping, self.down, self.on_hold, self.dead)


@dataclass(frozen=True, slots=True)
class DueDeliveryCount:
    """A subscription's due deliveries, counted to one above ``cap``, and the oldest due time."""

    id: UUID
    count: int
    since: datetime
    cap: int = MAX_ROWS_COUNTED


@dataclass(frozen=True, slots=True)
class FencedWriteCount:
    """Recent stale writes that fencing refused, counted up to ``MAX_ROWS_COUNTED``."""

    count: int
    last_at: datetime | None
    last_id: UUID | None = None  # the delivery of the latest fenced write


def read_backlog(
    conn: Connection[Any],
    sub: UUID | None = None,
    *,
    tenant: str | None = None,
    counts_dead: bool = True,
    cap: int | None = None,
) -> BacklogCounts:
    """Return the backlog. Counts stop one above ``cap``, by default ``MAX_ROWS_COUNTED``."""
    maximum = (cap or MAX_ROWS_COUNTED) + 1
    condition = _SQL.no_condition if sub is None else _SQL.subscription_condition
    scope = time_index_scope = sql.SQL(condition).format()
    lanes = sql.SQL(_SQL.non_empty_lanes_subquery)
    lane = sql.SQL("lane")
    events = _SQL.outbox_subquery
    if tenant is not None:
        lanes = sql.SQL(_SQL.tenant_lanes_subquery)
        lane = sql.SQL("tenant")
        events = _SQL.tenant_outbox_subquery
        time_index_scope = sql.SQL(_SQL.tenant_condition).format(scope=scope)
        scope = sql.SQL(_SQL.tenant_subscriptions_condition).format()
    query = sql.SQL(_SQL.read_backlog).format(
        lanes=lanes.format(scope=scope),
        scope=scope,
        time_index_scope=time_index_scope,
        events=sql.SQL(_SQL.subscription_outbox_subquery if sub else events),
        lane=lane,
    )
    params = {
        "sub": sub,
        "tenant": tenant,
        "subs": list(read_rollup_ids_for_scope(conn, sub, tenant)),
        "maximum": maximum,
        "max_dead": maximum if counts_dead else 0,
        "few": _OLDEST_DLQ_SCAN_LIMIT,
    }
    return cast("BacklogCounts", fetch_one(conn, BacklogCounts, query, params))


def count_replayable_dead_letters(conn: Connection[Any], tenant: str) -> int:
    """Count a tenant's dead letters, without those of removed subscriptions or erased payloads."""
    params = {"tenant": tenant, "maximum": MAX_ROWS_COUNTED + 1}
    return cast("int", fetch_value(conn, _SQL.count_replayable_dead_letters, params))


def count_or_estimate_backlog(conn: Connection[Any]) -> BacklogCounts:
    """Return the whole backlog, without dead letters. A large one is estimated."""
    backlog = read_backlog(conn, counts_dead=False, cap=MAX_EXACT_BACKLOG_SIZE)
    capped_fields = [
        name for name in BACKLOG_COUNT_FIELDS if getattr(backlog, name) > MAX_EXACT_BACKLOG_SIZE
    ]
    if not capped_fields:
        return backlog
    percent = cast(
        "float",
        fetch_value(conn, _SQL.read_percent_to_sample, {"pages": BACKLOG_SAMPLE_TABLE_PAGES}),
    )
    with conn.cursor(row_factory=dict_row) as cur:
        (sample,) = cur.execute(_SQL.sample_backlog, {"percent": percent})
    estimates: dict[str, Any] = {
        name: max(MAX_EXACT_BACKLOG_SIZE + 1, round(int(sample[name]) * 100 / percent))
        for name in capped_fields
    }
    return replace(backlog, **estimates)


def list_paused_subscriptions(conn: Connection[Any], subs: Collection[UUID]) -> list[UUID]:
    """Return those of the subscriptions that are paused, or whose tenant is."""
    return fetch_column(conn, _SQL.list_paused_subscriptions, {"subs": encode_uuid_array(subs)})


def read_subscription_backlogs(
    conn: Connection[Any], subs: Collection[UUID], *, tenant: str | None = None
) -> Mapping[UUID, SubscriptionBacklog]:
    """Return the backlog of each subscription. Pass ``tenant`` if the request is bound to one."""
    query = _fill_lanes_into_sql(_SQL.read_subscription_backlogs, tenant)
    params = {"subs": encode_uuid_array(subs), "tenant": tenant}
    rows, cap = count_many_in_time(
        conn,
        lambda cap: fetch_all(conn, SubscriptionBacklog, query, params | {"maximum": cap + 1}),
        lambda rows: max((row.largest for row in rows), default=0),
    )
    return {row.id: replace(row, cap=cap) for row in rows}


def _fill_lanes_into_sql(statement: str, tenant: str | None) -> sql.Composed:
    """Fill in the lanes to scan. The per-tenant index has the tenant in place of the lane."""
    lane = sql.SQL("lane" if tenant is None else "tenant")
    lanes = sql.SQL("0, 1, 2" if tenant is None else "%(tenant)s::text")
    return sql.SQL(statement).format(
        lanes=lanes, lane=lane, scope=sql.SQL(_SQL.outer_subscription_condition)
    )


def count_due_by_subscription(
    conn: Connection[Any], *, tenant: str | None = None
) -> Sequence[DueDeliveryCount]:
    """List the subscriptions with due deliveries, largest capped count first."""
    lanes = _SQL.non_empty_lanes_subquery if tenant is None else _SQL.tenant_lanes_subquery
    lane_column = sql.SQL("lane") if tenant is None else sql.SQL("tenant")
    query = sql.SQL(_SQL.count_due_by_subscription).format(
        lanes=sql.SQL(lanes).format(scope=sql.SQL(_SQL.no_condition)), lane=lane_column
    )
    subs = list(read_rollup_ids_for_scope(conn, None, tenant))
    params = {"subs": subs, "tenant": tenant}
    rows, cap = count_many_in_time(
        conn,
        lambda cap: fetch_all(conn, DueDeliveryCount, query, params | {"maximum": cap + 1}),
        lambda rows: rows[0].count if rows else 0,
    )
    return [replace(row, cap=cap) for row in rows]


def count_fenced_writes(
    conn: Connection[Any], sub: UUID | None = None, *, tenant: str | None = None
) -> FencedWriteCount:
    """Count the stale writes that fencing refused within ``RECENT_FAILURE_WINDOW``."""
    params = {
        "sub": sub,
        "tenant": tenant,
        "maximum": MAX_ROWS_COUNTED + 1,
        "lately": RECENT_FAILURE_WINDOW,
    }
    fenced_writes = cast(
        "FencedWriteCount", fetch_one(conn, FencedWriteCount, _SQL.count_fenced_writes, params)
    )
    # The query reads a limited number of fenced writes, and only then filters them by subscription
    # or tenant. If it reached the limit, the count may be too low, so consult the rollups too.
    if (sub or tenant) and count_fenced_writes(conn).count > MAX_ROWS_COUNTED:
        now = read_database_time(conn)
        rollup_count = read_counters_and_histograms(
            conn,
            TimeWindow(now - RECENT_FAILURE_WINDOW, now),
            sub,
            of=NO_DURATIONS_OR_DLQ_REASONS,
            tenant=tenant,
        ).fenced
        return replace(
            fenced_writes,
            count=min(max(fenced_writes.count, rollup_count), MAX_ROWS_COUNTED + 1),
        )
    return fenced_writes
