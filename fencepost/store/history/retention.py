"""Retention: deletes old, finished events and everything that belongs to them."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

import psycopg
from psycopg import Connection
from psycopg.rows import class_row

from fencepost.store.connections import set_short_lock_timeout
from fencepost.store.lists import fetch_value
from fencepost.store.queries import load_named_statements
from fencepost.store.sending.refused_rows import (
    is_server_or_network_error,
    is_transient_error,
    record_database_refusals,
)

_SQL = load_named_statements("history/retention.sql")

MAX_EVENTS_PER_BATCH: Final = 500


@dataclass(frozen=True, slots=True)
class DeletedRowCounts:
    """The numbers of rows that one batch of retention deleted.

    ``is_over`` means that nothing is due, or that another worker is deleting.
    """

    events: int
    deliveries: int
    is_over: bool


def delete_expired_events(conn: Connection[Any], *, keep: timedelta) -> DeletedRowCounts:
    """Delete a batch of finished events older than ``keep`` (at least a day), if a pass is due.

    Their payloads, references, idempotency keys, deliveries and responses go too. Pending
    deliveries and undiscarded dead letters stay. An event that cannot be deleted waits for the
    next pass.
    """
    try:
        return _delete_event_batch(conn, keep, MAX_EVENTS_PER_BATCH)
    except psycopg.Error as error:
        if not _may_be_single_event_error(conn, error):
            raise
    with conn.transaction():
        conn.execute(_SQL.lock_pass)
        maximum = MAX_EVENTS_PER_BATCH
        while True:
            maximum = max(1, maximum // 8)
            try:
                return _delete_event_batch(conn, keep, maximum)
            except psycopg.Error as error:
                if not _may_be_single_event_error(conn, error):
                    raise
                if maximum == 1:
                    ((event_id,),) = conn.execute(_SQL.skip_event).fetchall()
                    record_database_refusals(conn, "expire", {event_id: error})
                    return DeletedRowCounts(0, 0, is_over=False)


def _may_be_single_event_error(conn: Connection[Any], error: psycopg.Error) -> bool:
    """Return whether an error may be due to one event, not the server, arguments or privileges."""
    is_wrong_call = (error.sqlstate or "").startswith(("22023", "42"))
    return not (
        is_wrong_call or is_transient_error(error) or is_server_or_network_error(conn, error)
    )


def _delete_event_batch(conn: Connection[Any], keep: timedelta, maximum: int) -> DeletedRowCounts:
    with conn.transaction(), conn.cursor(row_factory=class_row(DeletedRowCounts)) as cur:
        set_short_lock_timeout(conn)
        expired = cur.execute(_SQL.expire_events, {"keep": keep, "maximum": maximum}).fetchone()
    return expired or DeletedRowCounts(0, 0, is_over=True)


def delete_expired_trails(conn: Connection[Any], *, keep: timedelta) -> bool:
    """Delete a batch of trails that are older than ``keep`` and whose deliveries are gone.

    Returns whether more batches remain: False if no pass is due or another worker is deleting.
    """
    return fetch_value(conn, _SQL.expire_trail, {"keep": keep}) is not None
