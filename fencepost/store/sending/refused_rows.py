"""Writing batches in which the database refuses some rows.

The cause may be a custom trigger or constraint, a corrupted page or a lock.
``write_batch_bisecting`` isolates such rows and ``record_database_refusals`` records them, so that
later batches skip them for a while. ``fencepost doctor`` and the dashboard show the records.
"""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, Literal, get_args
from uuid import UUID

import psycopg
from psycopg import Connection
from psycopg.pq import TransactionStatus

from fencepost.store.connections import is_database_outage
from fencepost.store.pruning import delete_batch
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all

log = logging.getLogger(__name__)

_SQL = load_named_statements("sending/refused_rows.sql")


WriteStepName = Literal[
    "claim", "attempt", "renew", "settle", "reap", "fan-out", "replay", "discard", "expire"
]

_VERB_PHRASE_BY_STEP: Final[Mapping[str, str]] = {
    "attempt": "start the attempt of",
    "renew": "renew the lease of",
    "settle": "record the outcome of",
    "reap": "take back the lease of",
    "fan-out": "fan out",
    "expire": "delete",
}
"""How messages word the worker's steps whose internal names an operator would not understand."""

MIN_RETRY_DELAY: Final = timedelta(seconds=5)
MAX_RETRY_DELAY: Final = timedelta(minutes=5)
"""Bounds of a refused row's retry delay, which equals the time since its first refusal."""

_REFUSAL_RETENTION: Final = timedelta(minutes=2)
"""How long a refusal's record is kept after its retry time. Another refusal extends that."""

_BISECT_LOCK_TIMEOUT: Final = "100ms"
"""The lock timeout for each sub-batch while a batch that the database refused is bisected."""


_MAX_REASONS_LISTED: Final = 5


@dataclass(frozen=True, slots=True)
class RefusedRowGroup:
    """Deliveries or events that workers skip for now, after the same database error.

    Attributes:
        example: the id of one delivery, or of one event for ``fan-out`` and ``expire``.
        is_locked: a bulk action is waiting for another session to unlock the rows.
    """

    step: str
    error: str
    count: int
    since: datetime
    example: UUID
    is_locked: bool = False

    @property
    def row_kind(self) -> str:
        """Return the kind of the refused rows: "event" or "delivery"."""
        return "event" if self.step in {"fan-out", "expire"} else "delivery"

    @property
    def summary(self) -> str:
        """Return what failed and why, without a capital or a full stop."""
        plural = "events" if self.row_kind == "event" else "deliveries"
        noun = self.row_kind if self.count == 1 else plural
        rows = f"{self.count:,} {noun}"
        return f"could not {_VERB_PHRASE_BY_STEP.get(self.step, self.step)} {rows}: {self.error}"

    @property
    def advice(self) -> str:
        """Return what an operator should do, without a capital or a full stop."""
        if self.is_locked:
            return f"end that session's transaction; a running {self.step} then continues"
        if self.step in {"replay", "discard"}:
            return f"fix the cause in the database, then {self.step} again"
        return "fix the cause in the database; workers retry automatically"


def is_server_or_network_error(conn: Connection[Any], error: psycopg.Error) -> bool:
    """Return whether an error is due to the server or the connection rather than a row."""
    return conn.closed or conn.broken or is_database_outage(error)


def is_transient_error(error: psycopg.Error) -> bool:
    """Return whether an error is a lock timeout, cancellation, deadlock or serialization error."""
    return error.sqlstate in {"55P03", "57014", "40P01", "40001"}


def transient_retry_delay(count: int) -> timedelta:
    """Return the delay after ``count`` transient errors: a second, doubling up to about 30.

    Most locks are released quickly. A long-held lock stalls the worker at each try, so back off.
    """
    return timedelta(seconds=2 ** min(count - 1, 5))


def set_short_lock_timeout(conn: Connection[Any]) -> None:
    """Set a short lock timeout for the rest of the transaction."""
    conn.execute("SELECT set_config('lock_timeout', %s, true)", (_BISECT_LOCK_TIMEOUT,))


