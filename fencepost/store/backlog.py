"""How deliveries stand now: counts that cost the same however many deliveries there are."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row, dict_row, scalar_row

from fencepost.deliveries.dead_letters import DeadGroup, DeadGroups
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.models import COUNT_CAP
from fencepost.deliveries.states import State
from fencepost.stats.figures import Window
from fencepost.store.deliveries import count_capped, find_reach, rows_looked_at
from fencepost.store.lists import bound_of, from_the_start, pin, read_clock, where
from fencepost.store.queries import load
from fencepost.store.rollups import EVERYTHING

_SQL = load("backlog.sql")


CAP_OF_EACH: Final = 1_000
"""Likewise, where many subscriptions are counted one by one."""

LATELY: Final = timedelta(hours=1)
"""For what the DLQ has gained."""

NEWEST: Final = 50
"""Of a subscription's deliveries that failed, among which its last failure is looked for."""

ANSWERED: Final = 2_000
"""Of a subscription's deliveries, whose last answers are told. Each lies on a page of its own,
which may have to come from the disk."""

_FEW: Final = 100


@dataclass(frozen=True, slots=True)
class Backlog:
    """What of all deliveries, or of one subscription's, is not delivered.

    Attributes:
        waiting: due and in nobody's hands.
        held: of those, the ones whose subscription is paused.
        sleeping: not due yet.
        in_flight: in a worker's hands.
        dead: in the DLQ, without those that were given up.
        dead_lately: of those, the ones that entered it within ``LATELY``.
        oldest_due_at: when the one that waits longest fell due; held ones do not count.
        next_due_at: when the next sleeping one falls due.
        oldest_dead_at: when the oldest dead letter entered; None also where it was not found
            because very many before it were given up.
    """

    waiting: int
    held: int
    sleeping: int
    in_flight: int
    dead: int
    dead_lately: int
    oldest_due_at: datetime | None
    next_due_at: datetime | None
    oldest_dead_at: datetime | None


@dataclass(frozen=True, slots=True)
class StandingOfOne:
    """The same in short, up to ``CAP_OF_EACH``, for a table of subscriptions."""

    id: UUID
    waiting: int
    sleeping: int
    dead: int


@dataclass(frozen=True, slots=True)
class Failure:
    """The last failure that a subscription is known to have had; ``attempt`` 0: none was made."""

    id: UUID
    delivery_id: UUID
    attempt: int
    status: int | None
    error: str
    at: datetime


@dataclass(frozen=True, slots=True)
class Fenced:
    """How many late writes fencing refused lately, up to ``CAP_OF_EACH``, and the last of them."""

    count: int
    last_at: datetime | None


@dataclass(frozen=True, slots=True)
class Answers:
    """How many deliveries had this as their last answer; None: there was none, or none yet."""

    status: int | None
    count: int


def read_standing(conn: Connection[Any], sub: UUID | None = None) -> Backlog:
    """Count what is not delivered, each kind up to ``COUNT_CAP``.

    Args:
        conn: reads only.
        sub: of one subscription; None: of all.
    """
    scope = sql.SQL(_SQL.of_all if sub is None else _SQL.of_one)
    params = {"sub": sub, "most": COUNT_CAP + 1, "lately": LATELY, "few": _FEW}
    with conn.cursor(row_factory=class_row(Backlog)) as cur:
        found = cur.execute(sql.SQL(_SQL.read_standing).format(scope=scope), params).fetchone()
    return cast("Backlog", found)


def read_standing_of_each(
    conn: Connection[Any], subs: Collection[UUID]
) -> Mapping[UUID, StandingOfOne]:
    """Count what is not delivered for each of these subscriptions."""
    query = sql.SQL(_SQL.read_standing_of_each).format()
    with conn.cursor(row_factory=class_row(StandingOfOne)) as cur:
        rows = cur.execute(query, {"subs": list(subs), "most": CAP_OF_EACH + 1}).fetchall()
    return {row.id: row for row in rows}


