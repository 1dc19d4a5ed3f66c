"""The queue of events whose payloads are to be checked against their types' schemas."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any
from uuid import UUID

from psycopg import Connection
from psycopg.rows import args_row, tuple_row

from fencepost.store.queries import (
    encode_text_array,
    encode_uuid_array,
    fetch_all_with_raw_cursor,
    load_named_statements,
)

_SQL = load_named_statements("publishing/payload_checks.sql")


@dataclass(frozen=True, slots=True)
class UncheckedEvent:
    """An event that awaits its schema check. ``sealed`` is None if its payload was erased."""

    id: UUID
    event_type: str
    tenant: str | None
    created_at: datetime
    content_type: str
    sealed: bytes | None = field(repr=False)


def claim_events_for_schema_check(
    conn: Connection[Any], batch_size: int, *, is_slow: bool
) -> list[UncheckedEvent]:
    """Return the oldest unchecked events, and hide them from other workers for a minute."""
    return fetch_all_with_raw_cursor(
        conn,
        _SQL.claim_events_for_schema_check,
        {"batch": batch_size, "is_slow": is_slow},
        args_row(UncheckedEvent),
    )


def requeue_as_slow_checks(conn: Connection[Any], event_ids: Collection[UUID]) -> None:
    """Return events to the queue marked as slow, so that quick checks go first."""
    conn.execute(_SQL.requeue_as_slow_checks, {"ids": encode_uuid_array(event_ids)})


def read_payload_schemas(conn: Connection[Any], event_types: Collection[str]) -> dict[str, str]:
    """Return the JSON schemas of those event types that have validation turned on."""
    return dict(
        fetch_all_with_raw_cursor(
            conn, _SQL.read_payload_schemas, {"types": encode_text_array(event_types)}, tuple_row
        )
    )


def read_schemas_to_enforce(conn: Connection[Any], event_ids: Collection[UUID]) -> dict[UUID, str]:
    """Return the JSON schemas of those events that must pass a check before they are sent."""
    params = {"ids": encode_uuid_array(event_ids)}
    return dict(fetch_all_with_raw_cursor(conn, _SQL.read_schemas_to_enforce, params, tuple_row))


def finish_payload_checks(
    conn: Connection[Any], results: Sequence[tuple[UncheckedEvent, str | None]]
) -> None:
    """Remove events from the queue, and store the message of each check that found a problem."""
    params = {
        "ids": encode_uuid_array(event.id for event, _ in results),
        "types": encode_text_array(event.event_type for event, _ in results),
        "messages": encode_text_array(message for _, message in results),
    }
    conn.execute(_SQL.finish_payload_checks, params)
