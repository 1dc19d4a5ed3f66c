"""The work of a bulk discard: its deliveries are given up, batch by batch."""

from __future__ import annotations

from typing import Any, Final

from psycopg import Connection, sql
from psycopg.rows import class_row, scalar_row

from fencepost.filters import DeliveryFilter
from fencepost.records import Discard
from fencepost.store.bulk import columns, run_batch, unmoved_since_draft
from fencepost.store.conditions import where
from fencepost.store.operators import given_up
from fencepost.store.queries import load

_SQL = load("discards.sql")
_MOVES = load("operators.sql")

BATCH: Final = 500


def is_any_running(conn: Connection[Any]) -> bool:
    """Tell whether there is a batch to make."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return bool(cur.execute(_SQL.is_any_running).fetchone())


def take_running(conn: Connection[Any]) -> Discard | None:
    """Lock a running discard, the oldest that nobody has in hand; None when there is none.

    Args:
        conn: inside a transaction, which holds the lock: nobody else makes this batch, and a
            cancel waits for it.
    """
    query = sql.SQL(_SQL.take_running).format(columns=columns(Discard))
    with conn.cursor(row_factory=class_row(Discard)) as cur:
        return cur.execute(query).fetchone()


def discard_batch(conn: Connection[Any], discard: Discard, limit: int = BATCH) -> Discard:
    """Give the next batch up: moves, trail rows and counters in one statement.

    A row that has left its state since the draft is passed over.

    Args:
        conn: inside a transaction; the caller commits.
        discard: a running one; its stored scope alone says what is meant.
        limit: deliveries to look at.

    Returns:
        The discard after it: DONE when that was the last batch. It is unchanged when deliveries
        had to be set aside first, or when only locked ones are left.

    Raises:
        ConflictError: it is not running any more.
    """
    conditions, params = where(DeliveryFilter.from_json(discard.filter))
    guard = unmoved_since_draft(Discard)
    picked = sql.SQL(_SQL.picked).format(conditions=conditions, guard=guard)
    moves = sql.SQL(_MOVES.discard_moves).format(guard=guard)
    params |= {"discard_id": discard.id, "limit": limit}
    params |= given_up(discard.started_by, discard.reason)
    conn.execute(_SQL.rewind_for_unlocked, params)
    return run_batch(conn, discard, _SQL.discard_batch, params, picked=picked, moves=moves)
