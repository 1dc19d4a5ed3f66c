"""Reading the rollups: the figures of a window, of each minute in it, of each subscription."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any, Final, LiteralString, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row, dict_row, scalar_row

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.stats.figures import (
    DAY,
    HOUR,
    LENGTHS,
    MINUTE,
    ORIGIN,
    REASONS,
    WIDTH,
    Figures,
    Measure,
    Run,
    Stats,
    TimeSeries,
    Window,
    ceil,
    cover,
    floor,
)
from fencepost.store.lists import read_clock
from fencepost.store.queries import load
from fencepost.store.rollups import EVERYTHING, MINUTES_KEPT

_SQL = load("figures.sql")

ALL: Final = frozenset(Measure)

_REASONS: Final = len(REASONS) + 1
"""And the one that stands for all that are not known."""


@dataclass(frozen=True, slots=True)
class Reach:
    """Of which time there are figures.

    Attributes:
        begun_at: what happened before was not counted.
        kept_from: the first hour that is not forgotten; None while there are minutes alone.
        summed_upto: days and weeks that end by then have their sums.
        as_of: what was committed by then is counted.
    """

    begun_at: datetime
    kept_from: datetime | None
    summed_upto: datetime
    as_of: datetime


def read_reach(conn: Connection[Any]) -> Reach:
    """Read of which time there are figures."""
    with conn.cursor(row_factory=class_row(Reach)) as cur:
        return cast("Reach", cur.execute(_SQL.read_reach, {"everything": EVERYTHING}).fetchone())


def read_as_of(conn: Connection[Any]) -> datetime:
    """Give the moment up to which everything that was committed is in the figures.

    It stays behind while no worker runs, and while one catches up with a backlog.
    """
    with conn.cursor(row_factory=scalar_row) as cur:
        return cast("datetime", cur.execute(_SQL.read_as_of).fetchone())


def read_pulse(conn: Connection[Any], window: Window, sub: UUID | None = None) -> int:
    """Give a number that changes whenever the figures of a window do, for less than they cost.

    Args:
        conn: reads only.
        window: as for ``read_figures``; with another one the number means something else.
        sub: of one subscription; None: of all together.
    """
    whose = EVERYTHING if sub is None else sub
    params = _runs(conn, (window.since, window.until)) | {"subs": [whose]}
    with conn.cursor(row_factory=scalar_row) as cur:
        return cast(
            "int", cur.execute(_composed(_SQL.read_pulse, _SQL.written_in), params).fetchone()
        )


def read_totals(conn: Connection[Any]) -> Figures:
    """Add up everything since the figures began, without durations: numbers that only rise."""
    with conn.cursor(row_factory=class_row(Figures)) as cur:
        found = cur.execute(_SQL.read_totals, {"everything": EVERYTHING}).fetchone()
    return cast("Figures", found)


def read_figures(
    conn: Connection[Any], window: Window, sub: UUID | None = None, *, of: Collection[Measure] = ALL
) -> Figures:
    """Add up a window: counts and rates, and percentiles by ``Figures.percentiles``.

    Args:
        conn: reads only.
        window: begins with the whole minute in which ``since`` lies; more than a day ago, with
            the whole hour.
        sub: of one subscription; None: of all together.
        of: whose durations to read; counts and reasons always come.
    """
    whose = EVERYTHING if sub is None else sub
    return read_figures_of_each(conn, window, (whose,), of=of)[whose]


def read_figures_of_each(
    conn: Connection[Any], window: Window, subs: Iterable[UUID], *, of: Collection[Measure] = ALL
) -> Mapping[UUID, Figures]:
    """Add up a window for each of these subscriptions, those without figures included.

    Args:
        conn: reads only; the cost grows with subscriptions and minutes.
        window: as for ``read_figures``.
        subs: their ids.
        of: whose durations to read; the fewer, the faster.
    """
    wanted = list(subs)
    runs = _runs(conn, (window.since, window.until))
    found = _read(conn, _SQL.by_subscription, runs, wanted, of)
    return {sub: found.get(sub, Figures()) for sub in wanted}


def read_course(
    conn: Connection[Any],
    window: Window,
    step: timedelta,
    sub: UUID | None = None,
    *,
    begins_at: datetime,
    of: Collection[Measure] = ALL,
) -> TimeSeries:
    """Add up a window as a whole and step by step, in one read.

    Args:
        conn: reads only.
        window: as for ``read_figures``.
        step: a number of whole minutes. More than a day ago an hour is told at once: with shorter
            steps it stands at its first one.
        sub: of one subscription; None: of all together.
        begins_at: of the first step, the one in which the window begins; a whole minute.
        of: whose durations to read.
    """
    whose = EVERYTHING if sub is None else sub
    lengths = [
        length
        for length in LENGTHS
        if length == HOUR or (not step % length and floor(begins_at, length) == begins_at)
    ]
    runs = _runs(conn, (begins_at, window.since, window.until), lengths)
    more = {"step": step, "begins_at": begins_at, "within": window.since}
    found = _read(conn, _SQL.by_time, runs | more, (whose,), of)
    before = found.pop(begins_at - step, None)
    whole = Figures.added_up(found.values())
    if before is not None:
        found[begins_at] = Figures.added_up((before, found.get(begins_at, Figures())))
    begins = (begins_at + n * step for n in range(-((begins_at - window.until) // step)))
    return TimeSeries(whole, [(at, found.get(at, Figures())) for at in begins])


def _runs(
    conn: Connection[Any], bounds: Sequence[datetime], lengths: Sequence[timedelta] = LENGTHS
) -> dict[str, Any]:
    """Say which rows make up the time between bounds, as parameters; none reaches across one."""
    first, last = bounds[0], bounds[-1]
    hours = [*(floor(at, HOUR) for at in bounds[:-1]), ceil(last, HOUR)]
    summed_upto = first
    if last - first > DAY:
        reach = read_reach(conn)
        summed_upto = reach.summed_upto
        hours = [max(at, reach.kept_from or at) for at in hours]
    runs = [Run(MINUTE, floor(first, MINUTE), last)]
    for since, until in pairwise(hours):
        summed = min(max(since, summed_upto), until)
        runs += [*cover(since, summed, lengths), Run(HOUR, summed, until)]
    return {
        "minutes": [run.length // MINUTE for run in runs],
        "since": [run.since for run in runs],
        "until": [run.until for run in runs],
    }


def _composed(text: LiteralString, columns: LiteralString, **parts: sql.Composable) -> sql.Composed:
    rows = sql.SQL(load("rollups.sql").rows).format(columns=sql.SQL(columns))
    return sql.SQL(text).format(runs=sql.SQL(_SQL.runs), rows=rows, **parts)


def _read(
    conn: Connection[Any],
    key: LiteralString,
    params: Mapping[str, Any],
    subs: Collection[UUID],
    of: Collection[Measure],
) -> dict[Any, Figures]:
    cells = _SQL.all_cells if ALL.issubset(of) else _SQL.some_cells if of else _SQL.reasons_alone
    query = _composed(
        _SQL.read_figures,
        "r.*",
        key=sql.SQL(key).format(origin=ORIGIN),
        cells=sql.SQL(cells).format(
            width=WIDTH, reasons=_REASONS, low=int(min(of, default=0)), high=int(max(of, default=0))
        ),
    )
    asked = {**params, "subs": list(subs), "measures": [int(measure) for measure in of]}
    with conn.cursor(row_factory=dict_row) as cur:
        rows = cur.execute(query, asked).fetchall()
    return {
        row.pop("key"): Figures(
            cells=dict(zip(row.pop("cells"), row.pop("counts"), strict=True)), **row
        )
        for row in rows
    }


# Figures of a window of time: how its deliveries stand, and what the rollups tell of it.

WINDOW: Final = timedelta(hours=24)
"""Up to now, where no other is asked for."""

_LATEST: Final = timedelta(hours=1)
"""No transaction that makes deliveries is open for so long."""


def read_window(
    conn: Connection[Any],
    since: datetime | timedelta | None = None,
    until: datetime | timedelta | None = None,
) -> Window:
    """Give the window that is asked for, in moments.

    Args:
        conn: whose clock is asked.
        since: aware, or a time before now; None: 24 hours before ``until``.
        until: aware, or a time before now; None: now.
    """
    now = read_clock(conn)
    asked = DeliveryFilter(since=since, until=until).pinned(now)
    end = cast("datetime", asked.until or now)
    return Window(cast("datetime", asked.since or end - WINDOW), end)


def read_stats(
    conn: Connection[Any],
    *,
    sub: UUID | None = None,
    since: datetime | timedelta | None = None,
    until: datetime | timedelta | None = None,
) -> Stats:
    """Read the figures of a window.

    Args:
        conn: reads only; in one snapshot, where the parts must agree.
        sub: of one subscription; None: of all.
        since: as for ``read_window``.
        until: likewise.
    """
    window, reach = read_window(conn, since, until), read_reach(conn)
    return Stats(
        window=window,
        sub=sub,
        as_of=reach.as_of,
        states=dict.fromkeys(State, 0) | _count_states(conn, window, sub, reach),
        figures=read_figures(conn, window, sub),
    )


def _count_states(
    conn: Connection[Any], window: Window, sub: UUID | None, reach: Reach
) -> Counter[State]:
    """Count the deliveries that were made in a window, by the state that they are in now.

    Of whole hours that are counted and kept, the figures tell how many there were: whoever is in
    no other state was delivered. At both ends they are counted one by one.
    """
    # Deliveries are deleted before their hours are forgotten: up to a day and an hour.
    kept_from = (reach.kept_from or reach.begun_at) + MINUTES_KEPT + HOUR
    since = ceil(max(window.since, reach.begun_at, kept_from), HOUR)
    until = floor(min(window.until, reach.as_of - _LATEST), HOUR)
    if since >= until:
        return _count(conn, _SQL.count_made, window, sub)
    told = Window(since, until)
    found = _count(conn, _SQL.count_undelivered, told, sub)
    made = read_figures(conn, told, sub, of=()).received
    found[State.DELIVERED] = made - found.total()
    for part in (Window(window.since, since), Window(until, window.until)):
        found += _count(conn, _SQL.count_made, part, sub)
    return found


def _count(
    conn: Connection[Any], query: LiteralString, window: Window, sub: UUID | None
) -> Counter[State]:
    scope = sql.SQL(_SQL.of_all if sub is None else _SQL.of_one)
    params = {"since": window.since, "until": window.until, "sub": sub}
    rows = conn.execute(sql.SQL(query).format(scope=scope), params).fetchall()
    return Counter({State(state): count for state, count in rows})
