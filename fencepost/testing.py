"""Helpers for an application's tests: set up ``publish`` and inspect what was published.

``install`` requires ``pip install 'fencepost[server]'``.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple
from uuid import UUID

from fencepost import connections
from fencepost.encryption.references import open_refs
from fencepost.events import Id, as_text, check_tenant, is_json
from fencepost.publish import Producer, _in_schema, _producer_of_this_process
from fencepost.settings.producing import load_for_producer
from fencepost.store.queries import load

KEYS: Final = "tests:ZmVuY2Vwb3N0IHRlc3RzOiBub3QgYSBzZWNyZXQgLi4="
"""The value that ``install`` sets ``FENCEPOST_KEYS`` to. This key is public."""

_SQL: Final = load("publishing.sql")


class _Pair(NamedTuple):
    event_type: str
    payload: Any
    """Decoded JSON, or bytes for any other content type."""


class PublishedEvent(_Pair):
    """An event as it was published. It compares and unpacks as (event type, payload)."""

    tenant: str | None = None
    refs: Mapping[str, str] = MappingProxyType({})
    subscription: UUID | None = None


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
    migrate(connections.address(connection), load_for_producer().schema)


def published(
    connection: connections.AnyConnection,
    *,
    tenant: Id | None = None,
    producer: Producer | None = None,
) -> list[PublishedEvent]:
    """List the events visible to this connection, including those it has not committed.

    Args:
        connection: Any connection that ``publish`` accepts. No transaction is required.
        tenant: List only this tenant's events.
        producer: The producer that was passed to ``publish``, if any.

    Returns:
        (event type, payload) pairs in publishing order. Each also has the attributes ``tenant``,
        ``refs`` and ``subscription``.
    """
    producer = producer or _producer_of_this_process()
    run = connections.join(connection, in_transaction=False)
    parameters = {"tenant": None if tenant is None else check_tenant(as_text(tenant))}
    events = []
    for row in run(_in_schema(_SQL.read_published, producer.schema), parameters):
        event_type, content_type, event_id, payload, sealed, refs, sealed_refs = row[:7]
        if sealed is not None:
            payload = producer.keyring.open_payload(
                sealed, event_id=event_id, content_type=content_type, event_type=event_type
            )
        decoded = json.loads(payload) if is_json(content_type) else payload
        event = PublishedEvent(event_type, decoded)
        event.tenant, event.subscription = row[7:]
        if sealed_refs is None:
            event.refs = json.loads(refs or "{}")
        else:
            event.refs = open_refs(producer.keyring, event_id, bytes(sealed_refs))
        events.append(event)
    return events
