"""Turns a source's rows into events. A row's event id never changes, so this is idempotent."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection
from psycopg.rows import TupleRow, tuple_row

from fencepost.errors import IdempotencyConflictError
from fencepost.models import RELAYED_EVENT_HOST_PREFIX
from fencepost.producer import NewEvent, Producer, SealedEvent
from fencepost.relay.identity import StoredEvent, StoredKey, StoredRefusal
from fencepost.relay.rows import (
    EventValidationRules,
    RefusalCode,
    Row,
    RowRefusedError,
    tenant_if_valid,
)
from fencepost.store.encodings import python_codec_for
from fencepost.store.queries import (
    encode_bigint_array,
    encode_bytea_array,
    encode_float_array,
    encode_text_array,
    encode_uuid_array,
    fetch_all_with_raw_cursor,
    load_named_statements,
)
from fencepost.store.relay.sources import SourceLease, SourceLeaseLostError
from fencepost.store.rows import fetch_all, fetch_one, fetch_value
from fencepost.traces import Trace

_SQL: Final = load_named_statements("relay/intake.sql")
_MAX_EVENT_TYPE_LENGTH: Final = 128


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchFacts:
    """What our database knows about a batch of a source's outbox rows.

    Attributes:
        added_at: when the source was added.
        taken: the event ids under which a row may be stored.
        removals: for each tenant that was ever removed, when it was created again, on our
            monotonic clock, or None if it is still removed.
        discarded_until: by type of the rows without a time, where its last discard ends.
    """

    now: datetime
    rules: EventValidationRules
    compress: bool
    added_at: datetime
    taken: Collection[UUID]
    removals: Mapping[str, float | None]
    discarded_until: Mapping[str, float]


def read_batch_facts(
    conn: Connection[Any],
    lease: SourceLease,
    rows: Sequence[Row],
    *,
    environment: str | None,
    clock: Callable[[], float],
) -> BatchFacts:
    """Read what our database knows about a batch of outbox rows. Raises SourceLeaseLostError."""
    codec = python_codec_for(conn.info.parameter_status("server_encoding") or "UTF8")
    by_tenant = {row.tenant: row for row in rows}
    types = {row.event_type[:_MAX_EVENT_TYPE_LENGTH] for row in rows if row.event_type.isascii()}
    undated_types = {row.event_type for row in rows if row.undated_since is not None}
    params = lease.fencing_sql_params | {
        "ids": encode_uuid_array(row.event_id for row in rows),
        "tenants": encode_text_array(tenant_if_valid(row, codec) for row in by_tenant.values()),
        "types": encode_text_array(types),
        "undated_types": encode_text_array(types & undated_types),
        "environment": environment,
    }
    asked_at = clock()  # a later time would discard rows from just after a tenant's creation
    results = fetch_all_with_raw_cursor(conn, _SQL.read_batch_facts, params, tuple_row)
    if not results:
        raise SourceLeaseLostError
    now, max_bytes, require_sealed, compress, added_at, taken, removals, schemas, discards = (
        results[0]
    )
    return BatchFacts(
        now=now,
        rules=EventValidationRules(max_bytes, require_sealed, schemas or {}, codec),
        compress=compress,
        added_at=added_at,
        taken=taken,
        removals={
            tenant: None if age is None else asked_at - age
            for tenant, age in (removals or {}).items()
        },
        discarded_until={name: clock() - age for name, age in (discards or {}).items()},
    )


def list_stored(
    conn: Connection[Any], source_id: UUID, ids: Collection[UUID], now: float
) -> Iterator[StoredEvent | StoredRefusal]:
    """Yield the events and refusals with these ids. ``now`` is on the clock of the rows."""
    params = {"ids": encode_uuid_array(ids), "source_id": source_id, "now": now}
    # A prepared plan could be one that scans tables which were small when it was made.
    yield from fetch_all(
        conn, StoredEvent, _SQL.list_stored_events, params, prepare=False, binary=True
    )
    yield from fetch_all(
        conn, StoredRefusal, _SQL.list_stored_refusals, params, prepare=False, binary=True
    )


def read_sealed(conn: Connection[Any], stored: StoredEvent | StoredRefusal) -> bytes | None:
    """Return the encrypted content of an event or a refused row, unless it is gone."""
    statement = (
        _SQL.read_sealed_payload
        if isinstance(stored, StoredEvent)
        else _SQL.read_sealed_refused_row
    )
    sealed: bytes | None = fetch_value(conn, statement, {"id": stored.id})
    return sealed


def read_key(conn: Connection[Any], row: Row) -> StoredKey | None:
    """Return a row's idempotency key, if it is in use. Without a key, its id serves as one."""
    params = {"tenant": row.tenant, "key": row.idempotency_key or str(row.event_id)}
    return fetch_one(conn, StoredKey, _SQL.read_idempotency_key, params)


