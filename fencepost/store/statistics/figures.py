"""Reads statistics from the rollups.

A window's start is rounded down to the minute, or to the hour if it is more than a day ago.
``sub=None`` means all subscriptions. ``of`` selects the durations to read, and fewer are faster;
the counters are always included, and so are the DLQ reasons unless ``of`` is ``COUNTERS``.

A tenant's figures are the sum of its subscriptions' figures. A subscription that was assigned to
the tenant later is included from the next whole minute (or hour).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache
from typing import Any, Final, LiteralString, TypeAlias, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import dict_row

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.stats import figures
from fencepost.stats.figures import (
    HALF_HOUR,
    HOUR,
    MINUTE,
    Figures,
    Measure,
    Run,
    Stats,
    TimeSeries,
    Window,
)
from fencepost.store.each_node import Each, each_of
from fencepost.store.lists import fetch_all, fetch_one, fetch_value, read_clock, where
from fencepost.store.queries import load, moments, uuids
from fencepost.store.statistics.rollups import EVERYTHING, MINUTES_KEPT

_SQL = load("statistics/figures.sql")

ALL: Final = frozenset(Measure)

COUNTERS: Final = None
"""Pass this as ``of`` to read only the counters, which is several times as fast."""

_REASON_CELLS: Final = len(figures.REASONS) + 1
"""The number of cells that count DLQ reasons, including ``OTHER_REASON``."""

WINDOW: Final = timedelta(hours=24)

_MAX_TRANSACTION: Final = timedelta(hours=1)
"""An upper bound on the duration of a transaction that creates deliveries."""

_LENGTHS: Final = (HALF_HOUR, *figures.LENGTHS)

_Sources: TypeAlias = Mapping[UUID, datetime | None]
"""The subscription ids whose rollups to read, each with the earliest time to include, if any."""


@dataclass(frozen=True, slots=True)
class Reach:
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


def read_reach(conn: Connection[Any], subs: Iterable[UUID] = ()) -> Reach:
    """Return the time range that the rollups cover. A bound request must pass ``subs``."""
    params = {"everything": EVERYTHING, "subs": uuids(subs)}
    return cast("Reach", fetch_one(conn, Reach, _SQL.read_reach, params))


def read_as_of(conn: Connection[Any]) -> datetime:
    """Return how current the rollups are. This lags while workers are down or catching up."""
    return cast("datetime", fetch_value(conn, _SQL.read_as_of))


def read_pulse(
    conn: Connection[Any], window: Window, sub: UUID | None = None, *, tenant: str | None = None
) -> int:
    """Return a cheap checksum that changes whenever this window's figures do."""
    params = _rollup_params(conn, read_sources(conn, sub, tenant), window)
    column = _SQL.written_in if tenant is None else _SQL.activity
    return cast("int", fetch_value(conn, _composed(_SQL.read_pulse, column), params))


def read_totals(conn: Connection[Any]) -> Figures:
    """Return the all-time counters, which never decrease, without durations."""
    return fetch_all(conn, Figures, _SQL.read_totals, {"everything": EVERYTHING})[0]


def read_figures(
    conn: Connection[Any],
    window: Window,
    sub: UUID | None = None,
    *,
    of: Collection[Measure] | None = ALL,
    tenant: str | None = None,
) -> Figures:
    """Return the figures of a window."""
    runs = _rollup_params(conn, read_sources(conn, sub, tenant), window)
    return _read(conn, _SQL.together, runs, of).get(True, Figures())


def read_figures_of_each(
    conn: Connection[Any],
    window: Window,
    subs: Iterable[UUID],
    *,
    of: Collection[Measure] | None = ALL,
    tenant: str | None = None,
) -> Mapping[UUID, Figures]:
    """Return a window's figures for each of these subscriptions, including idle ones."""
    wanted = list(subs)
    runs = _rollup_params(conn, _sources(conn, wanted, tenant), window)
    sums = _read(conn, _SQL.by_subscription, runs, of)
    return {sub: sums.get(sub, Figures()) for sub in wanted}


