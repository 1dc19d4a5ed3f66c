"""Backlog counts, failing subscriptions and dead letter groups.

Counts are capped or cached, so their cost does not grow with the number of deliveries. Where
``sub`` is optional, None means all subscriptions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from datetime import datetime, timedelta
from operator import itemgetter
from typing import Any, Final, NamedTuple, cast
from urllib.parse import urlsplit
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import dict_row

from fencepost.deliveries.dead_letters import DeadGroup, DeadGroups, DeadLetterTally
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.health.causes import MostWidespreadCauses, causes_from_tallies
from fencepost.health.routes import Route
from fencepost.models import MAX_ROWS_COUNTED, WORKER_HEARTBEAT_TIMEOUT
from fencepost.stats.figures import TimeWindow
from fencepost.store import lists
from fencepost.store.each_node import (
    earliest_time,
    latest_time,
    merge_node_mappings,
    sum_capped_counts,
)
from fencepost.store.health.routes import list_routes
from fencepost.store.history.deliveries import (
    count_deliveries_up_to_cap,
    find_last_row_to_scan,
    max_rows_to_scan,
)
from fencepost.store.lists import (
    fetch_all,
    fetch_column,
    fetch_one,
    fetch_value,
    read_database_time,
)
from fencepost.store.queries import encode_uuid_array, load_named_statements
from fencepost.store.sending.deferrals import IS_DEFERRED_SQL
from fencepost.store.statistics.figures import (
    NO_DURATIONS_OR_DLQ_REASONS,
    read_counters_and_histograms,
    read_rollup_ids_for_scope,
)

_SQL = load_named_statements("statistics/backlog.sql")

COUNT_CAP_PER_SUBSCRIPTION: Final = 1_000
"""Where counting stops for each subscription, when many subscriptions are counted separately."""

BACKLOG_COUNT_FIELDS: Final = ("waiting", "held", "sleeping", "down", "on_hold", "in_flight")
MAX_EXACT_BACKLOG_SIZE: Final = 100_000
BACKLOG_SAMPLE_TABLE_PAGES: Final = 4_000
"""A backlog that is too large to count is estimated from this many table pages (32 MB)."""

RECENT_FAILURE_WINDOW: Final = timedelta(hours=1)

LAST_RESULT_SCAN_LIMIT: Final = 50
"""How many of a subscription's deliveries are searched for its last failure or response."""

HTTP_STATUS_SAMPLE_SIZE: Final = 2_000
"""The sample size of ``count_by_http_status``. Each row may cost a disk read."""

_OLDEST_DLQ_SCAN_LIMIT: Final = 100

DEAD_LETTERS_PER_RECOUNT: Final = 500_000
"""A batch may be larger, because it never splits those of a group that died at the same time."""

DLQ_SIZE_CACHE_THRESHOLD: Final = 10_000
"""Up to this many dead letters are counted on request (10 ms). Workers cache larger counts."""

MAX_DLQ_GROUPS: Final = 50

FAILURE_CAUSE_SCAN_GROUPS: Final = 1_000
"""How many groups of dead letters are read to work out the causes of failures."""

RETRYING_DELIVERY_SCAN_LIMIT: Final = 3_000
"""How many of the newest failed deliveries are searched for those that are being retried."""

_LAST_SUCCESS_SCAN_LIMIT: Final = 1_000
"""How many rollups are searched for a subscription's last success. 1,000 hours are 41 days."""


