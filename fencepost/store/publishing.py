"""What the database itself knows of the settings, for the doors that are SQL functions."""

from __future__ import annotations

from typing import Any, NamedTuple
from uuid import UUID

from psycopg import Connection
from psycopg.rows import class_row

from fencepost.publish import TEST_EVENT_TYPE, Producer
from fencepost.publish import publish_test as publish_to_one
from fencepost.store.audit import log_action
from fencepost.store.queries import load
from fencepost.store.subscriptions import lock_subscription

_SQL = load("publishing.sql")


class PublishSettings(NamedTuple):
    """As they stand in the database, and hold for every producer."""

    require_sealed: bool
    max_payload_bytes: int


def configure(conn: Connection[Any], *, require_sealed: bool, max_payload_bytes: int) -> None:
    """Write what ``fencepost migrate`` was started with.

    Args:
        conn: as the owner; the caller commits.
        require_sealed: close the SQL function for payloads in clear.
        max_payload_bytes: the largest payload that any door takes.
    """
    conn.execute(
        _SQL.write_publish_settings,
        {"require_sealed": require_sealed, "max_payload_bytes": max_payload_bytes},
    )


def read(conn: Connection[Any]) -> PublishSettings:
    """Read them, as the worker or the dashboard: for ``fencepost doctor`` to compare."""
    with conn.cursor(row_factory=class_row(PublishSettings)) as cursor:
        (found,) = cursor.execute(_SQL.read_publish_settings).fetchall()
    return found


# Test events: published to one subscription, to see whether it is received.


def publish_test(
    conn: Connection[Any], subscription_id: UUID, *, producer: Producer, actor: str
) -> UUID:
    """Publish a ``fencepost.test`` event that this subscription alone receives; give its id.

    Whatever it listens to: a worker sends it as it sends everything. A paused one holds it.

    Args:
        conn: inside a transaction; the caller commits.
        subscription_id: which one.
        producer: seals the payload.
        actor: who tests.

    Raises:
        NotFoundError: there is none with this id, or it was removed.
    """
    found = lock_subscription(conn, subscription_id)
    payload = {
        "type": TEST_EVENT_TYPE,
        "message": "This is a test. Nothing happened that you need to act on.",
        "subscription": {"id": str(found.id), "name": found.name},
    }
    event_id = publish_to_one(conn, subscription_id, payload, producer=producer)
    log_action(
        conn,
        actor=actor,
        action="subscription.test",
        target=str(found.id),
        params={"event_id": str(event_id)},
        affected=1,
    )
    return event_id
