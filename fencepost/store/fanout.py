"""Turning outbox rows into deliveries, and the notifications that wake an idle worker."""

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
    """A committed event awaiting fan-out. ``payload`` is None if the producer encrypted it."""

    id: int
    event_id: UUID
    payload: bytes | None = field(repr=False)
    event_type: str
    content_type: str
    is_keyed: bool  # has an idempotency key
    was_refused: bool = False


@dataclass(frozen=True, slots=True)
class Sealed:
    """A payload encrypted at fan-out. ``mac`` fingerprints it if it has an idempotency key."""

    key_id: str
    sealed: bytes = field(repr=False)
    mac: bytes | None


def within(conn: Connection[Any], rows: Sequence[OutboxRow], *, most: int) -> list[OutboxRow]:
    """Return the leading rows that yield at most ``most`` deliveries, but at least one row."""
    if len(rows) == 1:
        return list(rows)
    kinds = {row.event_type for row in rows}
    matches = dict(conn.execute(_COUNT_MATCHES, {"event_types": list(kinds)}).fetchall())
    totals = accumulate(matches.get(row.event_type, 0) for row in rows)
    fitting = takewhile(lambda total: total <= most, totals)
    return list(rows[: max(1, sum(1 for _ in fitting))])


def take_fan_out(conn: Connection[Any]) -> bool:
    """Take the fan-out lock for this transaction. Return False if another worker holds it."""
    row = conn.execute(_SQL.take_fan_out).fetchone()
    return row is not None and bool(row[0])


def lock_outbox(conn: Connection[Any], batch: int) -> list[OutboxRow]:
    """Lock the oldest outbox rows that are neither locked nor set aside."""
    with conn.cursor(row_factory=class_row(OutboxRow)) as cur:
        return cur.execute(_SQL.lock_outbox, {"batch": batch}).fetchall()


def fan_out(
    conn: Connection[Any], rows: Sequence[tuple[OutboxRow, Sealed | None]], *, worker_id: str
) -> int:
    """Turn outbox rows locked by this transaction into deliveries, and return how many.

    Each plaintext row comes paired with its encrypted payload.
    """
    params = {
        "worker_id": worker_id,
        "event_types": list({row.event_type for row, _ in rows}),
        "outbox_ids": [row.id for row, _ in rows],
        "key_ids": [sealed and sealed.key_id for _, sealed in rows],
        "sealed": [sealed and sealed.sealed for _, sealed in rows],
        "macs": [sealed and sealed.mac for _, sealed in rows],
    }
    row = conn.execute(_FAN_OUT, params).fetchone()
    return 0 if row is None else int(row[1])


def ensure_partitions(conn: Connection[Any]) -> int:
    """Create the trail's partitions for the coming days and return how many were new."""
    row = conn.execute(_SQL.ensure_partitions).fetchone()
    return 0 if row is None else int(row[0])


# Notifications: see IdleWait in worker/fanout.py for the protocol


@dataclass(frozen=True, slots=True)
class Look:
    """One poll of the outbox, from a single snapshot."""

    is_waiting: bool  # there are events to fan out
    is_marked: bool  # a worker has set the sleep mark
    oldest_running: int  # every transaction with a lower id has ended, and its result was visible


def look(conn: Connection[Any]) -> Look:
    """Poll the outbox."""
    with conn.cursor(row_factory=class_row(Look)) as cur:
        return cast("Look", cur.execute(_SQL.look).fetchone())


def fall_asleep(conn: Connection[Any], *, seconds: int) -> int:
    """Set the sleep mark. Return a transaction id above that of any producer that missed it."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return cast("int", cur.execute(_SQL.fall_asleep, {"seconds": seconds}).fetchone())


def stay_asleep(conn: Connection[Any], *, seconds: int) -> None:
    """Renew the sleep mark."""
    conn.execute(_SQL.stay_asleep, {"seconds": seconds})


def wake_up(conn: Connection[Any]) -> None:
    """Clear the sleep mark, so that producers stop notifying."""
    conn.execute(_SQL.wake_up)


def ring(conn: Connection[Any]) -> None:
    """Send a test notification."""
    conn.execute(_SQL.ring)


def listen(conn: Connection[Any]) -> None:
    """Listen for notifications. The connection must not go through a pooler."""
    with conn.cursor(row_factory=scalar_row) as cur:
        name = cast("str", cur.execute(_SQL.bell).fetchone())
        cur.execute(sql.SQL("LISTEN {}").format(sql.Identifier(name)))
