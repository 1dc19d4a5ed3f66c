"""A ``DeliveryFilter`` as a WHERE clause over ``webhook_deliveries d``."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping
from datetime import datetime
from typing import Any, Protocol, TypeAlias, TypeVar, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import RowFactory, scalar_row

from fencepost.deliveries.filters import NO_ANSWER, Codes, DeliveryFilter, Page, Position
from fencepost.deliveries.states import HELD, WAITING, Phase, State
from fencepost.events import to_like
from fencepost.store.queries import load

_SQL = load("lists.sql")
_CLOCK = load("lists.sql")
_Part: TypeAlias = tuple[sql.Composable, dict[str, Any]]
_ID_PREFIX = re.compile(r"[0-9a-f]{8,32}")
_IMPLIED = ((WAITING, _SQL.waiting), (HELD, _SQL.held), ({State.DLQ}, _SQL.dead))
"""What indexes say instead of states: whoever asks for a part of a group finds it there, and of
a whole group this says it all. Source: the guards ``unfinished_has_due`` and ``dead_says_why``."""
LAST_SUCCESS = 299
"""Answers above it are failures, which have an index."""
_PHASES = {
    Phase.WAITING: _SQL.phase_waiting,
    Phase.SLEEPING: _SQL.phase_sleeping,
    Phase.INFLIGHT: _SQL.held,
    Phase.PARKED: _SQL.dead,
}


def pin(conn: Connection[Any], scope: DeliveryFilter) -> DeliveryFilter:
    """Count relative bounds back from the database's clock."""
    return scope.pinned(read_clock(conn)) if scope.is_relative else scope


