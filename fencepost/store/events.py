"""Reads events and their payloads, and erases payloads."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from psycopg import Connection
from psycopg.rows import dict_row

from fencepost.deliveries.models import Event
from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, NotFoundError
from fencepost.store.audit import check_reason, log_action, need_transaction
from fencepost.store.lists import fetch_one
from fencepost.store.queries import load

_SQL = load("events.sql")


def get_event(conn: Connection[Any], event_id: UUID) -> Event:
    """Return an event without its payload, or raise NotFoundError."""
    event = fetch_one(conn, Event, _SQL.get_event, {"id": event_id})
    if event is None:
        raise NotFoundError(f"There is no event {event_id}.")
    return event


def read_payload(conn: Connection[Any], keyring: Keyring, event_id: UUID) -> bytes:
    """Return an event's payload exactly as published. The caller logs the access.

    Raises:
        NotFoundError: the event does not exist or its payload was erased.
        KeyUnavailableError: its key is not in the keyring.
        UndecryptableError: the ciphertext was modified or moved.
    """
    with conn.cursor(row_factory=dict_row, binary=True) as cur:
        row = cur.execute(_SQL.read_payload, {"id": event_id}).fetchone()
    if row is None:
        raise NotFoundError(f"There is no event {event_id}.")
    if row["sealed"] is not None:
        return keyring.open_payload(
            row["sealed"],
            event_id=event_id,
            content_type=row["content_type"],
            event_type=row["event_type"],
        )
    if row["clear"] is not None:
        return bytes(row["clear"])
    raise NotFoundError(f"The payload of event {event_id} was erased.")


def erase_event(
    conn: Connection[Any], event_id: UUID, *, actor: str, reason: str | None = None
) -> Event:
    """Permanently delete an event's payload and stored responses. Idempotent; needs a transaction.

    The event, its deliveries and their trails remain. Pending deliveries end in the DLQ and cannot
    be replayed. The data stays in dead rows until the next vacuum, and in any backups and WAL.

    Raises:
        NotFoundError: the event does not exist.
        ConflictError: it is not fanned out yet or is being sent; try again.
    """
    need_transaction(conn)
    reason = check_reason(reason)
    event = get_event(conn, event_id)
    with conn.cursor(row_factory=dict_row) as cur:
        row = cur.execute(_SQL.erase_event, {"id": event_id}).fetchone()
    if row is None or row["was_erased"]:
        return event
    if not row["is_erased"]:
        why = "has not been fanned out yet" if row["is_waiting"] else "is being sent"
        raise ConflictError(f"Event {event_id} {why}; nothing was erased. Try again in a moment.")
    params = {"reason": reason, "bytes": event.payload_bytes, "answers": row["answers"]}
    log_action(conn, actor=actor, action="event.erase", target=str(event_id), params=params)
    return get_event(conn, event_id)
