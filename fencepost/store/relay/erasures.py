"""Finds and deletes a source's rows of removed tenants and erased events."""

from collections.abc import Collection, Mapping, Sequence
from datetime import timedelta
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from fencepost.store.encodings import python_codec_for
from fencepost.store.pruning import delete_batch
from fencepost.store.queries import load_named_statements
from fencepost.store.relay.finished import find_scan_end
from fencepost.store.relay.outbox import (
    MAX_BATCH_ROWS,
    SourceOutboxTable,
    array_literal,
)
from fencepost.store.relay.sources import SourceLease
from fencepost.store.rows import fetch_all, fetch_column

_SQL: Final = load_named_statements("relay/erasures.sql")
_ERASURES_PER_SCAN: Final = 1000
ROWS_PER_STEP: Final = 20_000


class Erasure(NamedTuple):
    """An erased event, or a removed tenant if ``event`` is None."""

    id: UUID
    tenant: str | None
    event: UUID | None
    idempotency_key: str | None


def list_queued(conn: Connection[Any], lease: SourceLease) -> Sequence[Erasure]:
    """Return as many erasures as one scan of the source looks for."""
    params = {"name": lease.name, "id": str(lease.source_id), "limit": _ERASURES_PER_SCAN}
    return fetch_all(conn, Erasure, _SQL.list_queued_erasures, params)


def list_successors(conn: Connection[Any], tenants: Collection[str | None]) -> dict[str, float]:
    """Return those of the removed tenants that were created again, with the Unix time of that."""
    return dict(conn.execute(_SQL.list_recreated_tenants, {"tenants": list(tenants)}).fetchall())


def confirm(conn: Connection[Any], erasures: Sequence[Erasure]) -> None:
    """Record that their source has no rows of these erasures."""
    conn.execute(_SQL.confirm_erasures, {"ids": [each.id for each in erasures]})


def list_awaited_sources(conn: Connection[Any], tenant: str) -> Sequence[str]:
    """Return the sources that may still have rows of a removed tenant."""
    return fetch_column(conn, _SQL.list_awaited_sources, {"tenant": tenant})


def prune(conn: Connection[Any], *, keep: timedelta) -> bool:
    """Delete a batch of the old erasures that no source will confirm."""
    return delete_batch(conn, _SQL.prune_erasures_of_removed_sources, keep=keep)


class Candidates(NamedTuple):
    """The rows that one step of a scan has found. Some may belong to no erasure.

    Attributes:
        relayed_at: by row id, a Unix time, or None if the row waits.
        stopped_at: the id after which the scan goes on, or None at the table's end.
    """

    relayed_at: Mapping[int, float | None]
    stopped_at: int | None


def find_rows(outbox: SourceOutboxTable, erasures: Sequence[Erasure], *, after: int) -> Candidates:
    """Look through the next rows of the table."""
    ((encoding,),) = outbox.run_statement(_SQL.read_encoding)
    last = find_scan_end(outbox, after=after, max_scanned=ROWS_PER_STEP)
    codec = python_codec_for(encoding)
    tenants = [each.tenant for each in erasures if each.tenant and not each.event]
    keys = [each.idempotency_key for each in erasures if each.idempotency_key]
    id_times = [each.event.bytes[:6] for each in erasures if each.event]
    found = outbox.run_statement(
        _SQL.find_rows_to_erase,
        after=after,
        last=last,
        limit=MAX_BATCH_ROWS,
        encoding=encoding,
        tenants=[tenant.encode(codec, "replace") for tenant in tenants],
        keys=[key.encode(codec, "replace") for key in keys],
        id_times=id_times,
        milliseconds=array_literal([int.from_bytes(each) for each in id_times]),
    )
    if len(found) == MAX_BATCH_ROWS:
        return Candidates(dict(found), found[-1][0])
    return Candidates(dict(found), last)