def read_series(
    conn: Connection[Any],
    window: Window,
    step: timedelta,
    sub: UUID | None = None,
    *,
    begins_at: datetime,
    of: Collection[Measure] = ALL,
    tenant: str | None = None,
) -> TimeSeries:
    """Return a window's figures in total and per step, from one read.

    ``step`` and ``begins_at`` are whole minutes, and the window starts within the first step. Data
    older than a day is hourly: with shorter steps, each hour is reported in its first step.
    """
    lengths = [
        length
        for length in _LENGTHS
        if length == HOUR or (not step % length and figures.floor(begins_at, length) == begins_at)
    ]
    sources = read_sources(conn, sub, tenant)
    runs = _rollup_params(conn, sources, window, lengths)
    sums = _read(conn, _SQL.by_time, runs | {"step": step, "begins_at": begins_at}, of)
    whole = Figures.added_up(sums.values())
    begins = (begins_at + n * step for n in range(-((begins_at - window.until) // step)))
    return TimeSeries(whole, [(at, sums.get(at, Figures())) for at in begins])


def read_steps_of_each(
    conn: Connection[Any], window: Window, step: timedelta, subs: Iterable[UUID], *, tenant: str
) -> Mapping[tuple[UUID, int], Figures]:
    """Return the counters of a tenant's subscriptions by id and step number, except empty steps."""
    runs = _rollup_params(conn, _sources(conn, list(subs), tenant), window, (HOUR,))
    steps = {"begins_at": window.since, "seconds": step.total_seconds()}
    sums = _read(conn, _SQL.by_subscription_and_time, runs | steps, COUNTERS)
    return {(UUID(key.split()[0]), int(key.split()[1])): each for key, each in sums.items()}


def read_sources(conn: Connection[Any], sub: UUID | None, tenant: str | None) -> _Sources:
    """Return the ids of the rollups to read for a subscription, a tenant or everything."""
    return _sources(conn, None if sub is None else [sub], tenant)


def _sources(conn: Connection[Any], subs: list[UUID] | None, tenant: str | None) -> _Sources:
    if tenant is None:
        return dict.fromkeys([EVERYTHING] if subs is None else subs)
    return dict(conn.execute(_SQL.read_sources, {"tenant": tenant, "subs": subs}).fetchall())


def _rollup_params(
    conn: Connection[Any],
    sources: _Sources,
    window: Window,
    lengths: Sequence[timedelta] = _LENGTHS,
) -> dict[str, Any]:
    """Return parameters that select the rollups of a window."""
    first, last = window.since, window.until
    since, until = figures.floor(first, HOUR), figures.ceil(last, HOUR)
    summed_upto = since
    # Sums of days and weeks cannot be split, so use hours if a subscription joined its tenant
    # within the window.
    if last - first > figures.DAY and not any(at and at > since for at in sources.values()):
        reach = read_reach(conn, sources)
        summed_upto = reach.summed_upto
        since = max(since, reach.kept_from or since)
        until = max(until, reach.kept_from or until)
    runs = [Run(MINUTE, figures.floor(first, MINUTE), last)]
    if HALF_HOUR in lengths and list(sources) == [EVERYTHING] and last - first > 2 * HOUR:
        runs = _with_half_hours(conn, runs[0])
    whole_hours = [length for length in lengths if length >= HOUR]
    summed = min(max(since, summed_upto), until)
    runs += [*figures.cover(since, summed, whole_hours), Run(HOUR, summed, until)]
    return {
        "subs": uuids(sources),
        "counted_from": moments(sources.values()),
        "minutes": [run.length // MINUTE for run in runs],
        "since": [run.since for run in runs],
        "until": [run.until for run in runs],
    }


def _with_half_hours(conn: Connection[Any], minutes: Run) -> list[Run]:
    """Replace the middle of a run of minutes with half-hour sums, where those exist."""
    summed = cast("Window", fetch_one(conn, Window, _SQL.read_halves, {"kept": MINUTES_KEPT}))
    first = max(summed.since, figures.ceil(minutes.since, HALF_HOUR))
    last = min(summed.until, figures.floor(minutes.until, HALF_HOUR))
    if first >= last:
        return [minutes]
    halves = Run(HALF_HOUR, first, last)
    return [minutes._replace(until=first), halves, minutes._replace(since=last)]


@cache
def _composed(
    text: LiteralString, columns: LiteralString, key: LiteralString = "", cells: str = ""
) -> bytes:
    rows = sql.SQL(load("statistics/rollups.sql").rows).format(columns=sql.SQL(columns))
    parts = {"runs": _SQL.runs, "sums": _SQL.sums, "key": key, "cells": cells}
    named = {name: sql.SQL(part) for name, part in parts.items()}
    return sql.SQL(text).format(rows=rows, **named).as_bytes()


def _read(
    conn: Connection[Any],
    key: LiteralString,
    params: Mapping[str, Any],
    of: Collection[Measure] | None,
) -> dict[Any, Figures]:
    if of is None:
        query = _composed(_SQL.read_counters, _SQL.counters, key)
        with conn.cursor(row_factory=dict_row, binary=True) as cur:
            return {row.pop("key"): Figures(**row) for row in cur.execute(query, params)}
    cells = _SQL.some_cells if of else _SQL.reasons_alone
    if ALL.issubset(of):
        cells = _SQL.all_cells
    low, high = int(min(of, default=0)), int(max(of, default=0))
    cells_sql = sql.SQL(cells).format(
        width=figures.WIDTH, reasons=_REASON_CELLS, low=low, high=high
    )
    query = _composed(_SQL.read_figures, "r.*", key, cells_sql.as_string())
    arguments = {**params, "measures": [int(measure) for measure in of]}
    with conn.cursor(row_factory=dict_row, binary=True) as cur:
        rows = cur.execute(query, arguments).fetchall()
    return {
        row.pop("key"): Figures(
            cells=dict(zip(row.pop("cells"), row.pop("counts"), strict=True)), **row
        )
        for row in rows
    }


def read_window(
    conn: Connection[Any],
    since: datetime | timedelta | None = None,
    until: datetime | timedelta | None = None,
) -> Window:
    """Resolve absolute or relative bounds. The default is the ``WINDOW`` up to ``until`` or now."""
    now = read_clock(conn)
    bounds = DeliveryFilter(since=since, until=until).pinned(now)
    end = cast("datetime", bounds.until or now)
    return Window(cast("datetime", bounds.since or end - WINDOW), end)


def read_stats(
    conn: Connection[Any],
    *,
    sub: UUID | None = None,
    since: datetime | timedelta | None = None,
    until: datetime | timedelta | None = None,
    tenant: str | None = None,
) -> Stats:
    """Return the statistics of a window. Use a single snapshot if the parts must agree."""
    return add_up_stats(each_of(conn), read_window(conn, since, until), sub, tenant)


def add_up_stats(each: Each, window: Window, sub: UUID | None, tenant: str | None) -> Stats:
    """Add up a window's statistics from several nodes. The result is as of the slowest node.

    All nodes read the same hours from their rollups, because a tenant's deliveries move with it
    while their rollups stay. A node whose rollups begin later had no deliveries before then.
    """
    spans, times = zip(*each(lambda conn: _find_hours(conn, window, sub, tenant)), strict=True)
    hours = Window(min(span.since for span in spans), min(span.until for span in spans))
    parts = each(
        lambda conn: (
            _count_states(conn, window, hours, sub, tenant),
            read_figures(conn, window, sub, tenant=tenant),
        )
    )
    states = {state: max(0, sum(counts[state] for counts, _ in parts)) for state in State}
    return Stats(window, sub, min(times), states, Figures.added_up(part for _, part in parts))


def _find_hours(
    conn: Connection[Any], window: Window, sub: UUID | None, tenant: str | None
) -> tuple[Window, datetime]:
    """Return a window's whole hours that have rollups, and how current the rollups are."""
    sources = read_sources(conn, sub, tenant)
    reach = read_reach(conn, sources)
    begun_at = max([reach.begun_at, *filter(None, sources.values())])
    # Hourly rollups outlive their deliveries by up to a day and an hour.
    kept_from = (reach.kept_from or reach.begun_at) + MINUTES_KEPT + HOUR
    since = figures.ceil(max(window.since, begun_at, kept_from), HOUR)
    until = figures.floor(min(window.until, reach.as_of - _MAX_TRANSACTION), HOUR)
    return Window(since, until), reach.as_of


def _count_states(
    conn: Connection[Any], window: Window, hours: Window, sub: UUID | None, tenant: str | None
) -> Counter[State]:
    """Count the deliveries created in a window by their current state.

    DELIVERED is the total minus all other states, and can be negative on a node that a tenant moved
    to. The total comes from the rollups for ``hours``, and from an index for the time before them.
    Only the first minute and the last two hours are counted row by row.
    """
    scope = DeliveryFilter(sub=(sub,) if sub else (), tenant=() if tenant is None else (tenant,))
    conditions, params = where(scope)
    within = sql.SQL(_SQL.within).format(conditions=conditions)

    def read(query: LiteralString, part: Window, scope: sql.Composed = within) -> list[Any]:
        bounds = {"since": part.since, "until": part.until}
        return conn.execute(sql.SQL(query).format(scope=scope), params | bounds).fetchall()

    def by_state(rows: Iterable[tuple[str, int]]) -> Counter[State]:
        return Counter({State(state): count for state, count in rows})

    middle = Window(figures.ceil(window.since, MINUTE), hours.until)
    if middle.since >= middle.until:
        return by_state(read(_SQL.count_made, window, conditions))
    counts = by_state(read(_SQL.count_undelivered, middle))
    ((made,),) = read(_SQL.count_all, Window(middle.since, min(hours.since, hours.until)))
    if hours.since < hours.until:
        made += read_figures(conn, hours, sub, of=COUNTERS, tenant=tenant).received
    counts[State.DELIVERED] = made - counts.total()
    for part in (Window(window.since, middle.since), Window(middle.until, window.until)):
        counts.update(by_state(read(_SQL.count_made, part, conditions)))
    return counts