class SourceMark(NamedTuple):
    """Our record of a source. Unless ``is_intact``, our database may have lost recent events."""

    server: str
    is_intact: bool
    relayed_at: datetime | None


def is_source_lease_accepted(conn: Connection[Any], lease: SourceLease) -> bool:
    """Return whether our database would accept events written under this lease."""
    return bool(fetch_value(conn, _SQL.is_source_lease_accepted, lease.fencing_sql_params))


def store_fencing_token(conn: Connection[Any], lease: SourceLease) -> SourceMark:
    """Store the lease's fencing token, so that our database refuses earlier lease holders.

    Raises SourceLeaseLostError if a higher token is stored already.
    """
    mark = fetch_one(
        conn,
        SourceMark,
        _SQL.store_fencing_token,
        lease.fencing_sql_params,
    )
    if mark is None:
        raise SourceLeaseLostError
    return mark


def accept_events_again(conn: Connection[Any], lease: SourceLease, mark: SourceMark) -> None:
    """Accept events again, once the rows whose events may be lost have been requeued."""
    conn.execute(_SQL.accept_events_again, lease.fencing_sql_params | {"server": mark.server})


class ValidatedOutboxRow(NamedTuple):
    """An outbox row that has passed validation, and its encrypted event."""

    row: Row
    sealed: SealedEvent
    trace: Trace | None


class CommittedBatch(NamedTuple):
    """A committed batch: its time on our database's clock, and the rows that made no event."""

    at: datetime
    skipped: Mapping[UUID, RowRefusedError | None]  # None: its id or its key is a repeat


def publish_rows(
    conn: Connection[Any],
    lease: SourceLease,
    batch: Sequence[ValidatedOutboxRow],
    *,
    producer: Producer,
    now: float,
) -> CommittedBatch | None:
    """Write a batch's new events. Return None, writing nothing, if the lease is refused.

    ``now`` must be on the same clock as ``Row.published``.
    """
    params = {
        **lease.fencing_sql_params,
        **_event_params([accepted.sealed.event for accepted in batch]),
        "node": RELAYED_EVENT_HOST_PREFIX + lease.name,
        "ids": encode_uuid_array(accepted.sealed.id for accepted in batch),
        "key_ids": encode_text_array(accepted.sealed.key_id for accepted in batch),
        "payloads": encode_bytea_array(accepted.sealed.sealed for accepted in batch),
        "macs": encode_bytea_array(accepted.sealed.mac for accepted in batch),
        "refs": encode_bytea_array(accepted.sealed.refs for accepted in batch),
        "ages": encode_float_array(max(0.0, now - accepted.row.published) for accepted in batch),
        "insert_ages": encode_float_array(now - (each.row.inserted or now) for each in batch),
        "traceparents": encode_text_array(
            each.trace.as_lines() if each.trace else None for each in batch
        ),
    }
    results = fetch_all_with_raw_cursor(conn, _SQL.publish_batch, params, tuple_row)
    if not results:
        return None
    return CommittedBatch(results[0][0], dict(_skipped_rows(batch, results, producer)))


def _event_params(events: Sequence[NewEvent]) -> dict[str, object]:
    """Return the arrays of the events' fields that are stored unencrypted."""
    subscriptions = (str(event.subscription) if event.subscription else None for event in events)
    return {
        "event_types": encode_text_array(event.event_type for event in events),
        "content_types": encode_text_array(event.content_type for event in events),
        "keys": encode_text_array(event.idempotency_key for event in events),
        "sizes": encode_bigint_array(len(event.payload) for event in events),
        "tenants": encode_text_array(event.tenant for event in events),
        "subscriptions": encode_text_array(subscriptions),
    }


def _skipped_rows(
    batch: Sequence[ValidatedOutboxRow], results: Sequence[TupleRow], producer: Producer
) -> Iterator[tuple[UUID, RowRefusedError | None]]:
    """Yield the rows that the database refused, or whose id or idempotency key it has."""
    for _, position, is_alike, first_mac, refusal in results:
        if position is None:
            continue
        row, sealed, _ = batch[position - 1]
        if refusal is not None:
            yield row.event_id, RowRefusedError(RefusalCode.INVALID, refusal)
            continue
        try:
            producer.check_same_event(sealed.event, first_mac, is_alike=is_alike)
        except IdempotencyConflictError as error:
            yield row.event_id, RowRefusedError(RefusalCode.KEY_REUSED, str(error))
        else:
            yield row.event_id, None
