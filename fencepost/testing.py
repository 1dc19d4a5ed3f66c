"""Helpers for an application's tests: set up ``publish`` and inspect what was published.

``install`` requires ``pip install 'fencepost[server]'``, unless ``FENCEPOST_OUTBOX`` is set.
"""

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, NamedTuple
from uuid import UUID

from fencepost import connections
from fencepost.catalogue.json_schemas import PayloadSchema, compile_schema
from fencepost.connections.on_django import IGNORE_TEST_ATOMIC_ENV_VAR
from fencepost.encryption.keyring import TEST_KEYS, TEST_KEYS_ADVICE, Keyring
from fencepost.encryption.references import unseal_refs
from fencepost.errors import KeyUnavailableError, SchemaError
from fencepost.events import (
    JSON_CONTENT_TYPE,
    IdLike,
    check_refs,
    check_tenant_id,
    is_application_json,
)
from fencepost.producer import Producer, _producer_of_this_process
from fencepost.publish import _find_installation, _qualify_sql_with_schema
from fencepost.relay.rows import RefusalCode, Row, RowRefusedError, decrypt_payload_and_refs
from fencepost.settings.producing import load_producer_settings
from fencepost.store.publishing import testing as store
from fencepost.store.publishing.schema_cache import JsonSchemaCache
from fencepost.store.queries import load_named_statements

__all__ = ["KEYS", "PublishedEvent", "apublished", "install", "published", "reset"]

KEYS: Final = TEST_KEYS
"""The value that ``install`` sets ``FENCEPOST_KEYS`` to. This key is public."""

_SQL: Final = load_named_statements("publishing/publish.sql")
_SOURCE_OUTBOX_SQL: Final = load_named_statements("relay/outbox.sql")


class _TypeAndPayload(NamedTuple):
    event_type: str
    payload: Any
    """Decoded JSON, or bytes for any other content type."""


class PublishedEvent(_TypeAndPayload):
    """An event as it was published. It compares and unpacks as (event type, payload)."""

    tenant: str | None = None
    refs: Mapping[str, str] = MappingProxyType({})
    subscription: UUID | None = None


def install(
    connection: connections.AnyConnection,
    *,
    strict: bool = False,
    event_types: str | os.PathLike[str] | Mapping[str, Any] | None = None,
) -> None:
    """Create Fencepost's schema in a test database and set test keys for this process.

    The schema is committed on a separate connection. Call this once per process, before publishing.
    Calling it again is harmless. With ``FENCEPOST_OUTBOX=1``, it creates only ``fencepost_outbox``,
    and only if your migrations have not. Keys given to ``fencepost.configure`` stay in force.

    Args:
        connection: Any connection that ``publish`` accepts, or one of asyncpg or async psycopg.
            Its login must be able to create roles.
        strict: Do not count the transaction that Django's ``TestCase`` wraps around a test, so that
            code without ``atomic()`` raises NotInTransactionError, as it would when served.
        event_types: A file that ``fencepost event-type import`` reads, or its parsed content.
            ``publish`` then refuses any payload that does not match its type's schema. Nothing
            is stored.

    Raises:
        InvalidInputError: The event types cannot be read.
        SchemaError: The schema could not be created.
    """
    url = connections.connection_string(connection)
    JsonSchemaCache.of_tests = {} if event_types is None else _read_schemas(event_types)
    os.environ.pop("FENCEPOST_KEYS_FILE", None)
    os.environ["FENCEPOST_KEYS"] = KEYS
    os.environ[IGNORE_TEST_ATOMIC_ENV_VAR] = "1" if strict else ""
    _producer_of_this_process.cache_clear()
    settings = load_producer_settings()
    if not settings.outbox and find_spec("alembic") is None:
        raise SchemaError("Creating the schema needs: pip install 'fencepost[server]'")
    if settings.outbox:
        store.install_outbox(url, settings.schema or "public")
    else:
        store.migrate_test_database(url, settings.schema)


def _read_schemas(source: str | os.PathLike[str] | Mapping[str, Any]) -> dict[str, PayloadSchema]:
    if find_spec("yaml") is None:
        raise SchemaError("Reading event types needs: pip install 'fencepost[server]'")
    from fencepost.catalogue.importing import parse_event_types_file  # noqa: PLC0415

    if isinstance(source, Mapping):
        contents = parse_event_types_file(json.dumps(source).encode())
    else:
        contents = parse_event_types_file(Path(source).read_bytes(), path=Path(source))
    schemas = ((name, fields.get("schema")) for name, fields in contents.types.items())
    return {name: compile_schema(schema) for name, schema in schemas if schema is not None}


