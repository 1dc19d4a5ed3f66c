"""Events, and their payloads for those who may see them."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from psycopg import Connection
from psycopg.rows import class_row, dict_row

from fencepost.deliveries.models import Event
from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, NotFoundError
from fencepost.store.audit import check_reason, log_action, need_transaction
from fencepost.store.queries import load

_SQL = load("events.sql")


def get_event(conn: Connection[Any], event_id: UUID) -> Event:
    """Give one event, without its payload; its deliveries are ``deliveries.list_of_event``.

    Raises:
        NotFoundError: there is none with this id, or no longer.
    """
    with conn.cursor(row_factory=class_row(Event)) as cur:
        found = cur.execute(_SQL.get_event, {"id": event_id}).fetchone()
    if found is None:
        raise _none(event_id)
    return found


def read_payload(conn: Connection[Any], keyring: Keyring, event_id: UUID) -> bytes:
    """Give an event's payload exactly as it was published.

    Args:
        conn: reads only; who was shown it is logged by the caller.
        keyring: opens it.
        event_id: of the event.

    Raises:
        NotFoundError: there is no such event, or its payload was erased.
        KeyUnavailableError: its key is not in the keyring.
        UndecryptableError: it was changed or moved since.
    """
    with conn.cursor(row_factory=dict_row, binary=True) as cur:
        found = cur.execute(_SQL.read_payload, {"id": event_id}).fetchone()
    if found is None:
        raise _none(event_id)
    if found["sealed"] is not None:
        return keyring.open_payload(
            found["sealed"],
            event_id=event_id,
            content_type=found["content_type"],
            event_type=found["event_type"],
        )
    if found["clear"] is not None:
        return bytes(found["clear"])
    raise NotFoundError(f"The payload of event {event_id} was erased.")


def _none(event_id: UUID) -> NotFoundError:
    return NotFoundError(f"There is no event {event_id}.")


# Erasure: an event's payload and what receivers answered to it go; its story stays.


def erase_event(
    conn: Connection[Any],
    event_id: UUID,
    *,
    actor: str,
    reason: str | None = None,
) -> Event:
    """Delete an event's payload and the kept answers to it, for good.

    Events, deliveries and trail stay, without anything that was in the payload. What still waits
    to be sent ends in the DLQ, and nothing of it can be replayed. PostgreSQL keeps dead rows until
    the next vacuum, and backups and WAL for as long as somebody does.

    Args:
        conn: inside a transaction; the caller commits.
        event_id: which one; to erase it again changes nothing.
        actor: who wants it.
        reason: why; for the log of actions.

    Raises:
        NotFoundError: there is none.
        ConflictError: it has not met its subscriptions yet, or is being sent: try again.
    """
    need_transaction(conn)
    reason = check_reason(reason)
    event = get_event(conn, event_id)
    with conn.cursor(row_factory=dict_row) as cur:
        found = cur.execute(_SQL.erase_event, {"id": event_id}).fetchone()
    if found is None or found["was_erased"]:
        return event
    if not found["is_erased"]:
        why = (
            "has not met its subscriptions yet" if found["is_waiting"] else "is being sent just now"
        )
        raise ConflictError(f"Event {event_id} {why}; nothing was erased. Try again in a moment.")
    log_action(
        conn,
        actor=actor,
        action="event.erase",
        target=str(event_id),
        params={"reason": reason, "bytes": event.payload_bytes, "answers": found["answers"]},
    )
    return get_event(conn, event_id)
