"""Keeps the rows that a relay has refused, until somebody retries or discards them."""

from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row

from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.encryption.keyring import Keyring
from fencepost.encryption.sealing import unpacked_size
from fencepost.errors import ConflictError, KeyUnavailableError, NotFoundError, UndecryptableError
from fencepost.relay import identity, rows
from fencepost.relay.rows import RefusalCode, RefusedRowSummary, Row, RowRefusedError
from fencepost.relay.sources import Source
from fencepost.store.history.audit import require_transaction
from fencepost.store.lists import fetch_page
from fencepost.store.pruning import delete_batch
from fencepost.store.queries import (
    encode_bigint_array,
    encode_bytea_array,
    encode_float_array,
    encode_text_array,
    encode_uuid_array,
    load_named_statements,
)
from fencepost.store.relay.outbox import MAX_BATCH_ROWS, MAX_RELAY_BATCH_BYTES
from fencepost.store.relay.sources import SourceLease, SourceLeaseLostError, audit_source_action
from fencepost.store.rows import fetch_value
from fencepost.text import escape_to_one_line

_SQL: Final = load_named_statements("relay/refusals.sql")

TENANT_REMOVED_REASON: Final = "its tenant was removed"


# Functions that the relay calls


def store_refused_rows(
    conn: Connection[Any],
    lease: SourceLease,
    refused: Sequence[tuple[Row, RowRefusedError]],
    *,
    keyring: Keyring,
    codec: str,
    now: float,
) -> list[UUID]:
    """Store the refused rows whose ids are free, and return those. Raises SourceLeaseLostError.

    ``now`` is on the clock of ``Row.published``.
    """
    copies = [
        None if row.is_left or error.code is RefusalCode.TENANT_REMOVED else row
        for row, error in refused
    ]
    original_ids = (str(row.original_id) if row.original_id else None for row, _ in refused)
    params = lease.fencing_sql_params | {
        "ids": encode_uuid_array(row.event_id for row, _ in refused),
        "tenants": encode_text_array(rows.tenant_if_valid(row, codec) for row, _ in refused),
        "event_types": encode_text_array(rows.event_type_if_valid(row) for row, _ in refused),
        "codes": encode_text_array(error.code for _, error in refused),
        "reasons": encode_text_array(escape_to_one_line(str(error)) for _, error in refused),
        "sealed": encode_bytea_array(
            rows.seal_refused_row(row, keyring) if row else None for row in copies
        ),
        "macs": encode_bytea_array(
            identity.compute_mac(row, keyring) if row else None for row in copies
        ),
        "original_ids": encode_text_array(original_ids),
        "left_row_ids": encode_bigint_array(row.id if row.is_left else None for row, _ in refused),
        "ages": encode_float_array(max(0.0, now - row.published) for row, _ in refused),
    }
    stored = fetch_value(conn, _SQL.store_refused_rows, params)
    if stored is None:
        raise SourceLeaseLostError
    return list(stored)


def read_rows_to_retry(
    conn: Connection[Any], lease: SourceLease, keyring: Keyring, now: float
) -> list[Row]:
    """Return the oldest refused rows that await a retry. Undecryptable rows are refused again."""
    params = lease.fencing_sql_params | {
        "limit": MAX_BATCH_ROWS,
        "max_bytes": MAX_RELAY_BATCH_BYTES,
    }
    decrypted_rows = []
    retrying = conn.execute(_SQL.read_rows_to_retry, params, binary=True).fetchall()
    unpacked_bytes = 0
    for id_, original_id, sealed, age in retrying:
        if unpacked_bytes >= MAX_RELAY_BATCH_BYTES:
            break
        try:
            row = rows.unseal_refused_row(sealed, keyring, event_id=id_, published=now - age)
            decrypted_rows.append(replace(row, original_id=original_id))
            unpacked_bytes += unpacked_size(row.encrypted or b"") or 0
        except (KeyUnavailableError, UndecryptableError) as error:
            is_key_missing = isinstance(error, KeyUnavailableError)
            code = RefusalCode.KEY_MISSING if is_key_missing else RefusalCode.UNDECRYPTABLE
            conn.execute(
                _SQL.mark_refused_again, {"id": id_, "code": code.value, "reason": str(error)}
            )
    return decrypted_rows


class OversizedSourceRow(NamedTuple):
    """An oversized row that was left in its source, and is now to be retried or deleted there."""

    id: UUID
    original_id: UUID | None
    row_id: int
    is_retrying: bool
    published: float  # when it was published, on this process's monotonic clock


def list_oversized_rows(
    conn: Connection[Any], lease: SourceLease, now: float
) -> list[OversizedSourceRow]:
    """Return the oversized rows left in the source that are now to be retried or discarded."""
    left = conn.execute(_SQL.list_oversized_rows, lease.fencing_sql_params)
    return [
        OversizedSourceRow(id_, original_id, row_id, is_retrying, published=now - age)
        for id_, original_id, row_id, is_retrying, age in left
    ]


