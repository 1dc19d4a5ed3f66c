"""The settings that the SQL publishing functions enforce, and test events."""

from __future__ import annotations

from typing import Any, NamedTuple
from uuid import UUID

from psycopg import Connection

from fencepost.errors import InvalidInputError
from fencepost.events import TEST_EVENT_TYPE, check_event_type, require_text
from fencepost.publish import Producer
from fencepost.publish import publish_test as publish_to_one
from fencepost.store.audit import log_change
from fencepost.store.lists import fetch_all
from fencepost.store.queries import load
from fencepost.store.subscriptions import lock_subscription

_SQL = load("publishing.sql")


class PublishSettings(NamedTuple):
    """Settings that apply to every producer. ``require_sealed`` rejects plaintext payloads."""

    require_sealed: bool
    max_payload_bytes: int


def configure(conn: Connection[Any], *, require_sealed: bool, max_payload_bytes: int) -> None:
    """Store the settings, as the owner role. The caller commits."""
    params = {"require_sealed": require_sealed, "max_payload_bytes": max_payload_bytes}
    conn.execute(_SQL.write_publish_settings, params)


def read(conn: Connection[Any]) -> PublishSettings:
    """Return the stored settings."""
    return fetch_all(conn, PublishSettings, _SQL.read_publish_settings)[0]


def publish_test(
    conn: Connection[Any],
    subscription_id: UUID,
    *,
    producer: Producer,
    actor: str,
    event_type: str | None = None,
) -> UUID:
    """Publish a test event to one subscription and return the event id.

    It ignores the subscription's event types, but is held by a pause like any other event. Needs a
    transaction, and raises NotFoundError for an unknown or removed subscription.

    ``event_type`` must be in the catalogue. Its example, if it has one, is the payload.
    """
    subscription = lock_subscription(conn, subscription_id)
    if event_type == TEST_EVENT_TYPE:
        event_type = None
    example = None if event_type is None else _read_example(conn, event_type)
    notice = {
        "type": event_type or TEST_EVENT_TYPE,
        "message": "This is a test. Nothing happened that you need to act on.",
        "subscription": {"id": str(subscription.id), "name": subscription.name},
    }
    payload = notice if example is None else example
    event_id = publish_to_one(
        conn, subscription_id, payload, producer=producer, event_type=event_type
    )
    log_change(conn, actor, "subscription.test", subscription.id, {"event_id": str(event_id)})
    return event_id


def _read_example(conn: Connection[Any], event_type: str) -> object:
    require_text("event_type", event_type)
    check_event_type(event_type)
    row = conn.execute(_SQL.read_example, {"name": event_type}).fetchone()
    if row is None:
        raise InvalidInputError("event_type", f"the catalogue has no event type {event_type}")
    return row[0]
