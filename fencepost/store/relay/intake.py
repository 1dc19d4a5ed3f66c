"""Turns a source's rows into events. A row's event id never changes, so this is idempotent."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection
from psycopg.rows import TupleRow, tuple_row

from fencepost.errors import IdempotencyConflictError
from fencepost.models import OUTBOX_OF
from fencepost.publish import Producer, Sealed
from fencepost.relay.rows import Code, RefusedError, Row, Rules, valid_tenant
from fencepost.store.encodings import codec_of
from fencepost.store.installation import environment as environments
from fencepost.store.lists import fetch_one, fetch_value
from fencepost.store.queries import bigints, byteas, floats, load, run, texts, uuids
from fencepost.store.relay.sources import Lease, LeaseLostError

_SQL: Final = load("relay/intake.sql")
_PREPARE: Final = _SQL.prepare.format(is_our_environment=environments.IS_OURS)
_PUBLISH: Final = _SQL.publish.format(server=_SQL.server)
_MAX_TYPE_LENGTH: Final = 128


@dataclass(frozen=True, slots=True, kw_only=True)
class Prepared:
    """What the owner node knows about a batch of rows.

    Attributes:
        done: the ids of rows that are already an event on the owner, or are recorded as refused.
        homes: the node of each tenant that does not live on the owner.
        removals: for each tenant that was ever removed, the seconds since it was created again, or
            None if it is still removed.
    """

    now: datetime
    rules: Rules
    done: Collection[UUID]
    homes: Mapping[str, str]
    removals: Mapping[str, float | None]
    is_fleet: bool


def prepare(
    conn: Connection[Any], lease: Lease, rows: Sequence[Row], *, environment: str | None
) -> Prepared:
    """Read what is needed to relay these rows. Raises LeaseLostError."""
    codec = codec_of(conn.info.parameter_status("server_encoding") or "UTF8")
    by_tenant = {row.tenant: row for row in rows}
    types = {row.event_type[:_MAX_TYPE_LENGTH] for row in rows}
    params = lease.key | {
        "ids": uuids(row.event_id for row in rows),
        "tenants": texts(valid_tenant(row, codec) for row in by_tenant.values()),
        "types": texts(name for name in types if name.isascii()),
        "environment": environment,
    }
    found = run(conn, _PREPARE, params, tuple_row)
    if not found:
        raise LeaseLostError
    now, max_bytes, require_sealed, done, homes, removals, schemas, is_fleet = found[0]
    return Prepared(
        now=now,
        rules=Rules(max_bytes, require_sealed, schemas or {}, codec),
        done=set(done),
        homes=homes or {},
        removals=removals or {},
        is_fleet=is_fleet,
    )


class Mark(NamedTuple):
    """A node's record of a source. Unless ``is_intact``, the node may have lost recent events."""

    server: str
    is_intact: bool
    relayed_at: datetime | None


def is_ready(conn: Connection[Any], lease: Lease) -> bool:
    """Return whether this node would accept events written under this lease."""
    return bool(fetch_value(conn, _SQL.read_mark.format(server=_SQL.server), lease.key))


def raise_token(conn: Connection[Any], lease: Lease) -> Mark:
    """Store the lease's token on a node, to fence off earlier holders. Raises LeaseLostError."""
    mark = fetch_one(conn, Mark, _SQL.raise_token.format(server=_SQL.server), lease.key)
    if mark is None:
        raise LeaseLostError
    return mark


def confirm_server(conn: Connection[Any], lease: Lease, mark: Mark) -> None:
    """Let a node accept events again, once the rows that it may have lost have been requeued."""
    conn.execute(_SQL.confirm_server, lease.key | {"server": mark.server})


class Accepted(NamedTuple):
    """A row that has passed the checks, and its encrypted event."""

    row: Row
    sealed: Sealed
    traceparent: str | None


class Written(NamedTuple):
    """A committed batch: its time on the node's clock, and the rows that the node refused."""

    at: datetime
    refused: Sequence[tuple[Row, RefusedError]]


def publish(
    conn: Connection[Any],
    lease: Lease,
    batch: Sequence[Accepted],
    *,
    producer: Producer,
    now: float,
) -> Written | None:
    """Write the events that a node lacks. If ``is_ready`` is false, write nothing and return None.

    ``now`` must be on the same clock as ``Row.published``.
    """
    events = [each.sealed.event for each in batch]
    params = lease.key | {
        "node": OUTBOX_OF + lease.name,
        "ids": uuids(each.sealed.id for each in batch),
        "event_types": texts(event.event_type for event in events),
        "content_types": texts(event.content_type for event in events),
        "keys": texts(event.idempotency_key for event in events),
        "sizes": bigints(len(event.payload) for event in events),
        "key_ids": texts(each.sealed.key_id for each in batch),
        "payloads": byteas(each.sealed.sealed for each in batch),
        "macs": byteas(each.sealed.mac for each in batch),
        "tenants": texts(event.tenant for event in events),
        "subscriptions": texts((e.subscription and str(e.subscription)) or None for e in events),
        "refs": byteas(each.sealed.refs for each in batch),
        "ages": floats(max(0.0, now - each.row.published) for each in batch),
        "traceparents": texts(each.traceparent for each in batch),
    }
    results = run(conn, _PUBLISH, params, tuple_row)
    if not results:
        return None
    return Written(results[0][0], list(_refusals(batch, results, producer)))


def _refusals(
    batch: Sequence[Accepted], results: Sequence[TupleRow], producer: Producer
) -> Iterator[tuple[Row, RefusedError]]:
    """Yield the rows that the database refused, or whose idempotency key is another event's."""
    for _, place, is_alike, first_mac, refusal in results:
        if place is None:
            continue
        row, sealed, _ = batch[place - 1]
        if refusal is not None:
            yield row, RefusedError(Code.INVALID, refusal)
            continue
        try:
            producer.check_same_event(sealed.event, first_mac, is_alike=is_alike)
        except IdempotencyConflictError as error:
            yield row, RefusedError(Code.KEY_REUSED, str(error))