def mark_oversized_rows_deleted(conn: Connection[Any], ids: Collection[UUID]) -> None:
    """Record that these discarded, oversized rows have been deleted from their source."""
    conn.execute(_SQL.mark_oversized_rows_deleted, {"ids": encode_uuid_array(ids)})


def delete_resolved_refusals(conn: Connection[Any], ids: Collection[UUID]) -> None:
    """Delete the refusals whose retry has succeeded."""
    conn.execute(_SQL.delete_resolved_refusals, {"ids": encode_uuid_array(ids)})


def retry_rows_that_lacked_key(conn: Connection[Any], lease: SourceLease) -> None:
    """Retry the rows whose encryption key was missing, since the lease's new holder may have it."""
    conn.execute(_SQL.retry_rows_that_lacked_key, lease.fencing_sql_params)


def erase_for_removed_tenants(conn: Connection[Any]) -> bool:
    """Discard and erase a batch of removed tenants' refused rows. Return if more may be left."""
    return delete_batch(conn, _SQL.erase_for_removed_tenants, reason=TENANT_REMOVED_REASON)


def prune_discarded_refusals(conn: Connection[Any], *, keep: timedelta) -> bool:
    """Delete a batch of the records of rows that were discarded more than ``keep`` ago."""
    return delete_batch(conn, _SQL.prune_discarded_refusals, keep=keep)


# Functions for operators' actions


@dataclass(frozen=True, slots=True, kw_only=True)
class RefusedRowSelection:
    """Selects some of a source's refused rows, or all of them if no field is set."""

    ids: list[UUID] | None = None
    code: str | None = None
    until: datetime | None = None  # only rows refused by then, so that none is discarded unseen


def list_refusals(
    conn: Connection[Any],
    source: Source,
    *,
    limit: int,
    code: str | None = None,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[RefusedRowSummary]:
    """List a source's refused rows, newest first."""
    return fetch_page(
        conn,
        sql.SQL(_SQL.list_refusals),
        {"source_id": source.id, "code": code},
        row_factory=class_row(RefusedRowSummary),
        position=lambda refusal: KeysetPosition(refusal.id),
        limit=limit,
        after=after,
        before=before,
    )


def explain_refused_event(conn: Connection[Any], event_id: UUID) -> str | None:
    """Explain why an event does not exist, if the relay refused its row. Otherwise return None."""
    refusal = conn.execute(_SQL.find_refusal_of_event, {"id": event_id}).fetchone()
    if refusal is None:
        return None
    source, reason, is_discarded = refusal
    fate = "refused and discarded" if is_discarded else "refused"
    return f"Its row in source {source} was {fate}: {reason}."


def count_selected_rows(
    conn: Connection[Any], source: Source, selection: RefusedRowSelection
) -> int:
    """Count the selected rows that are not discarded yet."""
    params = {"source_id": source.id, **asdict(selection)}
    ((count,),) = conn.execute(_SQL.count_selected_rows, params)
    return int(count)


def mark_refused_rows_for_retry(
    conn: Connection[Any], source: Source, selection: RefusedRowSelection, *, actor: str
) -> int:
    """Mark refused rows for the relay to try again, and return their number."""
    return _retry_or_discard_rows(conn, source, selection, "retry", actor)


def discard_refused_source_rows(
    conn: Connection[Any], source: Source, selection: RefusedRowSelection, *, actor: str
) -> int:
    """Discard refused rows, deleting their content for good, and return their number."""
    return _retry_or_discard_rows(conn, source, selection, "discard", actor)


def _retry_or_discard_rows(
    conn: Connection[Any], source: Source, selection: RefusedRowSelection, verb: str, actor: str
) -> int:
    require_transaction(conn)
    statement = _SQL.retry_refused_rows if verb == "retry" else _SQL.discard_refused_rows
    count = conn.execute(statement, {"source_id": source.id, **asdict(selection)}).rowcount
    if selection.ids is not None and count < len(set(selection.ids)):
        raise NotFoundError(f"Source {source.name} has no such refused row; nothing was changed.")
    params = {"code": selection.code, "rows": [str(id_) for id_ in selection.ids or ()]}
    audit_params = {name: value for name, value in params.items() if value}
    audit_source_action(conn, actor, verb, source, params=audit_params, affected=count)
    return count


def reveal_refused_row(
    conn: Connection[Any], keyring: Keyring, source: Source, id_: UUID, *, actor: str
) -> Row:
    """Return a refused row as written, and log the access. Raises like ``unseal_payload``."""
    require_transaction(conn)
    refusal = conn.execute(_SQL.reveal_refused_row, {"id": id_, "source_id": source.id}).fetchone()
    if refusal is None:
        raise NotFoundError(f"Source {source.name} has no refused row {id_}.")
    sealed, reason, original_id = refusal
    if sealed is None:
        raise ConflictError(reason)
    row = rows.unseal_refused_row(sealed, keyring, event_id=id_)
    audit_source_action(conn, actor, "reveal", source, params={"rows": [str(id_)]})
    return replace(row, original_id=original_id)