def read_last_failures(conn: Connection[Any], subs: Collection[UUID]) -> Mapping[UUID, Failure]:
    """Find each subscription's last failure among its newest that failed and its dead letters."""
    with conn.cursor(row_factory=class_row(Failure)) as cur:
        rows = cur.execute(
            _SQL.read_last_failures, {"subs": list(subs), "newest": NEWEST}
        ).fetchall()
    return {row.id: row for row in rows}


def count_fenced(conn: Connection[Any], sub: UUID | None = None) -> Fenced:
    """Count the late writes that fencing refused within ``LATELY``."""
    params = {"sub": sub, "most": CAP_OF_EACH + 1, "lately": LATELY}
    with conn.cursor(row_factory=class_row(Fenced)) as cur:
        return cast("Fenced", cur.execute(_SQL.count_fenced, params).fetchone())


def count_answers(conn: Connection[Any], sub: UUID, window: Window) -> Sequence[Answers]:
    """Group a subscription's deliveries that were made in a window by their last answer.

    Args:
        conn: reads only.
        sub: of this subscription.
        window: exact to the millisecond, as a list's bounds are.

    Returns:
        Most first; of the newest ``ANSWERED`` deliveries, where there are more.
    """
    params = {"sub": sub, "since": window.since, "until": window.until, "most": ANSWERED}
    with conn.cursor(row_factory=class_row(Answers)) as cur:
        return cur.execute(_SQL.count_answers, params).fetchall()


# Which subscriptions fail now: the rule that pages and their definitions share.

LEAST_ATTEMPTS: Final = 10
"""With fewer in the window of first tries, their share says nothing."""
LEAST_SHARE: Final = 0.5
FIRST_TRY_WINDOW: Final = timedelta(minutes=5)
DEATH_WINDOW: Final = timedelta(minutes=15)


def read_failing(conn: Connection[Any]) -> Sequence[UUID]:
    """Find the subscriptions that fail; whoever lost most to the DLQ first.

    A subscription fails when something of it entered the DLQ within ``DEATH_WINDOW`` and is still
    there, or when of the first attempts that ended within ``FIRST_TRY_WINDOW`` less than
    ``LEAST_SHARE`` delivered, given that ``LEAST_ATTEMPTS`` ended at all. The windows begin with a
    whole minute.
    """
    params = {
        "first_try_window": FIRST_TRY_WINDOW,
        "death_window": DEATH_WINDOW,
        "least_attempts": LEAST_ATTEMPTS,
        "least_share": LEAST_SHARE,
        "few": _FEW,
    }
    with conn.cursor(row_factory=scalar_row) as cur:
        return cur.execute(_SQL.read_failing, params).fetchall()


# Dead letters by what they died of: counted on the spot while they are few, by a worker if not.

FEW: Final = 10_000
"""So many are counted while somebody waits, in some 10 ms."""

MOST_GROUPS: Final = 50
"""On one page."""