@dataclass(frozen=True, slots=True)
class BacklogCounts:
    """Counts of undelivered deliveries.

    Attributes:
        waiting: due and not leased.
        held: waiting on a paused subscription or tenant.
        sleeping: not due yet, and not deferred.
        down: deferred until their endpoint is back.
        on_hold: deferred until a hold is released.
        in_outbox: events that await fan-out, and so have no deliveries yet.
        dead: in the DLQ and not discarded.
        dead_lately: the part of ``dead`` that entered within ``RECENT_FAILURE_WINDOW``.
        oldest_due_at: ignores held deliveries.
        oldest_dead_at: also None if too many discarded deliveries precede it.
    """

    waiting: int
    held: int
    sleeping: int
    down: int
    on_hold: int
    in_outbox: int
    in_flight: int
    dead: int
    dead_lately: int
    oldest_due_at: datetime | None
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

    @classmethod
    def merge_from_nodes(cls, parts: Sequence[BacklogCounts]) -> BacklogCounts:
        """Add up the backlogs of several nodes."""
        counts = (*BACKLOG_COUNT_FIELDS, "in_outbox", "dead", "dead_lately")
        return cls(
            **_sum_capped_fields(parts, counts, MAX_ROWS_COUNTED),
            oldest_due_at=earliest_time(part.oldest_due_at for part in parts),
            next_due_at=earliest_time(part.next_due_at for part in parts),
            oldest_dead_at=earliest_time(part.oldest_dead_at for part in parts),
        )


@dataclass(frozen=True, slots=True)
class SubscriptionBacklog:
    """The backlog of one subscription, with counts capped at ``COUNT_CAP_PER_SUBSCRIPTION``."""

    id: UUID
    waiting: int
    sleeping: int
    down: int
    on_hold: int
    dead: int

    @classmethod
    def merge_from_nodes(cls, parts: Sequence[SubscriptionBacklog]) -> SubscriptionBacklog:
        """Merge one subscription's backlogs from several nodes."""
        return cls(
            parts[0].id,
            **_sum_capped_fields(
                parts,
                ("waiting", "sleeping", "down", "on_hold", "dead"),
                COUNT_CAP_PER_SUBSCRIPTION,
            ),
        )


@dataclass(frozen=True, slots=True)
class DueDeliveryCount:
    """A subscription's capped number of due deliveries, and the oldest due time."""

    id: UUID
    count: int
    since: datetime

    @classmethod
    def merge_from_nodes(
        cls, parts: Sequence[Sequence[DueDeliveryCount]]
    ) -> Sequence[DueDeliveryCount]:
        """Add up several nodes' counts by subscription, largest first."""

        def sum_node_counts(node_counts: Sequence[DueDeliveryCount]) -> DueDeliveryCount:
            since = min(each.since for each in node_counts)
            return replace(
                node_counts[0],
                since=since,
                **_sum_capped_fields(node_counts, ("count",), COUNT_CAP_PER_SUBSCRIPTION),
            )

        rows = merge_node_mappings(
            sum_node_counts, ({row.id: row for row in part} for part in parts)
        )
        return sorted(rows.values(), key=lambda row: (-row.count, row.since, row.id))


@dataclass(frozen=True, slots=True)
class SubscriptionLastFailure:
    """A subscription's last known failure. ``attempt`` is 0 if no request was sent."""

    id: UUID
    delivery_id: UUID
    attempt: int
    status: int | None
    error: str
    at: datetime


@dataclass(frozen=True, slots=True)
class SubscriptionHealth:
    """A subscription's last known response, and since when it has been paused or failing."""

    id: UUID
    paused_at: datetime | None
    tenant_paused_at: datetime | None
    failing_since: datetime | None
    delivery_id: UUID | None
    status: int | None
    error: str | None
    at: datetime | None
    changed_at: datetime | None = None  # when the subscription was last edited

    @classmethod
    def merge_from_nodes(cls, parts: Sequence[SubscriptionHealth]) -> SubscriptionHealth:
        """Merge one subscription's health from several nodes. A pause on any node counts."""
        response_times = [(part.at, place) for place, part in enumerate(parts) if part.at]
        streaks = []
        for part in parts:
            last_success_at = None if part.failing_since else part.at
            streaks.append(FailureStreak(part.id, part.failing_since, last_success_at, part.at))
        latest_index = max(response_times)[1] if response_times else 0
        return replace(
            parts[latest_index],
            paused_at=earliest_time(part.paused_at for part in parts),
            tenant_paused_at=parts[0].tenant_paused_at,
            failing_since=FailureStreak.merge_from_nodes(streaks).failing_since,
        )


