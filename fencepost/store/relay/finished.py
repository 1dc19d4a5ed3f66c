"""Deletes, keeps and requeues the rows of an outbox table that the relay has finished."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final, LiteralString

import psycopg

from fencepost.relay.rows import Row
from fencepost.store.queries import load_named_statements
from fencepost.store.relay.outbox import (
    MAX_BATCH_ROWS,
    OutboxReadParams,
    OutboxReadResult,
    SourceOutboxTable,
    array_literal,
)

_SQL: Final = load_named_statements("relay/finished.sql")
_MAX_SCANNED_ROWS: Final = 50_000


def delete_rows(outbox: SourceOutboxTable, rows: Sequence[Row]) -> None:
    """Delete outbox rows that Fencepost has durably stored, as events or as refused rows."""
    if rows:
        _delete(outbox, _SQL.delete_rows, rows)


def erase_rows(outbox: SourceOutboxTable, rows: Sequence[Row]) -> None:
    """Delete rows, and wait for the source's disk: a crash must not undo what is called erased."""
    _delete(outbox, f"{_SQL.commit_durably}\n{_SQL.delete_rows}", rows)


def mark_relayed(outbox: SourceOutboxTable, rows: Sequence[Row], at: datetime | None) -> None:
    """Mark rows as relayed at ``at``, in Fencepost's database time. None keeps them forever."""
    if rows:
        outbox.run_statement(_SQL.mark_relayed, at=at or "infinity", **_row_id_params(rows))


def read_rows(
    outbox: SourceOutboxTable, params: OutboxReadParams, ids: Collection[int]
) -> OutboxReadResult:
    """Read as many of these rows as fit in a batch."""
    return outbox.read_batch(_SQL.rows_by_id_query, params, ids=array_literal(ids))


def read_rows_relayed_since(
    outbox: SourceOutboxTable, params: OutboxReadParams, *, after: int, since: datetime
) -> OutboxReadResult:
    """Read the first rows that were kept after ``since`` or are oversized, in a bounded scan."""
    scan = {"after": after, "max_scanned": _MAX_SCANNED_ROWS}
    marked = outbox.run_statement(
        _SQL.list_ids_relayed_since, since=since, limit=MAX_BATCH_ROWS, **scan
    )
    ids = [id_ for (id_,) in marked]
    scanned_to = ids[-1] if len(ids) == MAX_BATCH_ROWS else find_scan_end(outbox, **scan)
    return replace(read_rows(outbox, params, ids), scanned_to=scanned_to)


def requeue_rows(outbox: SourceOutboxTable, rows: Sequence[Row], *, oversized_from: int) -> int:
    """Have rows relayed again, and return their number. We mark no smaller row as oversized."""
    if not rows:
        return 0
    ids = array_literal([row.id for row in rows])
    left_ids = array_literal([row.id for row in rows if row.size > oversized_from])
    return len(outbox.run_statement(_SQL.requeue_rows, ids=ids, left_ids=left_ids))


def read_rows_relayed_before(
    outbox: SourceOutboxTable, read_params: OutboxReadParams, *, after: int, before: datetime
) -> OutboxReadResult:
    """Read the first kept rows that were relayed before ``before``, in a bounded scan."""
    scan = {"after": after, "max_scanned": _MAX_SCANNED_ROWS}
    kept = outbox.run_statement(_SQL.list_kept_rows, before=before, limit=MAX_BATCH_ROWS, **scan)
    expired = {id_: relayed_at for id_, relayed_at in kept if relayed_at is not None}
    read = outbox.read_batch(_SQL.expired_rows_query, read_params, ids=array_literal(expired))
    scanned_to = None if len(kept) == MAX_BATCH_ROWS else find_scan_end(outbox, **scan)
    rows = [replace(row, relayed_at=expired[row.id]) for row in read.rows]
    return replace(read, rows=rows, scanned_to=scanned_to)


def read_oversized_row(
    outbox: SourceOutboxTable, reading: OutboxReadParams, id_: int
) -> OutboxReadResult:
    """Read a row that was left in the source because it was too large to copy."""
    return outbox.read_batch(_SQL.oversized_row_query, reading, id=id_)


def find_scan_end(outbox: SourceOutboxTable, *, after: int, max_scanned: int) -> int | None:
    """Return the last of the next ``max_scanned`` ids, or None if they reach the table's end."""
    ((last,),) = outbox.run_statement(_SQL.find_scan_end, after=after, max_scanned=max_scanned)
    return None if last is None else int(last)


def _delete(outbox: SourceOutboxTable, statement: LiteralString, rows: Sequence[Row]) -> None:
    try:
        outbox.run_statement(statement, **_row_id_params(rows))
    except psycopg.Error:
        outbox.rows_changed["DELETE"] += len(rows)  # the source's statistics may count them
        raise


def _row_id_params(rows: Sequence[Row]) -> Mapping[str, str]:
    left = [row for row in rows if row.checksum is None]
    return {
        "ids": array_literal([row.id for row in rows]),
        "checksums": array_literal([row.checksum for row in rows if row.checksum is not None]),
        "left_ids": array_literal([row.id for row in left]),
        "left_pairs": array_literal([f"{row.id}/{row.stored_id or ''}" for row in left]),
    }
