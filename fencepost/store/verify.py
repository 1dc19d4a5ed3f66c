"""What must hold whatever happened: rules over deliveries, trails and events that find nothing."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from functools import partial
from types import MappingProxyType
from typing import Any, Final, Literal, LiteralString, NamedTuple, TypeAlias
from uuid import UUID

import psycopg
from psycopg import Connection, sql
from psycopg.rows import class_row, scalar_row

from fencepost.deliveries.states import FINISHED, HELD, TRANSITIONS, Fact
from fencepost.publish import uuid7
from fencepost.store.queries import load

_SQL: Final = load("verify.sql")
_MATCHES: Final = load("fanout.sql").matches

GRACE: Final = timedelta(minutes=1)
"""For what a live system has not done yet, or had not committed when something else was."""

_NEWEST: Final = 10_000


class Subject(StrEnum):
    """What a rule judges: deliveries and events stretch by stretch, the rest at once."""

    DELIVERY = "delivery"
    EVENT = "event"
    WHOLE = "whole"


@dataclass(frozen=True, slots=True)
class Rule:
    """One thing that must hold."""

    name: str
    subject: Subject
    says: str
    """What holds, in a few words."""
    query: LiteralString
    """Finds what breaks it."""


def _read_rules() -> Mapping[str, Rule]:
    rules = {}
    for whole_name, text in _SQL:
        subject, _, name = whole_name.partition("_")
        if name and subject in set(Subject):
            says = text.partition("\n")[0].removeprefix("-- ")
            rules[name] = Rule(name, Subject(subject), says, text)
    return MappingProxyType(rules)


RULES: Final = _read_rules()


class Stretch(NamedTuple):
    """Deliveries or events that are judged together."""

    after: UUID
    """It begins behind this one."""
    last: UUID
    """And reaches to here."""
    ids: Sequence[UUID]
    """Those in it, ascending."""
    is_whole: bool
    """Whether it has all between its ends, also those that should not be there."""


@dataclass(frozen=True, slots=True)
class Fault:
    """Something that breaks a rule."""

    rule: str
    row: Mapping[str, Any]
    """What was found, as JSON has it; which columns, the rule says."""


def judge_deliveries(conn: Connection[Any], stretch: Stretch) -> list[Fault]:
    """Compare deliveries with their trails, and each row of these with the one before."""
    between = _SQL.all_between if stretch.is_whole else _SQL.some_between
    query = (
        _SQL.deliveries
        .replace("{trail_ids}", between.replace("{id}", "a.delivery_id"))
        .replace("{delivery_ids}", between.replace("{id}", "d.id"))
        .replace("{rules}", _together(Subject.DELIVERY))
    )  # fmt: skip
    params = {
        "facts": list(Fact),
        "held": list(HELD),
        "finished": list(FINISHED),
        "moves": [">".join((origin, *move.rows)) for (origin, _), move in TRANSITIONS.items()],
    }
    return _find(conn, query, params | _bounds(stretch))


def judge_events(
    conn: Connection[Any], stretch: Stretch, *, grace: timedelta = GRACE
) -> list[Fault]:
    """Compare events with the deliveries that they should have.

    Args:
        conn: reads only.
        stretch: of events.
        grace: a subscription that was made or changed so shortly before an event may not have been
            committed when the event was fanned out.
    """
    between = _SQL.all_between if stretch.is_whole else _SQL.some_between
    event_ids = between.replace("{id}", "e.id")
    query = (
        _SQL.events
        .replace("{rules}", _together(Subject.EVENT))
        .replace("{matches}", _MATCHES)
        .replace("{event_ids}", event_ids)
        .replace("{event_ids_in_outbox}", between.replace("{id}", "o.event_id"))
        .replace("{event_ids_of_deliveries}", between.replace("{id}", "d.event_id"))
    )  # fmt: skip
    params = _bounds(stretch)
    with conn.cursor(row_factory=scalar_row) as cur:
        kinds = cur.execute(_SQL.kinds_of_events.replace("{event_ids}", event_ids), params)
        params |= {"event_types": kinds.fetchall(), "grace": grace}
    return _find(conn, query, params)


def judge_whole(conn: Connection[Any], *, grace: timedelta = GRACE) -> list[Fault]:
    """Judge what is small on a database of any size: leases, limits, outbox, bulk work."""
    return _find(conn, _together(Subject.WHOLE), {"grace": grace, "newest": _NEWEST})


def _together(subject: Subject) -> LiteralString:
    """Write all rules on a subject as one query, so that they judge the same moment."""
    return "\nUNION ALL\n".join(
        f"SELECT '{rule.name}' AS rule, to_jsonb(r) AS row FROM (\n{rule.query}\n) r"
        for rule in RULES.values()
        if rule.subject is subject
    )


def _bounds(stretch: Stretch) -> dict[str, Any]:
    return {"after": stretch.after, "last": stretch.last, "ids": list(stretch.ids)}


def _find(conn: Connection[Any], query: LiteralString, params: Mapping[str, Any]) -> list[Fault]:
    with conn.cursor(row_factory=class_row(Fault)) as cur:
        # Planned anew for each stretch: a plan for any of them would look into every partition.
        return cur.execute(query, params, prepare=False).fetchall()


# Judge a live database by all rules, a moment's work at a time.

SHOWN: Final = 100
"""Offending rows that are kept of each rule; the others are counted."""

_LARGEST: Final = 2_000
"""Of a stretch: no more than fits the working memory of the server."""

_MOMENT: Final = 0.2
"""Seconds that a stretch should take."""

_FIRST, _LAST = UUID(int=0), UUID(int=(1 << 128) - 1)

_Judge: TypeAlias = Callable[[Connection[Any], Stretch], list[Fault]]
Watch: TypeAlias = Callable[[str, int], AbstractContextManager[Callable[[int], None]]]
"""Told what is judged and about how many there are; gives what is told how many are done."""


@dataclass(slots=True)
class Verified:
    """What was judged, and what was found.

    Attributes:
        coverage: ``all`` deliveries and events, a ``sample`` of them, or what was made or has moved
            ``since`` a moment.
        there: about how many deliveries and events there are.
        judged: how many ``deliveries`` and ``events``.
        broken: how many rows break each rule that does not hold.
        rows: the first of them.
    """

    coverage: Literal["all", "sample", "since"]
    there: Mapping[str, int]
    judged: Counter[str] = field(default_factory=Counter)
    broken: Counter[str] = field(default_factory=Counter)
    rows: dict[str, list[Mapping[str, Any]]] = field(default_factory=dict)

    def add(self, faults: Iterable[Fault]) -> None:
        """Enter what was found."""
        for fault in faults:
            self.broken[fault.rule] += 1
            if self.broken[fault.rule] <= SHOWN:
                self.rows.setdefault(fault.rule, []).append(fault.row)


def verify(
    conn: Connection[Any],
    *,
    since: datetime | None = None,
    most: int | None = None,
    grace: timedelta = GRACE,
    watch: Watch = lambda _what, _total: nullcontext(lambda _done: None),
    rest: Callable[[float], object] = lambda _took: None,
) -> Verified:
    """Judge deliveries with their trails, events, and all that is small.

    It only reads, in statements of a fraction of a second that have a snapshot each.

    Args:
        conn: in autocommit.
        since: only what was made or has moved since then.
        most: where there are more deliveries or events, about so many drawn from everywhere do;
            None: all of them.
        grace: as for ``judge_events``.
        watch: shows how it goes on.
        rest: called after each statement, with the seconds that it took.
    """
    judges: dict[str, _Judge] = {
        "deliveries": judge_deliveries,
        "events": partial(judge_events, grace=grace),
    }
    start = _FIRST if since is None else uuid7(int(since.timestamp() * 1000), bytes(10))
    there = {what: _estimate(conn, what, start) for what in judges}
    is_sample = since is None and most is not None and max(there.values()) > most
    found = Verified("since" if since else "sample" if is_sample else "all", there)
    for what, judge in judges.items():
        stride = _Stride(conn, judge, rest)
        total = there[what]
        stretches = stride.through(_table(what), start)
        if is_sample and most is not None and total > most:
            stretches = stride.over(_draw(conn, what, percent=100 * most / total))
            total = most
        with watch(what, total) as show:
            for stretch in stretches:
                found.add(stride.judge(stretch))
                found.judged[what] += len(stretch.ids)
                show(found.judged[what])
    if since is not None:
        stride = _Stride(conn, judge_deliveries, rest)
        for stretch in stride.over(_older_that_moved(conn, since, start)):
            found.add(stride.judge(stretch))
            found.judged["deliveries"] += len(stretch.ids)
    found.add(judge_whole(conn))
    return found


class _Stride:
    """Judges as many at once as the server manages in a moment.

    Args:
        conn: in autocommit.
        judge: by which rules.
        rest: as for ``verify``.
    """

    def __init__(
        self, conn: Connection[Any], judge: _Judge, rest: Callable[[float], object]
    ) -> None:
        self._conn = conn
        self._judge = judge
        self._rest = rest
        self._length = 100

    def through(self, table: sql.Identifier, after: UUID) -> Iterator[Stretch]:
        """Give everything behind an id, stretch by stretch; the last one is open at its end."""
        query = sql.SQL(_SQL.next_ids).format(table=table)
        while after != _LAST:
            most = self._length
            ids = _ids(self._conn, query, after=after, most=most)
            last = ids[-1] if len(ids) == most else _LAST
            yield Stretch(after, last, ids, is_whole=True)
            after = last

    def over(self, ids: Sequence[UUID]) -> Iterator[Stretch]:
        """Give chosen ones, stretch by stretch."""
        at = 0
        while some := ids[at : at + self._length]:
            yield Stretch(UUID(int=some[0].int - 1), some[-1], some, is_whole=False)
            at += len(some)

    def judge(self, stretch: Stretch) -> list[Fault]:
        """Judge a stretch; one that the server has no time for is judged by halves."""
        began = time.monotonic()
        try:
            faults = self._judge(self._conn, stretch)
        except psycopg.errors.QueryCanceled:
            self._length = middle = len(stretch.ids) // 2
            if middle == 0:
                raise
            border = stretch.ids[middle - 1]
            first = stretch._replace(last=border, ids=stretch.ids[:middle])
            second = stretch._replace(after=border, ids=stretch.ids[middle:])
            return self.judge(first) + self.judge(second)
        took = time.monotonic() - began
        if len(stretch.ids) >= self._length:
            fitting = self._length * min(2.0, _MOMENT / max(took, 1e-6))
            self._length = max(1, min(_LARGEST, int(fitting)))
        self._rest(took)
        return faults


def _estimate(conn: Connection[Any], what: str, after: UUID) -> int:
    """Say about how many there are behind an id."""
    text = _SQL.estimate if after == _FIRST else _SQL.estimate_after
    query = sql.SQL(text).format(table=_table(what), after=sql.Literal(after))
    with conn.cursor(row_factory=scalar_row) as cur:
        (plan,) = cur.execute(query).fetchall()
    return int(plan[0]["Plan"]["Plan Rows"])


def _draw(conn: Connection[Any], what: str, percent: float) -> Sequence[UUID]:
    query = sql.SQL(_SQL.some_ids).format(table=_table(what))
    return _ids(conn, query, percent=percent)


def _older_that_moved(conn: Connection[Any], since: datetime, after: UUID) -> Sequence[UUID]:
    return _ids(conn, sql.SQL(_SQL.older_that_moved), since=since, after=after)


def _ids(conn: Connection[Any], query: sql.SQL | sql.Composed, **params: object) -> list[UUID]:
    with conn.cursor(row_factory=scalar_row, binary=True) as cur:
        return cur.execute(query, params).fetchall()


def _table(what: str) -> sql.Identifier:
    return sql.Identifier(f"webhook_{what}")
