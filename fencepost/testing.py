"""Helpers for an application's tests: set up ``publish`` and inspect what was published.

``install`` requires ``pip install 'fencepost[server]'``.
"""

from __future__ import annotations

import json
import os
from typing import Any, Final, NamedTuple

from fencepost import connections
from fencepost.events import is_json
from fencepost.publish import Producer, _in_schema, _producer_of_this_process
from fencepost.settings import Settings
from fencepost.store.queries import load

KEYS: Final = "tests:ZmVuY2Vwb3N0IHRlc3RzOiBub3QgYSBzZWNyZXQgLi4="
"""The value that ``install`` sets ``FENCEPOST_KEYS`` to. This key is public."""

_SQL: Final = load("publishing.sql")


class PublishedEvent(NamedTuple):
    """An event as it was published."""

    event_type: str
    payload: Any
    """Decoded JSON, or bytes for any other content type."""


def install(connection: connections.AnyConnection) -> None:
    """Create Fencepost's schema in a test database and set test keys for this process.

    The schema is committed on a separate connection. Call this once per process, before publishing.
    Calling it again is harmless.

    Args:
        connection: Any connection that ``publish`` accepts. Its login must be able to create roles.

    Raises:
        SchemaError: The schema could not be created.
    """
    from fencepost.store.schema import migrate  # noqa: PLC0415  # Alembic is optional

    os.environ.pop("FENCEPOST_KEYS_FILE", None)
    os.environ["FENCEPOST_KEYS"] = KEYS
    _producer_of_this_process.cache_clear()
    migrate(connections.address(connection), Settings.load().schema)


def published(
    connection: connections.AnyConnection, *, producer: Producer | None = None
) -> list[PublishedEvent]:
    """List the events visible to this connection, including those it has not committed.

    Args:
        connection: Any connection that ``publish`` accepts. No transaction is required.
        producer: The producer that was passed to ``publish``, if any.

    Returns:
        (event type, payload) pairs in publishing order.
    """
    producer = producer or _producer_of_this_process()
    run = connections.join(connection, in_transaction=False)
    events = []
    for row in run(_in_schema(_SQL.read_published, producer.schema), {}):
        event_type, content_type, event_id, payload, sealed = row
        if sealed is not None:
            payload = producer.keyring.open_payload(
                sealed, event_id=event_id, content_type=content_type, event_type=event_type
            )
        decoded = json.loads(payload) if is_json(content_type) else payload
        events.append(PublishedEvent(event_type, decoded))
    return events
