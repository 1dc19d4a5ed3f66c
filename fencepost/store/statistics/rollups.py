"""Maintains the rollups, counting each trail row exactly once, soon after it commits.

Each row records its transaction in ``written_in`` (its ``xmin`` would differ inside a savepoint).
The invariant of ``webhook_rollup_progress`` is that exactly the transactions below ``upto`` and not
in ``pending`` have been counted.

A run is one statement, so it has one snapshot and writes rollups and progress atomically. It counts
the rows of transactions in ``[upto, stop)`` or in ``pending``. It then sets ``upto`` to the lower
of ``stop`` and the snapshot's xmax, and ``pending`` to the transactions in progress below that.
Nothing is missed, because all other transactions below ``upto`` had ended and were visible. Nothing
is counted twice, because later runs only read transactions that this one did not. The snapshot must
be newer than the previous run's commit, so the lock is a separate statement.

Clocks play no part: a row that commits an hour late is still added to its own minute, and an open
transaction delays nothing else. A row's contribution depends only on itself and its predecessor,
which is immutable and committed first, so it does not matter which run counts it.

Outcomes are counted by a second statement, from the rows between their own progress and this one.

Call the functions that write in the READ COMMITTED transaction of ``try_lock_rollups``.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import cache
from itertools import pairwise
from typing import Any, Final
from uuid import UUID

from psycopg import Connection, sql

from fencepost.deliveries.timeline import SEGMENT_KIND_RULES
from fencepost.stats import figures
from fencepost.stats.figures import (
    BUCKETS_PER_DURATION_KIND,
    DAY,
    DURATION_KIND_BY_SEGMENT,
    DURATION_KIND_BY_WAIT_REASON,
    MINUTE,
    ROLLUP_PERIOD_LENGTHS,
    DurationKind,
    round_down_to_period,
)
from fencepost.stats.histograms import (
    FIRST_BUCKET_MAX_MS,
    LN_OF_BUCKET_GROWTH_FACTOR,
    OVERFLOW_BUCKET,
)
from fencepost.stats.outcomes import STATISTICS_OUTLAST_DELIVERIES_BY, first_kept_day
from fencepost.stats.periods import MINUTE_ROLLUP_RETENTION
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column, fetch_one, fetch_value

_SQL = load_named_statements("statistics/rollups.sql")

ALL_SUBSCRIPTIONS_ID: Final = UUID(int=0)
"""The subscription id under which the totals of all subscriptions are stored."""

EVENT_TYPE_SCAN_BATCH_SIZE = 100_000
COMPACTION_BATCH_SIZE: Final = 2_000
EXPIRED_ROLLUPS_PER_BATCH: Final = 20_000
SUBSCRIPTIONS_PER_SUM: Final = 100

TRAIL_ROWS_PER_BATCH: Final = 250_000
"""About two seconds' work. A batch may be larger, because it never splits a transaction.

