"""Reads the counts of deliveries by outcome, which the rollups keep.

Each reader takes any window, and reads ``KnownSince.counted_part_of`` it. Time that is not known
adds nothing, so compare a window with ``read_known_since`` before its figures are shown.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Literal, LiteralString, NamedTuple
from uuid import UUID

from psycopg import Connection, sql
from psycopg.types.json import Jsonb

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.models import MAX_ROWS_SAMPLED
from fencepost.stats.figures import (
    DAY,
    HOUR,
    MINUTE,
    TimeWindow,
    round_down_to_period,
    round_up_to_period,
)
from fencepost.stats.outcomes import (
    STATISTICS_OUTLAST_DELIVERIES_BY,
    KnownSince,
    Outcomes,
    TenantOutcomes,
    first_kept_day,
    start_of_month,
)
from fencepost.store.lists import filter_to_sql
from fencepost.store.queries import (
    encode_bigint_array,
    encode_timestamp_array,
    load_named_statements,
)
from fencepost.store.statistics.rollups import ALL_SUBSCRIPTIONS_ID

_SQL = load_named_statements("statistics/outcomes.sql")

type TenantOrder = Literal["tenant", "name", "deliveries", "success_rate", "failed"]

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MONTH: Final = 30 * DAY
"""The length under which slots of a calendar month are stored."""


class _SlotRange(NamedTuple):
    """Some slots of the rows that start at one time."""

    length: timedelta
    starts_at: datetime
    first: int
    last: int


def read_known_since(conn: Connection[Any]) -> KnownSince:
    """Return from when each kind of figure is known."""
    ((now, outcomes_since, expired_upto),) = conn.execute(_SQL.read_known_since)
    now, statistics = now.astimezone(UTC), expired_upto.astimezone(UTC)
    counts = max(outcomes_since.astimezone(UTC), first_kept_day(now))
    deliveries = statistics + STATISTICS_OUTLAST_DELIVERIES_BY if statistics > _EPOCH else _EPOCH
    return KnownSince(now, counts, statistics, deliveries)


def read_outcomes(
    conn: Connection[Any], window: TimeWindow, sub: UUID | None = None, *, tenant: str | None = None
) -> Outcomes:
    """Return the outcomes of a subscription, of a tenant, or of everything."""
    return read_outcome_series(conn, [window], sub, tenant=tenant)[0]


def read_outcome_series(
    conn: Connection[Any],
    windows: Sequence[TimeWindow],
    sub: UUID | None = None,
    *,
    tenant: str | None = None,
) -> list[Outcomes]:
    """Return the outcomes in each window, such as ``Steps.windows``."""
    if sub is None and tenant is not None:
        return read_series_by_tenant(conn, windows, [tenant])[tenant]
    sub = sub or ALL_SUBSCRIPTIONS_ID
    return _read_series(conn, _SQL.read_series_by_subscription, windows, [sub], tenant)[sub]


def read_outcomes_by_subscription(
    conn: Connection[Any], window: TimeWindow, subs: Collection[UUID], *, tenant: str | None = None
) -> dict[UUID, Outcomes]:
    """Return the outcomes of each of the subscriptions, including idle and removed ones."""
    series = _read_series(conn, _SQL.read_series_by_subscription, [window], subs, tenant)
    return {sub: outcomes for sub, (outcomes,) in series.items()}


def read_series_by_tenant(
    conn: Connection[Any], windows: Sequence[TimeWindow], tenants: Collection[str]
) -> dict[str, list[Outcomes]]:
    """Return the outcomes of each of the tenants in each window."""
    return _read_series(conn, _SQL.read_series_by_tenant, windows, tenants)


def list_tenant_outcomes(
    conn: Connection[Any],
    window: TimeWindow,
    *,
    order: TenantOrder = "tenant",
    is_descending: bool = False,
    first: Sequence[str] = (),
    limit: int | None = None,
    offset: int = 0,
    text: str | None = None,
) -> list[TenantOutcomes]:
    """Return the tenants that are not removed, including idle ones, with their outcomes.

    By success rate, idle ones come last in either direction. ``text`` is part of an id or a name.
    The tenants in ``first`` lead in that order. Those that have only events end the list.
    """
    query = sql.SQL(_SQL.list_tenant_outcomes).format(
        order=sql.SQL(getattr(_SQL, f"order_by_{order}")),
        direction=sql.SQL("DESC" if is_descending else "ASC"),
    )
    is_page_by_name = limit is not None and order in {"tenant", "name"}  # needs only its own counts
    params = _slot_params(conn, [] if is_page_by_name else [window])
    params |= {"limit": limit, "offset": offset, "text": text}
    params["places"] = Jsonb({tenant: place for place, tenant in enumerate(first)})
    rows = conn.execute(query, params, prepare=False, binary=True).fetchall()
    if is_page_by_name:
        series = read_series_by_tenant(conn, [window], [row[0] for row in rows])
        return [TenantOutcomes(tenant, name, series[tenant][0]) for tenant, name, *_ in rows]
    return [TenantOutcomes(tenant, name, Outcomes(*counts)) for tenant, name, *counts in rows]


def list_most_failed(
    conn: Connection[Any], window: TimeWindow, *, tenant: str | None, limit: int
) -> list[UUID]:
    """Return the subscriptions of which most deliveries failed."""
    params = {"tenant": tenant, "everything": ALL_SUBSCRIPTIONS_ID, "limit": limit}
    params |= _slot_params(conn, [window])
    return [id_ for (id_,) in conn.execute(_SQL.list_most_failed, params, prepare=False)]


def count_failures_by_cause(
    conn: Connection[Any], window: TimeWindow, tenant: str
) -> tuple[dict[tuple[str, int], int], bool]:
    """Count a tenant's failed deliveries that are kept, by error and status, the commonest first.

    Also return whether there were too many, so that only the newest were examined.
    """
    scope = DeliveryFilter(tenant=(tenant,), since=window.since, until=window.until)
    in_scope, _ = filter_to_sql(scope)
    has_failed, params = filter_to_sql(replace(scope, outcome=("failed",)))
    query = sql.SQL(_SQL.count_failures_by_cause).format(in_scope=in_scope, has_failed=has_failed)
    rows = conn.execute(query, params | {"limit": MAX_ROWS_SAMPLED}, prepare=False).fetchall()
    counts = {(error, status): failed for error, status, failed, _ in rows if failed}
    return counts, sum(examined for *_, examined in rows) == MAX_ROWS_SAMPLED


def _read_series[KeyT](
    conn: Connection[Any],
    query: LiteralString,
    windows: Sequence[TimeWindow],
    keys: Collection[KeyT],
    tenant: str | None = None,
) -> dict[KeyT, list[Outcomes]]:
    series = {key: [Outcomes()] * len(windows) for key in keys}
    params = _slot_params(conn, windows) | {"keys": list(series), "tenant": tenant}
    for key, step, *counts in conn.execute(query, params, binary=True):
        series[key][step] = Outcomes(*counts)
    return series


def _slot_params(conn: Connection[Any], windows: Sequence[TimeWindow]) -> dict[str, Any]:
    """Return the parameters that select the slots of each window."""
    known = read_known_since(conn)
    ranges: list[tuple[int, _SlotRange]] = []
    read_upto = _EPOCH
    for step, window in enumerate(windows):
        part = known.counted_part_of(window)
        # Where a slot reaches across the edge between two steps, it belongs to the first.
        follows_on = step > 0 and windows[step - 1].until == window.since
        since = max(part.since, read_upto) if follows_on else part.since
        read_upto = part.until
        if since >= part.until:
            continue
        until = round_up_to_period(part.until, MINUTE)
        if until > known.now:  # the future is empty, and a whole day or month takes fewer rows
            until = read_upto = round_up_to_period(until, DAY)
            if since <= start_of_month(known.now):
                until = read_upto = start_of_month(known.now, 1)
        ranges += [(step, each) for each in _split_into_slots(since, until)]
    return {
        "steps": encode_bigint_array(step for step, _ in ranges),
        "minutes": encode_bigint_array(each.length // MINUTE for _, each in ranges),
        "starts": encode_timestamp_array(each.starts_at for _, each in ranges),
        "firsts": encode_bigint_array(each.first for _, each in ranges),
        "lasts": encode_bigint_array(each.last for _, each in ranges),
    }


def _split_into_slots(since: datetime, until: datetime) -> Iterator[_SlotRange]:
    """Cover whole minutes with the longest slots that fit."""
    while since < until:
        if since == start_of_month(since) and start_of_month(since, 1) <= until:
            year = since.replace(month=1)
            end = min(start_of_month(year, 12), start_of_month(until))
            yield _SlotRange(_MONTH, year, since.month - 1, (end - DAY).month - 1)
        else:
            length = next(
                each
                for each in (DAY, HOUR, MINUTE)
                if round_down_to_period(since, each) == since and since + each <= until
            )
            row = _row_window(since, length)
            end = min(row.until, round_down_to_period(until, length))
            first, last = (since - row.since) // length, (end - row.since) // length - 1
            yield _SlotRange(length, row.since, first, last)
        since = end


def _row_window(at: datetime, slot_length: timedelta) -> TimeWindow:
    """Return the time that is covered by the row which has this minute, hour or day."""
    if slot_length == DAY:
        return TimeWindow(start_of_month(at), start_of_month(at, 1))
    length = DAY if slot_length == HOUR else 10 * MINUTE
    since = round_down_to_period(at, length)
    return TimeWindow(since, since + length)