@dataclass(frozen=True, slots=True)
class FailureStreak:
    """Since when a subscription has only failed, and its last known success."""

    id: UUID
    failing_since: datetime | None
    last_success_at: datetime | None
    last_failure_at: datetime | None  # None unless the subscription is failing

    @classmethod
    def merge_from_nodes(cls, parts: Sequence[FailureStreak]) -> FailureStreak:
        """Merge the streaks from several nodes. A success on any node ends earlier failures."""

        def failing_since_on_node(part: FailureStreak) -> datetime | None:
            success = latest_time(other.last_success_at for other in parts if other is not part)
            is_over = success and part.last_failure_at and part.last_failure_at < success
            return None if is_over else latest_time((part.failing_since, success))

        return cls(
            parts[0].id,
            earliest_time(failing_since_on_node(part) for part in parts if part.failing_since),
            latest_time(part.last_success_at for part in parts),
            latest_time(part.last_failure_at for part in parts),
        )


@dataclass(frozen=True, slots=True)
class FencedWriteCount:
    """Recent stale writes that fencing refused, counted up to ``COUNT_CAP_PER_SUBSCRIPTION``."""

    count: int
    last_at: datetime | None
    last_id: UUID | None = None  # the delivery of the latest fenced write

    @classmethod
    def merge_from_nodes(cls, parts: Sequence[FencedWriteCount]) -> FencedWriteCount:
        """Add up the fenced writes of several nodes."""
        last_at = latest_time(part.last_at for part in parts)
        last_id = next((part.last_id for part in parts if part.last_at == last_at), None)
        return cls(
            last_at=last_at,
            last_id=last_id,
            **_sum_capped_fields(parts, ("count",), COUNT_CAP_PER_SUBSCRIPTION),
        )


@dataclass(frozen=True, slots=True)
class HttpStatusCount:
    """The number of deliveries with this last HTTP status or, if they have none, this error."""

    status: int | None
    count: int
    error: str | None = None

    @classmethod
    def merge_from_nodes(
        cls, parts: Sequence[Sequence[HttpStatusCount]]
    ) -> Sequence[HttpStatusCount]:
        """Add up several nodes' counts by status and error, most frequent first."""
        counts = Counter[tuple[int | None, str | None]]()
        for part in parts:
            counts.update({(row.status, row.error): row.count for row in part})
        rows = [cls(status, count, error) for (status, error), count in counts.items()]
        return sorted(
            rows, key=lambda row: (-row.count, row.status or 1000, not row.error, row.error)
        )


class OutageCounts(NamedTuple):
    """How many endpoints are down, how many holds stand, and when the oldest of those began."""

    down_endpoints: int
    holds: int
    held_since: datetime | None


def _sum_capped_fields(parts: Sequence[object], names: Iterable[str], cap: int) -> dict[str, Any]:
    return {name: sum_capped_counts((getattr(part, name) for part in parts), cap) for name in names}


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
        **_lane_fragments(lane, scope),
    )
    params = {
        "sub": sub,
        "tenant": tenant,
        "subs": list(read_rollup_ids_for_scope(conn, sub, tenant)),
        "maximum": maximum,
        "max_dead": maximum if counts_dead else 0,
        "lately": RECENT_FAILURE_WINDOW,
        "few": _OLDEST_DLQ_SCAN_LIMIT,
    }
    return cast("BacklogCounts", fetch_one(conn, BacklogCounts, query, params))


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
        query = _SQL.sample_backlog.format(is_deferred=IS_DEFERRED_SQL)
        (sample,) = cur.execute(query, {"percent": percent})
    estimates: dict[str, Any] = {
        name: max(MAX_EXACT_BACKLOG_SIZE + 1, round(int(sample[name]) * 100 / percent))
        for name in capped_fields
    }
    return replace(backlog, **estimates)