Each subscription in a batch costs as much as three deliveries, so small batches would not keep up
with thousands of busy subscriptions.
"""

_MAX_XID: Final = 2**63 - 1


@dataclass(frozen=True, slots=True)
class RollupProgress:
    """How much of the trail has been counted into the rollups.

    Attributes:
        newest: the current snapshot's xmax.
        begun_at: older rows are not counted.
        noted_in: the transaction that wrote this record.
        fold_before: the cutoff for folding minutes into hours, if any are due.
        whole_day: the next complete day to sum, if any.
        has_whole_half: a half hour is complete and has not been summed.
        is_restored: this record was restored from a cluster with higher transaction ids.
        are_outcomes_behind: an earlier release has counted rows, but not their outcomes.
    """

    upto: int
    pending: list[int]
    newest: int
    begun_at: datetime
    ran_at: datetime
    noted_in: int
    fold_before: datetime | None
    whole_day: datetime | None
    has_whole_half: bool = False
    is_restored: bool = False
    are_outcomes_behind: bool = False


@dataclass(frozen=True, slots=True)
class RollupBatchResult:
    """How many trail rows one rollup counted, and whether none are left to count."""

    rows: int
    is_caught_up: bool
    is_compaction_due: bool = False


def read_time_since_rollup(conn: Connection[Any]) -> timedelta:
    """Return the time since any worker last updated the rollups."""
    idle = fetch_value(conn, _SQL.read_time_since_rollup)
    return timedelta.max if idle is None else idle


def try_lock_rollups(conn: Connection[Any]) -> bool:
    """Take the rollup lock for this transaction. Return False if another worker holds it."""
    return bool(fetch_value(conn, _SQL.try_lock_rollups))


def read_rollup_progress(conn: Connection[Any]) -> RollupProgress:
    """Return how much of the trail has been counted into the rollups."""
    params = {"kept": MINUTE_ROLLUP_RETENTION, "everything": ALL_SUBSCRIPTIONS_ID}
    progress = fetch_one(
        conn,
        RollupProgress,
        _SQL.read_rollup_progress,
        params,
    )
    if progress is None:
        raise LookupError("webhook_rollup_progress is empty")
    return progress


def roll_up_new_trail_rows(
    conn: Connection[Any], *, rows: int = TRAIL_ROWS_PER_BATCH
) -> RollupBatchResult:
    """Add a batch of about ``rows`` new trail rows to the rollups.

    Also record the types of newly published events.
    """
    progress = read_rollup_progress(conn)
    # Force index scans. Planner statistics are stale during a backlog, and a plan made for an empty
    # trail would scan the whole table.
    conn.execute(_SQL.force_index_scans_and_hash_joins)
    if progress.are_outcomes_behind:
        ((stop,),) = conn.execute(_SQL.read_outcomes_batch_end_xid, {"rows": rows})
        if stop < progress.upto:
            conn.execute(_SQL.count_outcomes, {"stop": stop}, prepare=False)
            return RollupBatchResult(0, is_caught_up=False)
    conn.execute(
        _SQL.record_published_event_types, {"batch": EVENT_TYPE_SCAN_BATCH_SIZE}, prepare=False
    )
    stop = fetch_value(conn, _fill_rollup_sql_template("read_batch_end_xid"), {"rows": rows})
    params = {
        "upto": progress.upto,
        "stop": _MAX_XID if progress.is_restored else stop,
        "pending": progress.pending,
        "begun_at": progress.begun_at,
    }
    result = fetch_one(
        conn,
        RollupBatchResult,
        _fill_rollup_sql_template("roll_up_new_trail_rows"),
        params,
        prepare=False,
    )
    if result is None:
        raise LookupError("webhook_rollup_progress is empty")
    stop = _MAX_XID if progress.is_restored else None
    conn.execute(_SQL.count_outcomes, {"stop": stop}, prepare=False)
    if progress.is_restored:
        conn.execute(
            _SQL.restart_after_restore,
            params | {"ran_at": progress.ran_at, "noted_in": progress.noted_in},
        )
        return RollupBatchResult(result.rows, is_caught_up=False)
    is_due = bool(progress.fold_before or progress.whole_day or progress.has_whole_half)
    return replace(result, is_compaction_due=is_due)


def compact_minutes_to_hours(conn: Connection[Any], *, before: datetime, keep: timedelta) -> bool:
    """Compact a batch of minute rollups into hourly ones, and return whether that is finished.

    After the last batch, hourly rollups that are older than ``keep`` are deleted, and so are the
    counts of outcomes that have expired.
    """
    conn.execute(_SQL.force_index_scans_and_hash_joins)
    params = {"before": before, "batch": COMPACTION_BATCH_SIZE}
    compacted_count = (
        fetch_value(conn, _fill_rollup_sql_template("compact_minutes_to_hours"), params) or 0
    )
    if compacted_count == COMPACTION_BATCH_SIZE:
        return False
    params = {
        "before": before - keep,
        "deliveries_before": before - keep + STATISTICS_OUTLAST_DELIVERIES_BY,
        "minutes_before": before,
        "days_before": first_kept_day(before),
        "batch": EXPIRED_ROLLUPS_PER_BATCH,
    }
    conn.execute(_fill_rollup_sql_template("mark_hours_expired"), params)
    for name in ("delete_expired_rollups", "delete_expired_outcomes"):
        if fetch_value(conn, _fill_rollup_sql_template(name), params):
            return False
    conn.execute(_SQL.mark_minutes_compacted, {"upto": before})
    return True


def write_sums_ending_with_day(conn: Connection[Any], day: datetime) -> None:
    """Sum a day, and each longer period that ends with it, for a batch of subscriptions.

    Readers use the sums only after the last batch.
    """
    conn.execute(_SQL.force_index_scans_and_hash_joins)
    batch = {"day": day, "batch": SUBSCRIPTIONS_PER_SUM}
    subs = list(fetch_column(conn, _fill_rollup_sql_template("list_subscriptions_to_sum"), batch))
    is_last = len(subs) < SUBSCRIPTIONS_PER_SUM
    if is_last:
        subs.append(ALL_SUBSCRIPTIONS_ID)
    until = day + DAY
    for part, length in pairwise(ROLLUP_PERIOD_LENGTHS):
        if round_down_to_period(until, length) == until:
            params = {"part": part // MINUTE, "length": length // MINUTE, "subs": subs}
            conn.execute(
                _fill_rollup_sql_template("write_period_sums"),
                {**params, "since": until - length, "until": until},
            )
    if is_last:
        conn.execute(_SQL.mark_day_summed, {"upto": until})
    else:
        conn.execute(_SQL.mark_day_partly_summed, {"day": day, "id": subs[-1]})


def write_half_hour_sums(conn: Connection[Any]) -> None:
    """Sum the rollups of all subscriptions by half hour, so that a day is 48 rows, not 1,440."""
    conn.execute(_SQL.force_index_scans_and_hash_joins)
    ((since, until),) = conn.execute(_fill_rollup_sql_template("claim_half_hours_to_sum"))
    params = {"part": 1, "length": figures.HALF_HOUR // MINUTE, "subs": [ALL_SUBSCRIPTIONS_ID]}
    conn.execute(
        _fill_rollup_sql_template("write_period_sums"), {**params, "since": since, "until": until}
    )


@cache
def _fill_rollup_sql_template(name: str) -> sql.Composed:
    """Fill the timeline's segment rules and the histograms' layout into a named statement."""
    rules = sql.SQL(", ").join(
        sql.SQL("({}, {}, {})").format(
            sql.Literal(str(rule.state)),
            sql.Literal(str(rule.part)),
            int(DURATION_KIND_BY_SEGMENT[rule.kind]),
        )
        for rule in SEGMENT_KIND_RULES
    )
    parts = {
        "rules": rules,
        **{kind.name.lower(): int(measure) for kind, measure in DURATION_KIND_BY_SEGMENT.items()},
        "waits": _when_then_else_sql(DURATION_KIND_BY_WAIT_REASON.items(), DurationKind.WAITING),
        "reasons": _when_then_else_sql(
            figures.COUNTER_ID_BY_DLQ_REASON.items(), figures.OTHER_DLQ_REASON_COUNTER_ID
        ),
        "total": int(DurationKind.TOTAL),
        "retry_causes": figures.RETRY_CAUSES,
        "width": BUCKETS_PER_DURATION_KIND,
        "last": OVERFLOW_BUCKET,
        "log_gamma": LN_OF_BUCKET_GROWTH_FACTOR,
        "smallest": FIRST_BUCKET_MAX_MS / 1000,
        "all_subscriptions_id": ALL_SUBSCRIPTIONS_ID,
        "lengths": [length // MINUTE for length in ROLLUP_PERIOD_LENGTHS],
        "columns": sql.SQL("r.*"),
    }
    return sql.SQL(getattr(_SQL, name)).format(**parts)


def _when_then_else_sql(numbers: Iterable[tuple[str, int]], otherwise: int) -> sql.Composed:
    """Build the branches of a ``CASE`` expression."""
    branch = sql.SQL("WHEN {} THEN {}")
    branches = [branch.format(sql.Literal(str(text)), int(number)) for text, number in numbers]
    return sql.SQL("{} ELSE {}").format(sql.SQL(" ").join(branches), int(otherwise))
