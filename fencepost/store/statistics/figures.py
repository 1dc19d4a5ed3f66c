"""Reads statistics from the rollups.

A window is widened to whole rollups, so get one that is shown to anybody from ``resolve_period``.
``sub=None`` means all subscriptions. ``of`` selects the durations to read, and fewer are faster;
the counters are always included, and so are the DLQ reasons unless ``of`` is
``NO_DURATIONS_OR_DLQ_REASONS``.

A tenant's figures are the sum of its subscriptions' figures. A subscription that was assigned to
the tenant later is included from the next whole minute (or hour).
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache
from itertools import pairwise
from typing import Any, Final, LiteralString, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import dict_row

from fencepost.deliveries.filters import DeliveryFilter, to_absolute_time
from fencepost.deliveries.states import State
from fencepost.stats import figures
from fencepost.stats.figures import (
    HALF_HOUR,
    HOUR,
    MINUTE,
    DeliveryMetrics,
    DurationKind,
    RollupPeriodRange,
    Stats,
    TimeSeries,
    TimeWindow,
)
from fencepost.stats.outcomes import PeriodReport, part_since
from fencepost.stats.periods import MINUTE_ROLLUP_RETENTION, Steps, resolve_period
from fencepost.store.lists import filter_to_sql
from fencepost.store.queries import encode_timestamp_array, encode_uuid_array, load_named_statements
from fencepost.store.rows import as_dict, fetch_all, fetch_one, fetch_value, read_database_time
from fencepost.store.statistics.outcomes import read_known_since, read_outcomes
from fencepost.store.statistics.rollups import ALL_SUBSCRIPTIONS_ID

_SQL = load_named_statements("statistics/figures.sql")

ALL_DURATION_KINDS: Final = frozenset(DurationKind)

NO_DURATIONS_OR_DLQ_REASONS: Final = None
"""Pass as ``of`` to read only the counters and no duration histograms, which is much faster."""

_DLQ_REASON_ARRAY_LENGTH: Final = len(figures.COUNTER_ID_BY_DLQ_REASON) + 1
"""How many of a rollup's array cells count DLQ reasons, including the one for all other reasons."""

DEFAULT_STATS_WINDOW: Final = timedelta(hours=24)

_ASSUMED_LONGEST_TRANSACTION: Final = timedelta(hours=1)
"""An upper bound on the duration of a transaction that creates deliveries."""

_ALL_ROLLUP_PERIOD_LENGTHS: Final = (HALF_HOUR, *figures.ROLLUP_PERIOD_LENGTHS)

type _CountedSinceByRollupId = Mapping[UUID, datetime | None]
"""The subscription ids whose rollups to read, each with the earliest time to include, if any."""


@dataclass(frozen=True, slots=True)
class RollupTimeCoverage:
    """The time range that the rollups cover.

    Attributes:
        begun_at: nothing earlier was counted.
        kept_from: the oldest retained hour, or None while there are only minutes.
        summed_upto: days and weeks that end by this time have been summed.
        as_of: everything committed by this time is counted.
    """

    begun_at: datetime
    kept_from: datetime | None
    summed_upto: datetime
    as_of: datetime


def read_rollup_coverage(conn: Connection[Any], subs: Iterable[UUID] = ()) -> RollupTimeCoverage:
    """Return the time range that the rollups cover. A tenant's session must pass ``subs``."""
    params = {"everything": ALL_SUBSCRIPTIONS_ID, "subs": encode_uuid_array(subs)}
    return cast(
        "RollupTimeCoverage", fetch_one(conn, RollupTimeCoverage, _SQL.read_rollup_coverage, params)
    )


def read_rolled_up_until(conn: Connection[Any]) -> datetime:
    """Return the time up to which the rollups are complete. It lags while workers are down."""
    return cast("datetime", fetch_value(conn, _SQL.read_rolled_up_until))


def read_rollup_checksum(
    conn: Connection[Any], window: TimeWindow, sub: UUID | None = None, *, tenant: str | None = None
) -> int:
    """Return a cheap checksum that changes whenever the statistics of a time window do."""
    params = rollup_window_sql_params(conn, read_rollup_ids_for_scope(conn, sub, tenant), window)
    column = _SQL.checksum_column if tenant is None else _SQL.tenant_checksum_column
    return cast(
        "int",
        fetch_value(conn, _fill_rollup_query_template(_SQL.read_rollup_checksum, column), params),
    )


def read_all_time_counters(conn: Connection[Any]) -> DeliveryMetrics:
    """Return the all-time counters, which never decrease, without durations."""
    return fetch_all(
        conn, DeliveryMetrics, _SQL.read_all_time_counters, {"everything": ALL_SUBSCRIPTIONS_ID}
    )[0]