def read_subscription_backlogs(
    conn: Connection[Any], subs: Collection[UUID], *, tenant: str | None = None
) -> Mapping[UUID, SubscriptionBacklog]:
    """Return the backlog of each subscription. Pass ``tenant`` if the request is bound to one."""
    query = _fill_lanes_into_sql(_SQL.read_subscription_backlogs, tenant)
    params = {
        "subs": encode_uuid_array(subs),
        "tenant": tenant,
        "maximum": COUNT_CAP_PER_SUBSCRIPTION + 1,
    }
    rows = fetch_all(conn, SubscriptionBacklog, query, params)
    return {row.id: row for row in rows}


def _fill_lanes_into_sql(statement: str, tenant: str | None) -> sql.Composed:
    """Fill in the lanes to scan. The per-tenant index has the tenant in place of the lane."""
    lane = sql.SQL("lane" if tenant is None else "tenant")
    lanes = sql.SQL("0, 1, 2" if tenant is None else "%(tenant)s::text")
    return sql.SQL(statement).format(
        lanes=lanes, **_lane_fragments(lane, sql.SQL(_SQL.outer_subscription_condition))
    )


def _lane_fragments(lane: sql.SQL, scope: sql.Composable) -> dict[str, sql.Composable]:
    """Return the fragments that tell retries from deferred deliveries."""
    is_deferred = sql.SQL(IS_DEFERRED_SQL)
    is_later = sql.SQL(_SQL.is_due_later).format(lane=lane)
    count = sql.SQL(_SQL.count_deferred)
    return {
        "lane": lane,
        "is_due_later": is_later,
        "is_endpoint_down": sql.SQL(_SQL.is_endpoint_down).format(is_deferred=is_deferred),
        "due_later_subquery": sql.SQL(_SQL.due_later_subquery).format(
            is_deferred=is_deferred, is_due_later=is_later
        ),
        "count_down": count.format(is_deferred=is_deferred, scope=scope, reason="endpoint"),
        "count_on_hold": count.format(is_deferred=is_deferred, scope=scope, reason="hold"),
    }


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
    params = {"subs": subs, "tenant": tenant, "maximum": COUNT_CAP_PER_SUBSCRIPTION + 1}
    return fetch_all(conn, DueDeliveryCount, query, params)


def read_failure_streaks(
    conn: Connection[Any], subs: Collection[UUID]
) -> Mapping[UUID, FailureStreak]:
    """Return each subscription's failure streak. ``last_success_at`` may be rounded down."""
    params = {
        "subs": encode_uuid_array(subs),
        "newest": LAST_RESULT_SCAN_LIMIT,
        "rollups": _LAST_SUCCESS_SCAN_LIMIT,
    }
    return {
        row.id: row for row in fetch_all(conn, FailureStreak, _SQL.read_failure_streaks, params)
    }


def read_last_failures(
    conn: Connection[Any], subs: Collection[UUID]
) -> Mapping[UUID, SubscriptionLastFailure]:
    """Return each subscription's last failure among its recent failures and dead letters."""
    rows = fetch_all(
        conn,
        SubscriptionLastFailure,
        _SQL.read_last_failures,
        {"subs": encode_uuid_array(subs), "newest": LAST_RESULT_SCAN_LIMIT},
    )
    return {row.id: row for row in rows}


def read_subscription_health(
    conn: Connection[Any], subs: Collection[UUID]
) -> Mapping[UUID, SubscriptionHealth]:
    """Return each subscription's pauses and last response. See also ``diagnose_subscriptions``."""
    rows = fetch_all(
        conn,
        SubscriptionHealth,
        _SQL.read_subscription_health,
        {"subs": encode_uuid_array(subs), "newest": LAST_RESULT_SCAN_LIMIT},
    )
    return {row.id: row for row in rows}


def has_running_workers(conn: Connection[Any]) -> bool:
    """Return whether any worker is running. This also works for a request bound to a tenant."""
    return bool(
        fetch_value(conn, _SQL.has_running_workers, {"silent_after": WORKER_HEARTBEAT_TIMEOUT})
    )


