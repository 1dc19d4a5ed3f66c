"""The outbox: what producers committed becomes deliveries, all of it or nothing."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate, takewhile
from typing import Any, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row, scalar_row

from fencepost.store.queries import load

_SQL = load("fanout.sql")
_COUNT_MATCHES = _SQL.count_matches.replace("{matches}", _SQL.matches)
_FAN_OUT = _SQL.fan_out.replace("{matches}", _SQL.matches)


@dataclass(frozen=True, slots=True)
class OutboxRow:
    """A committed event that has met no subscription yet.

    ``payload`` is there when it came in clear, and None when its producer sealed it.
    """

    id: int
    event_id: UUID
    payload: bytes | None = field(repr=False)
    event_type: str
    content_type: str
    is_keyed: bool
    """It has an idempotency key."""
    was_refused: bool = False
    """It was set aside, and this is a retry."""


@dataclass(frozen=True, slots=True)
class Sealed:
    """What fan-out adds to an event that came in clear.

    ``mac`` tells its payload from another one under the same idempotency key; None
    without a key.
    """

    key_id: str
    sealed: bytes = field(repr=False)
    mac: bytes | None


def within(conn: Connection[Any], rows: Sequence[OutboxRow], *, most: int) -> list[OutboxRow]:
    """Give the first of these rows that meet no more than so many subscriptions together.

    One row is always among them, however many it meets.
    """
    if len(rows) == 1:
        return list(rows)
    kinds = {row.event_type for row in rows}
    meets = dict(conn.execute(_COUNT_MATCHES, {"event_types": list(kinds)}).fetchall())
    totals = accumulate(meets.get(row.event_type, 0) for row in rows)
    fitting = takewhile(lambda total: total <= most, totals)
    return list(rows[: max(1, sum(1 for _ in fitting))])


def take_fan_out(conn: Connection[Any]) -> bool:
    """Become the one worker that fans out, until the transaction ends; False: another is it."""
    row = conn.execute(_SQL.take_fan_out).fetchone()
    return row is not None and bool(row[0])


def lock_outbox(conn: Connection[Any], batch: int) -> list[OutboxRow]:
    """Take the oldest outbox rows that are neither locked nor set aside.

    Args:
        conn: inside a transaction, which ``fan_out`` ends.
        batch: how many at most.
    """
    with conn.cursor(row_factory=class_row(OutboxRow)) as cur:
        return cur.execute(_SQL.lock_outbox, {"batch": batch}).fetchall()


def fan_out(
    conn: Connection[Any],
    rows: Sequence[tuple[OutboxRow, Sealed | None]],
    *,
    worker_id: str,
) -> int:
    """Turn locked outbox rows into deliveries to every matching subscription.

    Args:
        conn: in the transaction that locked them.
        rows: each with what seals it when it was in clear, else None.
        worker_id: this process, for the trail.

    Returns:
        How many deliveries were made; an event that meets no subscription makes none.
    """
    row = conn.execute(
        _FAN_OUT,
        {
            "worker_id": worker_id,
            "event_types": list({row.event_type for row, _ in rows}),
            "outbox_ids": [row.id for row, _ in rows],
            "key_ids": [sealed and sealed.key_id for _, sealed in rows],
            "sealed": [sealed and sealed.sealed for _, sealed in rows],
            "macs": [sealed and sealed.mac for _, sealed in rows],
        },
    ).fetchone()
    return 0 if row is None else int(row[1])


def ensure_partitions(conn: Connection[Any]) -> int:
    """Make the trail's partitions for the coming days; give how many were new."""
    row = conn.execute(_SQL.ensure_partitions).fetchone()
    return 0 if row is None else int(row[0])


# The doorbell: a producer's commit wakes a worker that has said that it sleeps.


@dataclass(frozen=True, slots=True)
class Look:
    """What one look at the outbox saw, all of it in one snapshot.

    Attributes:
        is_waiting: there is something to fan out.
        is_marked: a worker has said that it sleeps.
        oldest_running: no transaction with an id below this one is still under way, and what
            they committed was seen.
    """

    is_waiting: bool
    is_marked: bool
    oldest_running: int


def look(conn: Connection[Any]) -> Look:
    """Look whether there is something to fan out, and who may still add to it unheard."""
    with conn.cursor(row_factory=class_row(Look)) as cur:
        return cast("Look", cur.execute(_SQL.look).fetchone())


def fall_asleep(conn: Connection[Any], *, seconds: int) -> int:
    """Ask producers to ring from now on, for so long.

    Returns:
        A transaction id: whoever wrote before it could see the wish has a lower one.
    """
    with conn.cursor(row_factory=scalar_row) as cur:
        return cast("int", cur.execute(_SQL.fall_asleep, {"seconds": seconds}).fetchone())


def stay_asleep(conn: Connection[Any], *, seconds: int) -> None:
    """Ask for as much again."""
    conn.execute(_SQL.stay_asleep, {"seconds": seconds})


def wake_up(conn: Connection[Any]) -> None:
    """Tell producers that somebody looks: their commits need not ring."""
    conn.execute(_SQL.wake_up)


def ring(conn: Connection[Any]) -> None:
    """Ring, as a producer would."""
    conn.execute(_SQL.ring)


def listen(conn: Connection[Any]) -> None:
    """Hear the bell on this connection, which must stay this session's."""
    with conn.cursor(row_factory=scalar_row) as cur:
        name = cast("str", cur.execute(_SQL.bell).fetchone())
        cur.execute(sql.SQL("LISTEN {}").format(sql.Identifier(name)))