def read_counters_and_histograms(
    conn: Connection[Any],
    window: TimeWindow,
    sub: UUID | None = None,
    *,
    of: Collection[int] | None = ALL_DURATION_KINDS,
    tenant: str | None = None,
) -> DeliveryMetrics:
    """Return the counters and duration histograms of a time window."""
    params = rollup_window_sql_params(conn, read_rollup_ids_for_scope(conn, sub, tenant), window)
    return _query_grouped_metrics(conn, _SQL.single_group_key, params, of).get(
        True, DeliveryMetrics()
    )


def read_metrics_by_subscription(
    conn: Connection[Any],
    window: TimeWindow,
    subs: Iterable[UUID],
    *,
    of: Collection[int] | None = ALL_DURATION_KINDS,
    tenant: str | None = None,
) -> Mapping[UUID, DeliveryMetrics]:
    """Return a time window's statistics for each of the subscriptions, including idle ones."""
    subscription_ids = list(subs)
    params = rollup_window_sql_params(
        conn, _query_rollup_ids(conn, subscription_ids, tenant), window
    )
    sums = _query_grouped_metrics(conn, _SQL.subscription_group_key, params, of)
    return {sub: sums.get(sub, DeliveryMetrics()) for sub in subscription_ids}


def read_metrics_time_series(
    conn: Connection[Any],
    steps: Steps,
    sub: UUID | None = None,
    *,
    of: Collection[DurationKind] = ALL_DURATION_KINDS,
    tenant: str | None = None,
) -> TimeSeries:
    """Return a time window's statistics in total and per time step, from one query."""
    starts = steps.edges[:-1]
    sources = read_rollup_ids_for_scope(conn, sub, tenant)
    params = rollup_window_sql_params(conn, sources, steps.window, cuts=starts[1:])
    params["starts"] = encode_timestamp_array(starts)
    sums = _query_grouped_metrics(conn, _SQL.time_group_key, params, of)
    each_step = [(at, sums.get(n, DeliveryMetrics())) for n, at in enumerate(starts, 1)]
    return TimeSeries(DeliveryMetrics.sum_of(sums.values()), each_step)


def read_series_by_subscription(
    conn: Connection[Any], window: TimeWindow, step: timedelta, subs: Iterable[UUID], *, tenant: str
) -> Mapping[tuple[UUID, int], DeliveryMetrics]:
    """Return the counters of a tenant's subscriptions by id and step number, except empty steps."""
    params = rollup_window_sql_params(
        conn, _query_rollup_ids(conn, list(subs), tenant), window, (HOUR,)
    )
    steps = {"begins_at": window.since, "seconds": step.total_seconds()}
    sums = _query_grouped_metrics(
        conn, _SQL.subscription_and_time_group_key, params | steps, NO_DURATIONS_OR_DLQ_REASONS
    )
    series: dict[tuple[UUID, int], DeliveryMetrics] = {}
    for key, counters in sums.items():
        subscription_id, step_number = key.split()
        series[UUID(subscription_id), int(step_number)] = counters
    return series


def read_rollup_ids_for_scope(
    conn: Connection[Any], sub: UUID | None, tenant: str | None
) -> _CountedSinceByRollupId:
    """Return the ids of the rollups to read for a subscription, a tenant or everything."""
    subs = None if sub is None else [sub]
    return _query_rollup_ids(conn, subs, tenant)


def _query_rollup_ids(
    conn: Connection[Any], subs: list[UUID] | None, tenant: str | None
) -> _CountedSinceByRollupId:
    if tenant is None:
        ids = [ALL_SUBSCRIPTIONS_ID] if subs is None else subs
        return dict.fromkeys(ids)
    return dict(
        conn.execute(_SQL.list_tenant_rollup_ids, {"tenant": tenant, "subs": subs}).fetchall()
    )