def count_fenced_writes(
    conn: Connection[Any], sub: UUID | None = None, *, tenant: str | None = None
) -> FencedWriteCount:
    """Count the stale writes that fencing refused within ``RECENT_FAILURE_WINDOW``."""
    params = {
        "sub": sub,
        "tenant": tenant,
        "maximum": COUNT_CAP_PER_SUBSCRIPTION + 1,
        "lately": RECENT_FAILURE_WINDOW,
    }
    fenced_writes = cast(
        "FencedWriteCount", fetch_one(conn, FencedWriteCount, _SQL.count_fenced_writes, params)
    )
    # The query reads a limited number of fenced writes, and only then filters them by subscription
    # or tenant. If it reached the limit, the count may be too low, so consult the rollups too.
    if (sub or tenant) and count_fenced_writes(conn).count > COUNT_CAP_PER_SUBSCRIPTION:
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
            count=min(max(fenced_writes.count, rollup_count), COUNT_CAP_PER_SUBSCRIPTION + 1),
        )
    return fenced_writes


def count_by_http_status(
    conn: Connection[Any], sub: UUID, window: TimeWindow
) -> Sequence[HttpStatusCount]:
    """Count a sample of a window's newest deliveries by last status, most frequent first."""
    params = {
        "sub": sub,
        "since": window.since,
        "until": window.until,
        "maximum": HTTP_STATUS_SAMPLE_SIZE,
    }
    return fetch_all(conn, HttpStatusCount, _SQL.count_by_http_status, params)


def tenants_of_subscriptions(conn: Connection[Any], subs: Sequence[UUID]) -> Sequence[str]:
    """Return the tenants of these subscriptions, once each and in the same order."""
    if not subs:
        return []
    return fetch_column(conn, _SQL.list_tenants_of_subscriptions, {"subs": encode_uuid_array(subs)})


def read_hosts(conn: Connection[Any], subs: Collection[UUID]) -> Mapping[UUID, str]:
    """Return the host of each subscription's URL."""
    if not subs:
        return {}
    rows = conn.execute(_SQL.list_endpoint_origins, {"subs": encode_uuid_array(subs)})
    return {id_: urlsplit(origin).hostname or origin for id_, origin, _ in rows}


def read_routes(conn: Connection[Any]) -> Sequence[Route]:
    """Return what this node knows of its routes. A request bound to a tenant gets nothing."""
    if lists.is_bound_to_tenant(conn):
        return []
    return list_routes(conn)


def count_outages(conn: Connection[Any]) -> OutageCounts:
    """Count this node's down endpoints and standing holds."""
    return cast("OutageCounts", fetch_one(conn, OutageCounts, _SQL.count_outages))


# Dead letter groups


def is_dlq_recount_due(conn: Connection[Any]) -> bool:
    """Return whether the dead letters are due for a recount."""
    return bool(fetch_value(conn, _SQL.is_dlq_recount_due))


class RecountPosition(NamedTuple):
    """When a recount began, the group that it has counted in part, and its time so far."""

    as_of: datetime
    group: DeadLetterTally
    spent: timedelta = timedelta()


def recount_dead_letters(
    conn: Connection[Any],
    position: RecountPosition | None = None,
    *,
    rows: int = DEAD_LETTERS_PER_RECOUNT,
) -> RecountPosition | None:
    """Recount a batch of dead letter groups unless another worker is. Needs its own transaction.

    Return where to go on, or None at the end. Unlike a running total, a full count cannot drift,
    and it only reads the dead letter index.
    """
    if not (
        fetch_value(conn, _SQL.try_lock_dlq_recount) and (position or is_dlq_recount_due(conn))
    ):
        return None
    if position is None:
        now = read_database_time(conn)
        before_all = DeadLetterTally(UUID(int=0), "", -1, 0, now, now)
        position = RecountPosition(now, before_all)
    params = {**position._asdict(), **asdict(position.group), "rows": rows}
    conn.execute(_SQL.force_index_only_scan)
    unfinished = conn.execute(_SQL.recount_dead_letters, params, prepare=False).fetchone()
    if unfinished is None:
        conn.execute(_SQL.finish_dlq_recount, params)
        return None
    ((spent,),) = conn.execute(_SQL.extend_dlq_recount, params)
    return RecountPosition(position.as_of, DeadLetterTally(*unfinished), spent)