def write_batch_bisecting[RowT, ResultT](
    conn: Connection[Any],
    rows: Sequence[RowT],
    write: Callable[[Sequence[RowT]], Iterable[ResultT]],
    *,
    has_lock_timeout: bool = False,
) -> tuple[list[ResultT], list[tuple[RowT, psycopg.Error]]]:
    """Write rows in order with one statement, bisecting the batch if the database refuses it.

    Returns the combined results of ``write``, which must accept an empty batch, and the rows that
    are refused even on their own. In autocommit each part is committed; in a transaction a refused
    part is rolled back to a savepoint. If ``write`` has a short lock timeout of its own, no
    transaction is opened to set one.

    Raises:
        psycopg.Error: the server is unavailable, or the statement fails even without rows.
    """
    is_in_transaction = conn.info.transaction_status != TransactionStatus.IDLE

    def write_as_it_is(part: Sequence[RowT]) -> list[ResultT]:
        with conn.transaction() if is_in_transaction else nullcontext():
            return list(write(part))

    write_part = write_as_it_is if has_lock_timeout else partial(_write_sub_batch, conn, write)
    try:
        return write_as_it_is(rows), []
    except psycopg.Error as error:
        if is_server_or_network_error(conn, error):
            raise
        first_error = error
    write_part(())
    if len(rows) == 1:
        return [], [(rows[0], first_error)]
    results: list[ResultT] = []
    refused: list[tuple[RowT, psycopg.Error]] = []
    parts = _split_in_half(rows)
    while parts:
        part = parts.pop()
        try:
            results += write_part(part)
        except psycopg.Error as error:
            if is_server_or_network_error(conn, error):
                raise
            if len(part) == 1:
                refused.append((part[0], error))
            else:
                parts += _split_in_half(part)
    return results, refused


def record_database_refusals(
    conn: Connection[Any], step: WriteStepName, errors: Mapping[UUID, psycopg.Error]
) -> None:
    """Make ``step`` skip these deliveries or events for a while, and log why."""
    if not errors:
        return
    reasons = {id_: first_line_of_error(error) for id_, error in errors.items()}
    params = {
        "step": step,
        "ids": list(reasons),
        "errors": list(reasons.values()),
        "shortest": MIN_RETRY_DELAY,
        "longest": MAX_RETRY_DELAY,
    }
    conn.execute(_SQL.record_database_refusals, params)
    for reason in dict.fromkeys(reasons.values()):
        ids = [id_ for id_, row_reason in reasons.items() if row_reason == reason]
        log.error("row.refused step=%s count=%d first=%s error=%r", step, len(ids), ids[0], reason)


def read_refused_row_groups(conn: Connection[Any]) -> Sequence[RefusedRowGroup]:
    """Return the refused rows grouped by step and error, the largest groups first."""
    return fetch_all(
        conn, RefusedRowGroup, _SQL.read_refused_row_groups, {"few": _MAX_REASONS_LISTED}
    )


def read_refusals_of_row(conn: Connection[Any], id_: UUID) -> Sequence[RefusedRowGroup]:
    """Return the database errors for which workers currently skip one delivery or event."""
    return fetch_all(
        conn,
        RefusedRowGroup,
        _SQL.read_refusals_of_row,
        {"steps": [*get_args(WriteStepName)], "id": id_},
    )


def clear_refusals_of_rows(conn: Connection[Any], step: WriteStepName, ids: Sequence[UUID]) -> None:
    """Delete the refusal records of rows that have now been written successfully."""
    if ids:
        conn.execute(_SQL.clear_refusals_of_rows, {"step": step, "ids": list(ids)})


def delete_stale_refusals(conn: Connection[Any]) -> bool:
    """Delete a batch of the records of rows that the database no longer refuses."""
    return delete_batch(conn, _SQL.delete_stale_refusals, after=_REFUSAL_RETENTION)


def _split_in_half[RowT](rows: Sequence[RowT]) -> list[Sequence[RowT]]:
    """Split rows in half. The first half comes last, so that a stack pops it first."""
    middle = len(rows) // 2
    return [rows[middle:], rows[:middle]]


def _write_sub_batch[RowT, ResultT](
    conn: Connection[Any],
    write: Callable[[Sequence[RowT]], Iterable[ResultT]],
    part: Sequence[RowT],
) -> list[ResultT]:
    with conn.transaction():
        set_short_lock_timeout(conn)
        return list(write(part))


def first_line_of_error(error: psycopg.Error) -> str:
    """Return only the first line of an error, because its details may quote the row's data."""
    return error.diag.message_primary or str(error).partition("\n")[0] or type(error).__name__
