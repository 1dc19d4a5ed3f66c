"""Dead letters by subscription, error class and status. Workers cache large counts."""

from collections.abc import Mapping
from dataclasses import asdict, fields, replace
from datetime import datetime, timedelta
from operator import itemgetter
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection, sql

from fencepost.deliveries.dead_letters import DeadGroup, DeadGroups, DeadLetterTally
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.store import lists
from fencepost.store.history.deliveries import count_deliveries_up_to_cap, group_in_time
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import as_dict, fetch_all, fetch_value, read_database_time
from fencepost.store.statistics.figures import read_rollup_ids_for_scope

_SQL = load_named_statements("statistics/dead_groups.sql")


DEAD_LETTERS_PER_RECOUNT: Final = 500_000
"""A batch may be larger, because it never splits those of a group that died at the same time."""

DLQ_SIZE_CACHE_THRESHOLD: Final = 10_000
"""Up to this many dead letters are counted on request (10 ms). Workers cache larger counts."""

MAX_DLQ_GROUPS: Final = 50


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
    and status. Otherwise they are counted live, and only the newest if that takes too
    long. Up to ``tallies`` groups are also returned without a sample, for
    ``read_ranked_failure_causes``.
    """
    scope = replace(lists.resolve_relative_times(conn, scope), state=(State.DLQ,), discarded=False)
    as_of = None
    is_complete_count = True
    conditions, params = _dlq_cache_filter_to_sql(scope)
    if _can_use_cached_counts(scope):
        as_of = _read_dlq_counts_cached_at(conn, conditions, params)
    limits = {"maximum": max(maximum + 1, tallies), "shown": maximum + 1}
    if as_of is None:
        rows, newest, truncated_at = group_in_time(
            conn, _SQL.group_newest_dead_letters, scope, **limits
        )
    else:
        query = sql.SQL(_SQL.read_cached_dlq_groups).format(conditions=conditions)
        rows = fetch_all(conn, as_dict, query, params | limits, binary=True)
        newest, truncated_at = 0, None
    for row in rows:
        is_complete_count = row.pop("is_all")
    ids = [row["sample_id"] for row in rows[:maximum]]
    samples = {
        row.pop("id"): row
        for row in fetch_all(conn, as_dict, _SQL.read_dlq_group_samples, {"ids": ids})
    }
    groups = [
        DeadGroup(**row, **samples[row["sample_id"]])
        for row in rows[:maximum]
        if row["sample_id"] in samples  # drop a group whose example delivery was just deleted
    ]
    truncated_at = truncated_at if is_complete_count else newest
    columns = itemgetter(*(field.name for field in fields(DeadLetterTally)))
    failure_tallies = [DeadLetterTally(*columns(row)) for row in rows[:tallies]]
    return DeadGroups(
        groups,
        as_of=as_of,
        newest=truncated_at,
        is_cut=len(rows) > maximum,
        tallies=failure_tallies,
    )


def count_dead_letters(conn: Connection[Any]) -> tuple[int, datetime | None]:
    """Return the number of undiscarded dead letters, and when a worker counted them.

    The time is None for a live count, which stops at ``MAX_ROWS_COUNTED + 1``.
    """
    conditions, params = _dlq_cache_filter_to_sql(DeliveryFilter())
    as_of = _read_dlq_counts_cached_at(conn, conditions, params)
    if as_of is None:
        dead_letters = DeliveryFilter(state=(State.DLQ,), discarded=False)
        return count_deliveries_up_to_cap(conn, dead_letters), None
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
        "true",
        *(condition for condition, values in values_by_condition.items() if values),
    ]
    params = {
        "f_sub": list(scope.sub),
        "f_err": [str(error) for error in scope.err],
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