def rollup_window_sql_params(
    conn: Connection[Any],
    sources: _CountedSinceByRollupId,
    window: TimeWindow,
    lengths: Sequence[timedelta] = _ALL_ROLLUP_PERIOD_LENGTHS,
    cuts: Sequence[datetime] = (),
) -> dict[str, Any]:
    """Return parameters that select the rollups of a window. No sum reaches across ``cuts``."""
    first, last = window.since, window.until
    since, until = figures.round_down_to_period(first, HOUR), figures.round_up_to_period(last, HOUR)
    summed_upto = since
    # A daily or weekly rollup cannot be split at the time when a subscription joined its tenant, so
    # use hourly rollups if one joined within the window.
    if last - first > figures.DAY and not any(at and at > since for at in sources.values()):
        coverage = read_rollup_coverage(conn, sources)
        summed_upto = coverage.summed_upto
        since = max(since, coverage.kept_from or since)
        until = max(until, coverage.kept_from or until)
    ranges = [RollupPeriodRange(MINUTE, figures.round_down_to_period(first, MINUTE), last)]
    has_half_hour_sums = HALF_HOUR in lengths and list(sources) == [ALL_SUBSCRIPTIONS_ID]
    is_cut_evenly = all(figures.round_down_to_period(at, HALF_HOUR) == at for at in cuts)
    if has_half_hour_sums and is_cut_evenly and last - first > 2 * HOUR:
        ranges = _substitute_half_hour_sums(conn, ranges[0])
    whole_hours = [length for length in lengths if length >= HOUR]
    sums_end = min(max(since, summed_upto), until)
    inner_cuts = (figures.round_up_to_period(at, HOUR) for at in cuts if since < at < sums_end)
    for part in pairwise([since, *inner_cuts, sums_end]):
        for run in figures.split_into_rollup_periods(*part, whole_hours):
            _append_or_extend(ranges, run)
    _append_or_extend(ranges, RollupPeriodRange(HOUR, sums_end, until))
    return {
        "subs": encode_uuid_array(sources),
        "counted_from": encode_timestamp_array(sources.values()),
        "minutes": [run.length // MINUTE for run in ranges],
        "since": [run.since for run in ranges],
        "until": [run.until for run in ranges],
    }


def _append_or_extend(ranges: list[RollupPeriodRange], run: RollupPeriodRange) -> None:
    """Each range costs an index lookup for each subscription."""
    if (ranges[-1].length, ranges[-1].until) == (run.length, run.since):
        ranges[-1] = ranges[-1]._replace(until=run.until)
    else:
        ranges.append(run)


def _substitute_half_hour_sums(
    conn: Connection[Any], minutes: RollupPeriodRange
) -> list[RollupPeriodRange]:
    """Replace the middle of a range of minute rollups with half-hour sums, where those exist."""
    summed_range = cast(
        "TimeWindow",
        fetch_one(
            conn, TimeWindow, _SQL.read_half_hour_sum_range, {"kept": MINUTE_ROLLUP_RETENTION}
        ),
    )
    first = max(summed_range.since, figures.round_up_to_period(minutes.since, HALF_HOUR))
    last = min(summed_range.until, figures.round_down_to_period(minutes.until, HALF_HOUR))
    if first >= last:
        return [minutes]
    halves = RollupPeriodRange(HALF_HOUR, first, last)
    return [minutes._replace(until=first), halves, minutes._replace(since=last)]


@cache
def _fill_rollup_query_template(
    text: LiteralString, columns: LiteralString, key: LiteralString = "", cells: str = ""
) -> bytes:
    return (
        sql.SQL(text)
        .format(columns=sql.SQL(columns), key=sql.SQL(key), cells=sql.SQL(cells))
        .as_bytes()
    )


def _query_grouped_metrics(
    conn: Connection[Any],
    key: LiteralString,
    params: Mapping[str, Any],
    of: Collection[int] | None,
) -> dict[Any, DeliveryMetrics]:
    if of is None:
        query = _fill_rollup_query_template(_SQL.read_counters, _SQL.counter_columns, key)
        with conn.cursor(row_factory=dict_row, binary=True) as cur:
            return {row.pop("key"): DeliveryMetrics(**row) for row in cur.execute(query, params)}
    cells = _SQL.chosen_histograms_subquery if of else _SQL.dlq_reasons_subquery
    if ALL_DURATION_KINDS.issubset(of):
        cells = _SQL.all_histograms_subquery
    low = int(min(of, default=0))
    high = int(max(of, default=0))
    cells_sql = sql.SQL(cells).format(
        width=figures.BUCKETS_PER_DURATION_KIND,
        reasons=_DLQ_REASON_ARRAY_LENGTH,
        low=low,
        high=high,
    )
    query = _fill_rollup_query_template(
        _SQL.read_counters_and_histograms, "r.*", key, cells_sql.as_string()
    )
    arguments = {**params, "measures": [int(measure) for measure in of]}
    rows = fetch_all(conn, as_dict, query, arguments, binary=True)
    return {
        row.pop("key"): DeliveryMetrics(
            cells=dict(zip(row.pop("cells"), row.pop("counts"), strict=True)), **row
        )
        for row in rows
    }


def start_of_stats(
    since: datetime | timedelta | None, until: datetime | timedelta | None, now: datetime
) -> datetime | timedelta:
    """Return ``since``, which by default is ``DEFAULT_STATS_WINDOW`` before the end."""
    if since is not None:
        return since
    return min(now, to_absolute_time(until or now, now)) - DEFAULT_STATS_WINDOW


def resolve_time_window(
    conn: Connection[Any],
    since: datetime | timedelta | None = None,
    until: datetime | timedelta | None = None,
) -> TimeWindow:
    """Return the period that statistics have for these bounds, by the database's clock."""
    now = read_database_time(conn)
    return resolve_period(start_of_stats(since, until, now), until, now)


def read_stats(
    conn: Connection[Any], window: TimeWindow, sub: UUID | None, tenant: str | None
) -> Stats:
    """Return a window's statistics, and the current states of the deliveries created in it."""
    hours, as_of = _rolled_up_part_of_window(conn, window, sub, tenant)
    counts = _count_deliveries_by_state(conn, window, hours, sub, tenant)
    states = {state: max(0, counts[state]) for state in State}
    metrics = read_counters_and_histograms(conn, window, sub, tenant=tenant)
    return Stats(window, sub, as_of, states, metrics)


def read_period_report(
    conn: Connection[Any], window: TimeWindow, sub: UUID | None, tenant: str | None
) -> PeriodReport:
    """Return a window's outcomes, and its statistics from when its deliveries are still kept."""
    known = read_known_since(conn)
    stats = read_stats(conn, part_since(window, known.deliveries), sub, tenant)
    is_known = window.until > known.counts
    outcomes = read_outcomes(conn, window, sub, tenant=tenant) if is_known else None
    return PeriodReport(window, known, stats, outcomes, known.counted_part_of(window))


def _rolled_up_part_of_window(
    conn: Connection[Any], window: TimeWindow, sub: UUID | None, tenant: str | None
) -> tuple[TimeWindow, datetime]:
    """Return a window's whole hours that have rollups, and how current the rollups are."""
    sources = read_rollup_ids_for_scope(conn, sub, tenant)
    coverage = read_rollup_coverage(conn, sources)
    begun_at = max([coverage.begun_at, *filter(None, sources.values())])
    # Skip the oldest day and hour of rollups: retention may already have deleted their deliveries.
    kept_from = (coverage.kept_from or coverage.begun_at) + MINUTE_ROLLUP_RETENTION + HOUR
    since = figures.round_up_to_period(max(window.since, begun_at, kept_from), HOUR)
    until = figures.round_down_to_period(
        min(window.until, coverage.as_of - _ASSUMED_LONGEST_TRANSACTION), HOUR
    )
    return TimeWindow(since, until), coverage.as_of


def _count_deliveries_by_state(
    conn: Connection[Any],
    window: TimeWindow,
    hours: TimeWindow,
    sub: UUID | None,
    tenant: str | None,
) -> Counter[State]:
    """Count the deliveries created in a window by their current state.

    DELIVERED is the total minus all other states, and is negative if the rollups lack deliveries.
    The total comes from the rollups for ``hours``, and from an index for the time before them.
    Only the first minute and the last two hours are counted row by row.
    """
    subs = (sub,) if sub else ()
    tenants = () if tenant is None else (tenant,)
    scope = DeliveryFilter(sub=subs, tenant=tenants)
    conditions, params = filter_to_sql(scope)
    within = sql.SQL(_SQL.is_created_in_window).format(conditions=conditions)

    def run_count_query(
        query: LiteralString, part: TimeWindow, scope: sql.Composed = within
    ) -> list[Any]:
        bounds = {"since": part.since, "until": part.until}
        return conn.execute(sql.SQL(query).format(scope=scope), params | bounds).fetchall()

    def to_state_counter(rows: Iterable[tuple[str, int]]) -> Counter[State]:
        return Counter({State(state): count for state, count in rows})

    middle = TimeWindow(figures.round_up_to_period(window.since, MINUTE), hours.until)
    if middle.since >= middle.until:
        return to_state_counter(run_count_query(_SQL.count_deliveries_by_state, window, conditions))
    counts = to_state_counter(run_count_query(_SQL.count_undelivered_by_state, middle))
    ((total,),) = run_count_query(
        _SQL.count_deliveries_in_window, TimeWindow(middle.since, min(hours.since, hours.until))
    )
    if hours.since < hours.until:
        total += read_counters_and_histograms(
            conn, hours, sub, of=NO_DURATIONS_OR_DLQ_REASONS, tenant=tenant
        ).received
    counts[State.DELIVERED] = total - counts.total()
    for part in (TimeWindow(window.since, middle.since), TimeWindow(middle.until, window.until)):
        counts.update(
            to_state_counter(run_count_query(_SQL.count_deliveries_by_state, part, conditions))
        )
    return counts