def read_dead_letter_groups(
    conn: Connection[Any], scope: DeliveryFilter, *, maximum: int = MAX_DLQ_GROUPS, tallies: int = 0
) -> DeadGroups:
    """Return up to ``maximum`` groups of the matching dead letters, excluding discarded ones.

    A large set is read from a worker's cached counts if the filter uses only subscription, error
    and status. Otherwise the newest dead letters are counted live, within the scan limit of a
    list's first page. Up to ``tallies`` groups are also returned without a sample, for
    ``read_ranked_failure_causes``.
    """
    scope = replace(lists.resolve_relative_times(conn, scope), state=(State.DLQ,), discarded=False)
    as_of = None
    is_complete_count = True
    conditions, params = _dlq_cache_filter_to_sql(scope)
    if _can_use_cached_counts(scope):
        as_of = _read_dlq_counts_cached_at(conn, conditions, params)
    truncated_at = None
    if as_of is None:
        conditions, params = lists.filter_to_sql(scope)
        keyset, order = lists.first_page_keyset_and_order(is_by_entry=True)
        scan_end = find_last_row_to_scan(conn, scope, keyset=keyset, order=order, place={})
        if scan_end is not None:
            truncated_at = max_rows_to_scan(scope)
            params |= {"reach_id": scan_end.id, "reach_at": scan_end.at}
            bound = lists.last_row_to_scan_condition(is_by_entry=True, ascending=False)
            conditions = sql.SQL("{} AND {}").format(conditions, bound)
    statement = _SQL.group_newest_dead_letters if as_of is None else _SQL.read_cached_dlq_groups
    query = sql.SQL(statement).format(conditions=conditions)
    with conn.cursor(row_factory=dict_row) as cur:
        params |= {
            "maximum": max(maximum + 1, tallies),
            "shown": maximum + 1,
            "newest": DLQ_SIZE_CACHE_THRESHOLD,
        }
        rows = cur.execute(query, params, binary=True).fetchall()
        for row in rows:
            is_complete_count = row.pop("is_all")
        ids = [row["sample_id"] for row in rows[:maximum]]
        samples = {
            row.pop("id"): row
            for row in cur.execute(_SQL.read_dlq_group_samples, {"ids": ids}).fetchall()
        }
    groups = [
        DeadGroup(**row, **samples[row["sample_id"]])
        for row in rows[:maximum]
        if row["sample_id"] in samples  # drop a group whose example delivery was just deleted
    ]
    truncated_at = truncated_at if is_complete_count else DLQ_SIZE_CACHE_THRESHOLD
    columns = itemgetter(*(field.name for field in fields(DeadLetterTally)))
    failure_tallies = [DeadLetterTally(*columns(row)) for row in rows[:tallies]]
    return DeadGroups(
        groups,
        as_of=as_of,
        newest=truncated_at,
        is_cut=len(rows) > maximum,
        tallies=failure_tallies,
    )


