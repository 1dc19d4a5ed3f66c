"""The work of a bulk replay: its deliveries become due again, batch by batch."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row

from fencepost.filters import DeliveryFilter
from fencepost.records import Replay
from fencepost.store.bulk import columns, run_batch, unmoved_since_draft
from fencepost.store.conditions import where
from fencepost.store.queries import load

_SQL = load("requeue.sql")
_MOVES = load("operators.sql")
_PAGING = load("paging.sql")

LARGEST_BATCH: Final = 2000
"""Some 80 ms of work, for which a pause or a cancel waits."""


@dataclass(frozen=True, slots=True)
class Work:
    """What there is to do.

    Attributes:
        due_in: seconds until a batch is due, 0 or less for now; None: nothing is running.
        has_outcomes: requeued deliveries have moved since they were counted.
    """

    due_in: float | None
    has_outcomes: bool


@dataclass(frozen=True, slots=True)
class _Part:
    subscription_id: UUID
    last_at: datetime | None
    last_id: UUID | None


def read_work(conn: Connection[Any]) -> Work:
    """Look whether a batch is due."""
    with conn.cursor(row_factory=class_row(Work)) as cur:
        return cur.execute(_SQL.read_work).fetchone() or Work(None, has_outcomes=False)


def take_due(conn: Connection[Any]) -> Replay | None:
    """Lock a running replay whose next batch is due, in turn; None when there is none.

    Args:
        conn: inside a transaction, which holds the lock: no other worker makes this batch, and
            a pause or cancel waits for it.
    """
    query = sql.SQL(_SQL.take_due).format(columns=columns(Replay, "r"))
    with conn.cursor(row_factory=class_row(Replay)) as cur:
        return cur.execute(query).fetchone()


def requeue_batch(conn: Connection[Any], replay: Replay, limit: int | None = None) -> Replay:
    """Requeue the next batch of one subscription: moves, trail and counters in one statement.

    A row that has left its state since the draft, or cannot be sent any more, is passed over.

    Args:
        conn: inside the transaction of ``take_due``.
        replay: from ``take_due``; its stored scope alone says what is meant.
        limit: deliveries to requeue; None: as its rate has it.

    Returns:
        The replay after it: DONE when that was the last batch; as it was when no part is due,
        or when deliveries had to be set aside first.

    Raises:
        ConflictError: it is not running any more.
    """
    with conn.cursor(row_factory=class_row(_Part)) as cur:
        part = cur.execute(_SQL.next_part, {"replay_id": replay.id}).fetchone()
    if part is None:
        return replay
    of_part = {"replay_id": replay.id, "subscription_id": part.subscription_id}
    if conn.execute(_SQL.rewind_for_unlocked, of_part).rowcount:
        part = replace(part, last_at=None, last_id=None)
    limit = limit or _batch_size(replay)
    scope = DeliveryFilter.from_json(replay.filter)
    conditions, params = where(scope)
    stretch, _ = where(_stretch(scope))
    guard = unmoved_since_draft(Replay)
    picked = sql.SQL(_SQL.picked).format(
        conditions=conditions,
        stretch=stretch,
        keyset=sql.SQL(_keyset(replay, part, scope)),
        order=sql.SQL(_order(replay, scope)),
        guard=guard,
    )
    params |= {
        **of_part,
        "key_at": part.last_at,
        "key_id": part.last_id,
        "actor": replay.started_by,
        "reason": replay.reason,
        "with_discarded": bool(scope.discarded),
        "limit": limit,
        "looks": max(limit, LARGEST_BATCH),
    }
    moves = sql.SQL(_MOVES.replay_moves).format(guard=guard)
    return run_batch(conn, replay, _SQL.requeue_batch, params, picked=picked, moves=moves)


def _batch_size(replay: Replay) -> int:
    """Give how many to requeue at once: about a second's worth."""
    if replay.rate_per_second is None:
        return LARGEST_BATCH
    return max(1, min(LARGEST_BATCH, int(replay.rate_per_second)))


def _stretch(scope: DeliveryFilter) -> DeliveryFilter:
    """Give what of a scope says where in its index it lies; the rest is judged row by row."""
    states = scope.state if scope.is_by_entry else ()
    return replace(
        DeliveryFilter(), id=scope.id, state=states, since=scope.since, until=scope.until
    )


def _keyset(replay: Replay, part: _Part, scope: DeliveryFilter) -> str:
    if part.last_id is None:
        return _PAGING.from_the_start
    if scope.is_by_entry:
        return _PAGING.entered_before if replay.is_newest_first else _PAGING.entered_after
    return _PAGING.older_than if replay.is_newest_first else _PAGING.newer_than


def _order(replay: Replay, scope: DeliveryFilter) -> str:
    if scope.is_by_entry:
        return _PAGING.last_entered_first if replay.is_newest_first else _PAGING.first_entered_first
    return _PAGING.newest_first if replay.is_newest_first else _PAGING.oldest_first