def reset(connection: connections.AnyConnection) -> None:
    """Delete a test database's committed events, with their idempotency keys and deliveries.

    This is committed on a separate connection. Subscriptions, tenants and event types stay.

    Raises:
        SettingsError: This is not a test database: one in which ``install`` created the schema, or
            one with a name such as ``test_shop`` on which it was called.
        ConflictError: An open transaction has locked some of the rows.
    """
    settings = load_producer_settings()
    url = connections.connection_string(connection)
    if settings.outbox:
        store.reset_outbox(url, settings.schema or "public")
    else:
        store.delete_all_events_in_test_db(url, settings.schema)


def published(
    connection: connections.AnyConnection,
    *,
    tenant: IdLike | None = None,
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
    run = connections.join_transaction(connection, writes_to=None)
    return connections.run_statements(_read_published_events(tenant, producer), run)


async def apublished(
    connection: connections.AnyConnection,
    *,
    tenant: IdLike | None = None,
    producer: Producer | None = None,
) -> list[PublishedEvent]:
    """Like ``published``, for any connection that ``apublish`` accepts."""
    run = await connections.join_transaction_async(connection, writes_to=None)
    return await connections.run_statements_async(_read_published_events(tenant, producer), run)


def _read_published_events(
    tenant: IdLike | None, producer: Producer | None
) -> connections.StatementGenerator[list[PublishedEvent]]:
    producer = producer or _producer_of_this_process()
    parameters = {"tenant": None if tenant is None else check_tenant_id(tenant)}
    statement = (
        _SOURCE_OUTBOX_SQL.read_published_events
        if producer.to_outbox
        else _SQL.read_published_events
    )
    decrypt = _decrypt_outbox_row if producer.to_outbox else _decrypt_event_row
    producer = replace(producer)  # what is found here must not stay with the caller's producer
    if not producer.to_outbox:
        yield from _find_installation(producer, None)
    schema = producer.installation_in(None).schema
    rows = yield _qualify_sql_with_schema(statement, schema), parameters
    try:
        return [event for row in rows if (event := decrypt(row, producer.keyring))]
    except (KeyUnavailableError, RowRefusedError) as error:
        if isinstance(error, RowRefusedError) and error.code != RefusalCode.KEY_MISSING:
            raise
        raise KeyUnavailableError(
            f"This database has events under a key that the tests lack. {TEST_KEYS_ADVICE}"
        ) from error


def _decrypt_event_row(row: Sequence[Any], keyring: Keyring) -> PublishedEvent | None:
    """Return the event, or None if its payload was erased or has expired."""
    event_type, content_type, id_, plaintext, sealed, refs, sealed_refs, tenant, subscription = row
    if sealed is None and plaintext is None:
        return None
    event_id = UUID(id_)
    if sealed is None:
        payload = bytes(plaintext)
    else:
        payload = keyring.unseal_payload(
            bytes(sealed), event_id=event_id, content_type=content_type, event_type=event_type
        )
    decoded = json.loads(payload) if is_application_json(content_type) else payload
    event = PublishedEvent(event_type, decoded)
    event.tenant = tenant
    event.subscription = None if subscription is None else UUID(subscription)
    if sealed_refs is None:
        event.refs = json.loads(refs or "{}")
    else:
        event.refs = unseal_refs(keyring, event_id, bytes(sealed_refs))
    return event


def _decrypt_outbox_row(columns: Sequence[Any], keyring: Keyring) -> PublishedEvent:
    id_, event_type, tenant, content_type, refs, subscription, *bodies = columns
    payload, binary_payload, encrypted = (None if body is None else bytes(body) for body in bodies)
    stored = Row(
        event_id=UUID(id_),
        published=0,
        event_type=event_type,
        tenant=tenant,
        content_type=content_type,
        refs=refs,
        payload=payload,
        binary_payload=binary_payload,
        encrypted=encrypted,
    )
    row = decrypt_payload_and_refs(stored, keyring)
    body = row.plaintext_payload or b""
    decoded = json.loads(body) if is_application_json(content_type or JSON_CONTENT_TYPE) else body
    event = PublishedEvent(event_type, decoded)
    event.tenant = tenant
    event.subscription = None if subscription is None else UUID(subscription)
    event.refs = check_refs(json.loads(row.refs or "{}") or {})
    return event