def is_due(conn: Connection[Any]) -> bool:
    """Tell whether it is time to count again."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return bool(cur.execute(_SQL.is_due).fetchone())


def recount(conn: Connection[Any]) -> None:
    """Count all groups, unless another worker is doing it.

    The count is a whole one and not a running one: it reads an index that has nothing but the
    dead letters in it, and whatever happened to them, it is right.

    Args:
        conn: inside a transaction of its own; the caller commits.
    """
    with conn.cursor(row_factory=scalar_row) as cur:
        if not cur.execute(_SQL.take_count).fetchone() or not is_due(conn):
            return
    as_of = read_clock(conn)
    conn.execute(_SQL.pin_plan)
    conn.execute(_SQL.recount)
    conn.execute(_SQL.note_counted, {"as_of": as_of})


def read_groups(
    conn: Connection[Any], scope: DeliveryFilter, *, most: int = MOST_GROUPS
) -> DeadGroups:
    """Group the dead letters that a filter matches; those that were given up never count.

    Few are counted now. Many are read as a worker counted them last, where the filter is by
    subscription, error or status alone; where it is not, or no worker has seen so many, the
    latest are counted, and as far as the first page of their list would look.

    Args:
        conn: reads only.
        scope: of dead letters; other states and discarded ones are passed over.
        most: groups.
    """
    scope = replace(pin(conn, scope), state=(State.DLQ,), discarded=False)
    as_of, is_all = None, True
    conditions, params = _tallied(scope)
    if _is_tallied(scope):
        as_of = _read_counted(conn, conditions, params)
    newest = None
    if as_of is None:
        conditions, params = where(scope)
        keyset, order = from_the_start(is_by_entry=True)
        reach = find_reach(conn, scope, keyset=keyset, order=order, place={})
        if reach is not None:
            newest = rows_looked_at(scope)
            params |= {"reach_id": reach.id, "reach_at": reach.at}
            bound = bound_of(is_by_entry=True, ascending=False)
            conditions = sql.SQL("{} AND {}").format(conditions, bound)
    query = sql.SQL(_SQL.of_latest if as_of is None else _SQL.of_tally).format(
        conditions=conditions
    )
    with conn.cursor(row_factory=dict_row) as cur:
        rows = cur.execute(query, params | {"most": most + 1, "newest": FEW}).fetchall()
        for row in rows:
            is_all = row.pop("is_all")
        ids = [row["sample_id"] for row in rows[:most]]
        about = {row.pop("id"): row for row in cur.execute(_SQL.describe, {"ids": ids}).fetchall()}
    groups = [
        DeadGroup(**row, **about[row["sample_id"]])
        for row in rows[:most]
        if row["sample_id"] in about  # one that is gone takes its group along
    ]
    newest = newest if is_all else FEW
    return DeadGroups(groups, as_of=as_of, newest=newest, is_cut=len(rows) > most)


def count_dead(conn: Connection[Any]) -> tuple[int, datetime | None]:
    """Count the dead letters that nobody gave up.

    Returns:
        Few: how many now, and None. Many: as many as a worker counted, and when; where none has,
        ``FEW + 1``, which stands for more.
    """
    conditions, params = _tallied(DeliveryFilter())
    as_of = _read_counted(conn, conditions, params)
    if as_of is None:
        return count_capped(conn, DeliveryFilter(state=(State.DLQ,), discarded=False), FEW), None
    with conn.cursor(row_factory=scalar_row) as cur:
        return int(cur.execute(_SQL.count_counted).fetchone() or 0), as_of


def read_last_entry(conn: Connection[Any]) -> datetime | None:
    """Give the minute, or long ago the hour, in which a delivery entered the DLQ last."""
    with conn.cursor(row_factory=scalar_row) as cur:
        found = cur.execute(_SQL.read_last_entry, {"everything": EVERYTHING}).fetchone()
    return cast("datetime | None", found)


def _is_tallied(scope: DeliveryFilter) -> bool:
    """Tell whether the groups' own key says all that the filter asks."""
    plain = DeliveryFilter(state=(State.DLQ,), discarded=False)
    return replace(scope, sub=(), err=(), code=()) == plain


def _tallied(scope: DeliveryFilter) -> tuple[sql.Composed, dict[str, Any]]:
    """Write the part of a filter that the groups' key can answer."""
    wanted = {_SQL.of_sub: scope.sub, _SQL.of_err: scope.err, _SQL.of_code: scope.code}
    conditions = [_SQL.everything, *(each for each, values in wanted.items() if values)]
    params = {
        "f_sub": list(scope.sub),
        "f_err": [str(error) for error in scope.err],
        "f_code_low": [codes.low for codes in scope.code],
        "f_code_high": [codes.high for codes in scope.code],
    }
    return sql.SQL("\n AND ").join(map(sql.SQL, conditions)), params


def _read_counted(
    conn: Connection[Any], conditions: sql.Composed, params: Mapping[str, Any]
) -> datetime | None:
    """Give the moment of the last count, if it found more than can be counted on the spot."""
    query = sql.SQL(_SQL.read_counted).format(conditions=conditions)
    with conn.cursor(row_factory=scalar_row) as cur:
        found = cur.execute(query, {**params, "few": FEW}).fetchone()
    return cast("datetime | None", found)
