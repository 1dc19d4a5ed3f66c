"""For the tests of an application: ``publish`` works in its test database, and what it did is read.

``install`` needs ``pip install 'fencepost[server]'``. Recipes: ``docs/testing.md``.
"""

from __future__ import annotations

import json
import os
from typing import Any, Final, NamedTuple

from fencepost import connections
from fencepost import events as payloads
from fencepost.publish import Producer, _in_schema, _producer_of_this_process
from fencepost.settings import Settings
from fencepost.store.queries import load

KEYS: Final = "tests:ZmVuY2Vwb3N0IHRlc3RzOiBub3QgYSBzZWNyZXQgLi4="
"""What ``install`` sets ``FENCEPOST_KEYS`` to. Everybody knows this key."""

_SQL: Final = load("publishing.sql")


class PublishedEvent(NamedTuple):
    """An event as it was published."""

    event_type: str
    payload: Any
    """JSON is decoded; what has another content type is bytes."""


def install(connection: Any) -> None:  # noqa: ANN401  # it may come from a library that is not here
    """Let this process publish in a test database: make Fencepost's schema there, and set keys.

    The schema is made on a connection of its own, and stays. Call it before the first event, once
    for each process; calling it again is harmless.

    Args:
        connection: as for ``publish``. Its login may create roles, or is a superuser.

    Raises:
        SchemaError: the schema cannot be made; says why.
    """
    from fencepost.store.schema import migrate  # noqa: PLC0415  # a producer has no Alembic

    os.environ.pop("FENCEPOST_KEYS_FILE", None)
    os.environ["FENCEPOST_KEYS"] = KEYS
    _producer_of_this_process.cache_clear()
    migrate(connections.address(connection), Settings.load().schema)


def published(
    connection: Any,  # noqa: ANN401  # likewise
    *,
    producer: Producer | None = None,
) -> list[PublishedEvent]:
    """List what was published, as this connection sees it: what it has not committed is there, too.

    Args:
        connection: as for ``publish``; it needs no transaction.
        producer: what ``publish`` was given, if anything.

    Returns:
        Pairs of type and payload, in the order of publishing.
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
        is_json = payloads.is_json(content_type)
        events.append(PublishedEvent(event_type, json.loads(payload) if is_json else payload))
    return events