def read_clock(conn: Connection[Any]) -> datetime:
    """Give the only clock's time."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return cast("datetime", cur.execute(_CLOCK.read_clock).fetchone())


def where(scope: DeliveryFilter) -> tuple[sql.Composed, dict[str, Any]]:
    """Write the conditions and their parameters, whose names begin with ``f_``.

    Args:
        scope: pinned: without relative bounds.
    """
    parts = [*_what(scope), *_range(scope), *_answers(scope), *_touched(scope)]
    conditions = [condition for condition, _ in parts] or [sql.SQL(_SQL.everything)]
    params = {name: value for _, given in parts for name, value in given.items()}
    return sql.SQL("\n AND ").join(conditions), params


def are_told(states: Collection[State]) -> bool:
    """Say whether an index has deliveries in these states, among few others."""
    return any(group.issuperset(states) for group, _ in _IMPLIED)


def _what(scope: DeliveryFilter) -> Iterator[_Part]:
    if scope.id:
        yield sql.SQL(_SQL.id), {"f_id": list(scope.id)}
    if len(scope.sub) == 1:
        yield sql.SQL(_SQL.sub_one), {"f_sub": scope.sub[0]}
    elif scope.sub:
        yield sql.SQL(_SQL.sub_many), {"f_sub": list(scope.sub)}
    if scope.state:
        implied = [words for group, words in _IMPLIED if group.issuperset(scope.state)]
        yield from ((sql.SQL(words), {}) for words in implied)
        if set(scope.state) not in (group for group, _ in _IMPLIED):
            states = sql.SQL(", ").join(sql.Literal(str(state)) for state in scope.state)
            yield sql.SQL(_SQL.state).format(states=states), {}
    if scope.phase is not None:
        yield sql.SQL(_PHASES[scope.phase]), {}
    if scope.type:
        yield sql.SQL(_SQL.type), {"f_type": [to_like(glob) for glob in scope.type]}


def _answers(scope: DeliveryFilter) -> Iterator[_Part]:
    is_group = scope.is_by_entry and len(scope.sub) == 1
    if is_group and len(scope.code) == 1 and scope.code[0].low == scope.code[0].high:
        yield sql.SQL(_SQL.code_one), {"f_code": scope.code[0].low}
    elif scope.code:
        yield sql.SQL("({})").format(sql.SQL(" OR ").join(map(_code, scope.code))), {}
        if all(code.low > LAST_SUCCESS for code in scope.code):
            yield sql.SQL(_SQL.failed), {}
    if is_group and len(scope.err) == 1:
        yield sql.SQL(_SQL.err_one), {"f_err": str(scope.err[0])}
    elif scope.err:
        yield sql.SQL(_SQL.err), {"f_err": [str(item) for item in scope.err]}
    if scope.min_attempts is not None:
        yield sql.SQL(_SQL.min_attempts), {"f_min_attempts": scope.min_attempts}
    if scope.max_attempts is not None:
        yield sql.SQL(_SQL.max_attempts), {"f_max_attempts": scope.max_attempts}
    if scope.min_ms is not None:
        yield sql.SQL(_SQL.min_ms), {"f_min_ms": scope.min_ms}


def _code(code: Codes) -> sql.Composable:
    if code == NO_ANSWER:
        return sql.SQL(_SQL.no_code)
    low, high = sql.Literal(code.low), sql.Literal(code.high)
    return sql.SQL(_SQL.code).format(low=low, high=high)


def _touched(scope: DeliveryFilter) -> Iterator[_Part]:
    if scope.q is not None:
        yield _search(scope.q)
    if scope.replay is not None:
        yield sql.SQL(_SQL.replay), {"f_replay": scope.replay}
    if scope.worker is not None:
        yield sql.SQL(_SQL.worker), {"f_worker": scope.worker}
    if scope.fenced is not None:
        yield sql.SQL(_SQL.fenced if scope.fenced else _SQL.not_fenced), {}
    if scope.discarded is not None:
        yield sql.SQL(_SQL.discarded if scope.discarded else _SQL.not_discarded), {}


def _range(scope: DeliveryFilter) -> Iterator[_Part]:
    if scope.is_relative:
        raise ValueError("pin the filter first")
    if scope.since is not None:
        found = _SQL.entered_since if scope.is_by_entry else _SQL.since
        yield sql.SQL(found), {"f_since": scope.since}
    if scope.until is not None:
        found = _SQL.entered_until if scope.is_by_entry else _SQL.until
        yield sql.SQL(found), {"f_until": scope.until}


def _search(text: str) -> _Part:
    """Look for an id by its beginning, from eight hexadecimal digits on, and for a whole key."""
    digits = text.replace("-", "").lower()
    if not _ID_PREFIX.fullmatch(digits):
        return sql.SQL(_SQL.q_key), {"f_q": text}
    low, high = UUID(digits.ljust(32, "0")), UUID(digits.ljust(32, "f"))
    return sql.SQL(_SQL.q_id), {"f_q": text, "f_q_low": low, "f_q_high": high}


# Lists by keyset, in both directions: a page costs the same at any depth.

Row = TypeVar("Row")


class FindReach(Protocol):
    """Finds the last row that a page looks at; None: it looks at all that are left."""

    def __call__(
        self, *, keyset: sql.Composable, order: sql.Composable, place: Mapping[str, Any]
    ) -> Position | None:
        """Look for it from ``keyset`` on, in this order."""


def fetch_page(
    conn: Connection[Any],
    query: sql.SQL,
    params: Mapping[str, Any],
    *,
    row_factory: RowFactory[Row],
    position: Callable[[Row], Position],
    limit: int,
    after: Position | None,
    before: Position | None,
    is_from_end: bool = False,
    is_by_entry: bool = False,
    is_oldest_first: bool = False,
    parts: Mapping[str, sql.Composable] | None = None,
    find_reach: FindReach | None = None,
) -> Page[Row]:
    """Read one page, and whether there is one before and one after it.

    Where it stops looking before it has found enough, it is short, or empty, and the next one
    begins where it stopped.

    Args:
        conn: reads only.
        query: has ``{keyset}`` in its WHERE, ``{order}`` in its ORDER BY and ``%(limit)s``.
        params: its other parameters.
        row_factory: makes the rows.
        position: gives the sort key of a row.
        limit: rows of a page.
        after: continue right after this row.
        before: end right before this row; never both.
        is_from_end: the last page, wherever that begins; with neither of the two.
        is_by_entry: sorted by ``dead_at`` first, not by ``id`` alone.
        is_oldest_first: in the order of time; after and before go with the order.
        parts: what else the query has in braces.
        find_reach: finds the last row that is looked at; None: it looks as far as it has to.
    """
    backwards = before is not None or is_from_end
    ascending = is_oldest_first is not backwards
    key = before if backwards else after
    keyset: sql.Composable = sql.SQL(_keyset(key, is_by_entry=is_by_entry, ascending=ascending))
    order = sql.SQL(_order(is_by_entry=is_by_entry, ascending=ascending))
    place = {} if key is None else {"key_id": key.id, "key_at": key.at}
    reach = None if find_reach is None else find_reach(keyset=keyset, order=order, place=place)
    if reach is not None:
        bound = bound_of(is_by_entry=is_by_entry, ascending=ascending)
        keyset = sql.SQL("{} AND {}").format(keyset, bound)
        place |= {"reach_id": reach.id, "reach_at": reach.at}
    composed = query.format(keyset=keyset, order=order, **(parts or {}))
    with conn.cursor(row_factory=row_factory) as cur:
        # One row more than the page shows whether there is another page.
        found = cur.execute(composed, {**params, **place, "limit": limit + 1}).fetchall()
    rows = found[:limit]
    onwards = position(rows[-1]) if len(found) > limit else reach
    back = position(rows[0]) if rows and key is not None else None
    return Page(rows[::-1], back, onwards) if backwards else Page(rows, onwards, back)


def bound_of(*, is_by_entry: bool, ascending: bool) -> sql.SQL:
    """Write that a list ends with the row whose sort key is in ``reach_at`` and ``reach_id``."""
    if is_by_entry:
        return sql.SQL(_SQL.entered_up_to if ascending else _SQL.entered_down_to)
    return sql.SQL(_SQL.up_to if ascending else _SQL.down_to)


def from_the_start(*, is_by_entry: bool) -> tuple[sql.SQL, sql.SQL]:
    """Write where the first page of a list begins, the newest first, and its order."""
    order = _order(is_by_entry=is_by_entry, ascending=False)
    return sql.SQL(_SQL.from_the_start), sql.SQL(order)


def _keyset(key: Position | None, *, is_by_entry: bool, ascending: bool) -> str:
    if key is None:
        return _SQL.from_the_start
    if is_by_entry:
        return _SQL.entered_after if ascending else _SQL.entered_before
    return _SQL.newer_than if ascending else _SQL.older_than


def _order(*, is_by_entry: bool, ascending: bool) -> str:
    if is_by_entry:
        return _SQL.first_entered_first if ascending else _SQL.last_entered_first
    return _SQL.oldest_first if ascending else _SQL.newest_first
