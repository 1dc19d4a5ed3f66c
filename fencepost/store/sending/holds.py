"""Stores holds. ``deferrals`` and ``leases`` obey them."""

from collections.abc import Iterable
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.errors import LockNotAvailable

from fencepost.deliveries.holds import EVERYTHING, MAX_STANDING, Hold, OnHoldCount
from fencepost.errors import ConflictError
from fencepost.store.history.audit import log_single_object_action
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_column, fetch_value
from fencepost.store.sending import deferrals, replay_changes

_SQL: Final = load_named_statements("sending/holds.sql")

CONFIRM_TIMEOUT = "1s"
"""How long a new hold waits for attempts that are being recorded. All sending waits with it."""
_MAX_ROWS_READ: Final = 100_000


def list_holds(conn: Connection[Any], also: Iterable[UUID] = ()) -> list[Hold]:
    """List the standing holds, and those with the given ids, oldest first."""
    return fetch_all(conn, Hold, _SQL.list_holds, {"ids": list(also)})


def add_hold(conn: Connection[Any], types: list[str], reason: str, *, actor: str) -> Hold:
    """Start a hold, or return the standing one that the same request made."""
    conn.execute(_SQL.lock_holds)
    standing = list_holds(conn)
    for hold in standing:
        if (hold.event_types, hold.reason, hold.started_by) == (types, reason, actor):
            return hold
    is_first_for_all = EVERYTHING in types and not any(each.is_for_everything for each in standing)
    if len(standing) >= MAX_STANDING and not is_first_for_all:
        raise ConflictError(f"{len(standing)} holds stand already; release one first.")
    params = {"event_types": types, "reason": reason}
    (hold,) = fetch_all(conn, Hold, _SQL.add_hold, {**params, "actor": actor})
    log_single_object_action(conn, actor, "hold.start", hold.id, params)
    return hold


def release_hold(conn: Connection[Any], hold: Hold, *, actor: str) -> Hold:
    """Release a hold, unless somebody has just done so."""
    replay_changes.end_waits(conn)
    if conn.execute(_SQL.release_hold, {"id": hold.id, "actor": actor}).rowcount:
        params = {"event_types": hold.event_types}
        log_single_object_action(conn, actor, "hold.release", hold.id, params)
    return next(each for each in list_holds(conn, [hold.id]) if each.id == hold.id)


def confirm_holds(conn: Connection[Any]) -> bool:
    """Wait until every new attempt obeys the committed holds. Return False after a timeout."""
    try:
        # The rollback frees the lock at once, also within the caller's transaction.
        with conn.transaction(force_rollback=True):
            conn.execute("SELECT set_config('lock_timeout', %s, true)", (CONFIRM_TIMEOUT,))
            deferrals.wait_for_attempts(conn)
    except LockNotAvailable:
        return False
    return True


def count_in_flight(conn: Connection[Any], hold: Hold) -> int:
    """Count the attempts of a hold's types that have no outcome yet."""
    return fetch_value(conn, _SQL.count_in_flight, {"event_types": hold.event_types}) or 0


def list_discard_ids(conn: Connection[Any], hold: Hold | None) -> list[UUID]:
    """List the discards of unsent events since a day before a hold, or before now."""
    return fetch_column(conn, _SQL.list_discard_ids, {"start": hold and hold.started_at})


def count_on_hold(conn: Connection[Any], hold: Hold) -> OnHoldCount:
    """Count what waits for this hold and no other."""
    others = [each for each in list_holds(conn) if each.id != hold.id]
    params = {
        "event_types": hold.event_types,
        "other_types": [glob for each in others for glob in each.event_types],
        "limit": _MAX_ROWS_READ,
    }
    return fetch_all(conn, OnHoldCount, _SQL.count_on_hold, params)[0]
