"""Retention: deletes old, finished events and everything that belongs to them.

It deletes rows. Dropping daily partitions would write less WAL, but logical replication stops at a
partition that the subscriber lacks.

Workers delete different ranges of ids side by side. Call these functions outside a transaction: a
batch is then one statement, and holds its range only for as long as PostgreSQL works on it.
"""

from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

import psycopg
from psycopg import Connection

from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_value
from fencepost.store.sending.refused_rows import (
    is_server_or_network_error,
    record_database_refusals,
)

_SQL = load_named_statements("history/retention.sql")

FULL_BATCH_SIZE: Final = 500
"""A batch of size n takes n events, or fewer if they have over 20 n rows."""

FAR_BEHIND: Final = timedelta(hours=3)
"""The lag from which workers hurry and ``doctor`` warns. Passes are hourly, so an hour is usual."""


@dataclass(frozen=True, slots=True)
class DeletedRowCounts:
    """The numbers of rows that one batch of retention deleted.

    ``is_over`` means that no pass is due any more.
    """

    events: int
    deliveries: int
    is_over: bool


def delete_expired_events(
    conn: Connection[Any], *, keep: timedelta, size: int = FULL_BATCH_SIZE
) -> DeletedRowCounts:
    """Delete a batch of finished events older than ``keep`` (at least a day), if a pass is due.

    Their payloads, references, idempotency keys, deliveries, trails and responses go too. Pending
    deliveries and undiscarded dead letters stay. If a batch of size 1 fails, its event is reported
    and left for a later pass.
    """
    return _expire_events(conn, keep, size) if size > 1 else _expire_or_skip_event(conn, keep)


def _expire_events(conn: Connection[Any], keep: timedelta, size: int) -> DeletedRowCounts:
    return fetch_all(conn, DeletedRowCounts, _SQL.expire_events, {"keep": keep, "size": size})[0]


def _expire_or_skip_event(conn: Connection[Any], keep: timedelta) -> DeletedRowCounts:
    params = {"keep": keep, "position": fetch_value(conn, _SQL.read_position)}
    try:
        return _expire_events(conn, keep, 1)
    except psycopg.Error as error:
        if not may_smaller_batch_help(conn, error):
            raise
        skipped = conn.execute(_SQL.skip_next_event, params).fetchone()
        if skipped is None:
            raise
        record_database_refusals(conn, "expire", {skipped[0]: error})
        return DeletedRowCounts(0, 0, is_over=False)


def may_smaller_batch_help(conn: Connection[Any], error: psycopg.Error) -> bool:
    """Return whether an error may be due to a batch's size or to one of its rows."""
    # An invalid argument, a read-only server, a changed function, or a missing right or object.
    is_wrong_call = (error.sqlstate or "").startswith(("22023", "25", "0A", "42"))
    if is_wrong_call or is_server_or_network_error(conn, error):
        return False
    is_lock_timeout = isinstance(error, psycopg.errors.LockNotAvailable)
    return not (is_lock_timeout and fetch_value(conn, _SQL.is_table_locked))


def delete_expired_trails(
    conn: Connection[Any], *, keep: timedelta, size: int = FULL_BATCH_SIZE
) -> bool:
    """Delete a batch of trails that are older than ``keep`` and whose deliveries are gone.

    An event that is too large for a batch leaves those.
    Returns whether more batches remain: False if no pass is due or another worker is deleting.
    """
    return fetch_value(conn, _SQL.delete_expired_trails, {"keep": keep, "size": size}) is not None


def read_retention_lag(conn: Connection[Any], keep: timedelta) -> timedelta:
    """Return how long the oldest event that no pass has reached is past its retention period.

    An event that a pass has kept counts from when the next full pass is due.
    ``keep`` applies until a worker's first batch has recorded its own setting.
    """
    return fetch_value(conn, _SQL.read_retention_lag, {"keep": keep}) or timedelta()