def read_ranked_failure_causes(
    conn: Connection[Any], scope: DeliveryFilter, dead: DeadGroups
) -> MostWidespreadCauses:
    """Group the dead letters in ``dead`` and the deliveries being retried by cause of failure."""
    scope = replace(
        lists.resolve_relative_times(conn, scope), state=(State.RETRIED,), discarded=None
    )
    conditions, params = lists.filter_to_sql(scope)
    indexed_filter = DeliveryFilter(
        sub=scope.sub if len(scope.sub) == 1 else (),
        tenant=scope.tenant if len(scope.tenant) == 1 else (),
    )
    query = sql.SQL(_SQL.count_retrying_by_error).format(
        indexed=lists.filter_to_sql(indexed_filter)[0], conditions=conditions
    )
    rows = conn.execute(query, params | {"newest": RETRYING_DELIVERY_SCAN_LIMIT}).fetchall()
    oldest_ids = encode_uuid_array(id_ for *_, id_, _ in rows if id_)
    first_attempt_times = dict(
        conn.execute(_SQL.read_first_attempt_times, {"ids": oldest_ids}).fetchall()
    )
    retrying = [
        DeadLetterTally(
            sub,
            error,
            status,
            count,
            min(first_at, first_attempt_times.get(id_, first_at)),
            last_at,
        )
        for sub, error, status, count, first_at, last_at, id_, _ in rows
    ]
    subs = {tally.subscription_id for tally in (*dead.tallies, *retrying)}
    origin_rows = conn.execute(
        _SQL.list_endpoint_origins, {"subs": encode_uuid_array(subs)}, binary=True
    ).fetchall()
    origins = {id_: origin for id_, origin, _ in origin_rows}
    removed = {id_ for id_, _, is_removed in origin_rows if is_removed}
    is_dlq_count_exact = (
        not (dead.as_of or dead.newest) and len(dead.tallies) < FAILURE_CAUSE_SCAN_GROUPS
    )
    is_exact = is_dlq_count_exact and all(row[-1] for row in rows)
    causes = causes_from_tallies(dead.tallies, retrying, origins, removed, read_routes(conn))
    return MostWidespreadCauses(causes[:MAX_DLQ_GROUPS], is_exact)


def count_dead_letters(conn: Connection[Any]) -> tuple[int, datetime | None]:
    """Return the number of undiscarded dead letters, and when a worker counted them.

    The time is None for a live count, which stops at ``DLQ_SIZE_CACHE_THRESHOLD + 1``.
    """
    conditions, params = _dlq_cache_filter_to_sql(DeliveryFilter())
    as_of = _read_dlq_counts_cached_at(conn, conditions, params)
    if as_of is None:
        dead_letters = DeliveryFilter(state=(State.DLQ,), discarded=False)
        return count_deliveries_up_to_cap(conn, dead_letters, DLQ_SIZE_CACHE_THRESHOLD), None
    return int(fetch_value(conn, _SQL.sum_cached_dlq_counts) or 0), as_of


def read_last_dlq_entry_time(
    conn: Connection[Any], *, tenant: str | None = None
) -> datetime | None:
    """Return the minute (the hour, for old data) of the latest entry into the DLQ."""
    return fetch_value(
        conn,
        _SQL.read_last_dlq_entry_time,
        {"subs": list(read_rollup_ids_for_scope(conn, None, tenant))},
    )


def _can_use_cached_counts(scope: DeliveryFilter) -> bool:
    """Return whether the cached group counts are enough to evaluate this filter."""
    plain = DeliveryFilter(state=(State.DLQ,), discarded=False)
    return replace(scope, sub=(), err=(), code=()) == plain


def _dlq_cache_filter_to_sql(scope: DeliveryFilter) -> tuple[sql.Composed, dict[str, Any]]:
    """Translate a delivery filter to SQL conditions on the cached counts of dead letter groups."""
    values_by_condition = {
        _SQL.dlq_group_subscription_condition: scope.sub,
        _SQL.dlq_group_error_condition: scope.err,
        _SQL.dlq_group_status_condition: scope.code,
    }
    conditions = [
        _SQL.no_condition,
        *(condition for condition, values in values_by_condition.items() if values),
    ]
    params = {
        "f_sub": list(scope.sub),
        "f_err": [str(error) for error in scope.stored_error_classes],
        "f_answered": scope.must_5xx_have_status,
        "f_code_low": [codes.low for codes in scope.code],
        "f_code_high": [codes.high for codes in scope.code],
    }
    return sql.SQL("\n AND ").join(map(sql.SQL, conditions)), params


def _read_dlq_counts_cached_at(
    conn: Connection[Any], conditions: sql.Composed, params: Mapping[str, Any]
) -> datetime | None:
    """Return the time of the cached count, if that exceeds ``DLQ_SIZE_CACHE_THRESHOLD``."""
    query = sql.SQL(_SQL.read_dlq_counts_cached_at).format(conditions=conditions)
    return fetch_value(conn, query, {**params, "few": DLQ_SIZE_CACHE_THRESHOLD})
