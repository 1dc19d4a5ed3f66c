"""Publishes events in the caller's transaction, so they exist only if it commits."""

import asyncio
import json
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum
from functools import cache
from typing import Final
from uuid import UUID

from fencepost import connections, events, traces
from fencepost.connections import AnyConnection, StatementGenerator
from fencepost.connections.server_errors import PostgresErrorFields
from fencepost.errors import IdempotencyConflictError, InvalidInputError, SchemaError, SettingsError
from fencepost.events import (
    JSON_CONTENT_TYPE,
    TEST_EVENT_TYPE,
    encode_payload,
    make_event,
)
from fencepost.producer import (
    Installation,
    NewEvent,
    Producer,
    Published,
    SealedEvent,
    _producer_of_this_process,
    error_text_with_event_number,
    raise_if_event_refused,
)
from fencepost.relay import rows as outbox_rows
from fencepost.settings.values import SEVERAL_INSTALLATIONS_MESSAGE
from fencepost.store.publishing.schema_cache import JsonSchemaCache
from fencepost.store.queries import load_named_statements
from fencepost.store.roles import USUAL_ROLES, Roles
from fencepost.traces import Trace

log = logging.getLogger(__name__)

_SQL: Final = load_named_statements("publishing/publish.sql")
_SOURCE_OUTBOX_SQL: Final = load_named_statements("relay/outbox.sql")
_MAX_EVENTS_PER_STATEMENT: Final = 1000
_MAX_SHARED_CHECK_NANOSECONDS: Final = 250_000_000  # for all events of a shared commit
_UNSUPPORTED_DRIVER_ADVICE: Final = (
    ". With another driver, call the SQL function in your transaction instead:"
    " SELECT webhooks.webhook_publish_json('invoice.paid', JSON), or for bytes"
    " SELECT webhooks.webhook_publish('invoice.paid', BYTES)"
)


def publish(
    connection: AnyConnection,
    event_type: str | Enum,
    payload: object,
    *,
    content_type: str = JSON_CONTENT_TYPE,
    idempotency_key: events.IdLike | None = None,
    tenant: events.IdLike | None = None,
    refs: Mapping[str, events.IdLike | None] | None = None,
    subscription: UUID | str | None = None,
    traceparent: str | None = None,
    tracestate: str | None = None,
    producer: Producer | None = None,
) -> UUID:
    """Publish an event in the caller's transaction.

    The event exists only if that transaction commits; this function never commits. The payload is
    encrypted before it leaves this process.

    With ``FENCEPOST_OUTBOX=1``, the event is written to the table ``fencepost_outbox``. Checks
    that need Fencepost's database, such as for a reused idempotency key, run later in the relay.

    Args:
        connection: A connection or cursor of psycopg, psycopg2 or Django, or an SQLAlchemy Session
            or Connection, in a transaction.
        event_type: For example ``invoice.paid``, ``orders/create`` or ``pod-created``.
        payload: Bytes and JSON text are delivered unchanged. Anything else is encoded as compact
            JSON. An ORM's row is refused, at any depth.
        content_type: ``application/json`` and ``…+json`` are validated. Other types require bytes.
        idempotency_key: Publishing the same event again with this key returns the original id.
            Each tenant has its own keys.
        tenant: Your id for the customer; an int or a UUID counts as its text. The event goes to
            that tenant's subscriptions; without a tenant, to those that have none. Subscriptions
            for ``*`` get both.
        refs: Up to 10 names and values to find the event by, such as ``{"order": 4711}``.
        subscription: Deliver only to the subscription with this id, whatever its event types.
        traceparent: The W3C trace context to propagate. If it is absent or invalid, that of the
            current OpenTelemetry span applies, then the transaction's ``fencepost.traceparent``.
            Without ``FENCEPOST_OUTBOX``, later events in the transaction inherit it.
        tracestate: The vendors' entries that go with the argument ``traceparent``.
        producer: Keys and limits. Defaults to this process's settings, which are read once.

    Returns:
        The event id, which receivers see as ``webhook-id``.

    Raises:
        NotInTransactionError: The connection is in autocommit, or Django is outside ``atomic``.
        IdempotencyConflictError: The key was used for a different event. Nothing was published, and
            the transaction is still usable.
        InvalidInputError: An argument is invalid, the tenant was removed, or it has no such
            subscription. Nothing was published.
        PayloadMismatchError: The type's JSON Schema refuses the payload. Nothing was published, and
            the transaction is still usable. Requires ``fencepost[schemas]``.
        KeyUnavailableError: The workers have none of this process's keys, or AWS KMS did not return
            the key. The transaction is still usable.
        SchemaError: The Fencepost schema is missing or outdated. The transaction is aborted.
        SettingsError: The settings are invalid or have no keys, or the login is not allowed to
            publish. In the last case the transaction is aborted.
        TypeError: The connection is unsupported. The message names the SQL function to use instead.
    """
    producer = producer or _producer_of_this_process()
    run = _make_statement_runner(connection, producer)
    body = encode_payload(payload, content_type)
    event = make_event(event_type, body, content_type, idempotency_key, tenant, refs, subscription)
    document = producer.check(event)
    trace = _given_or_current_trace(traceparent, tracestate)
    if producer.to_outbox:
        return connections.run_statements(_write_to_outbox(event, producer, trace), run)
    database = connections.database_cache_key(connection)
    producer = _load_keys_and_get_producer(producer, run, database)
    if not producer.catalogue.is_known_valid(event, document):
        connections.run_statements(producer.catalogue.check(event), run)
    (row,) = run(*_build_publish_statement(event, producer, trace))
    return producer.read_result(event, row).id


async def apublish(
    connection: AnyConnection,
    event_type: str | Enum,
    payload: object,
    *,
    content_type: str = JSON_CONTENT_TYPE,
    idempotency_key: events.IdLike | None = None,
    tenant: events.IdLike | None = None,
    refs: Mapping[str, events.IdLike | None] | None = None,
    subscription: UUID | str | None = None,
    traceparent: str | None = None,
    tracestate: str | None = None,
    producer: Producer | None = None,
) -> UUID:
    """Publish an event in the caller's transaction, on an asynchronous connection.

    ``connection`` is an asyncpg or asynchronous psycopg connection, or an SQLAlchemy AsyncSession
    or AsyncConnection on either. The other arguments and the errors are as for ``publish``.

    Returns:
        The event id, which receivers see as ``webhook-id``.
    """
    producer = producer or _producer_of_this_process()
    run = await _make_async_statement_runner(connection, producer)
    body = encode_payload(payload, content_type)
    event = make_event(event_type, body, content_type, idempotency_key, tenant, refs, subscription)
    document = producer.check(event)
    trace = _given_or_current_trace(traceparent, tracestate)
    if producer.to_outbox:
        return await connections.run_statements_async(_write_to_outbox(event, producer, trace), run)
    database = connections.database_cache_key(connection)
    if producer.needs_keys:
        rows = await connections.run_statements_async(_read_payload_keys(producer, database), run)
        await asyncio.to_thread(producer.load_keys, rows)
    producer = await connections.run_statements_async(
        _producer_for_database(producer, database), run
    )
    await producer.catalogue.check_without_blocking(event, document, run)
    (row,) = await run(*_build_publish_statement(event, producer, trace))
    return producer.read_result(event, row).id


def publish_event_batch(
    connection: AnyConnection,
    events: Sequence[NewEvent],
    *,
    trace: Trace | None = None,
    producer: Producer | None = None,
) -> list[Published]:
    """Publish a batch in few round trips, and return one result per event, in order.

    Events that share an idempotency key are published once. ``trace`` is not taken from
    OpenTelemetry. With several events, errors include the 1-based position.

    Raises:
        IdempotencyConflictError: Earlier events may already be in the transaction, so roll it back.
        InvalidInputError: An event is invalid. Nothing was published.
    """
    producer = producer or _producer_of_this_process()
    run = _make_statement_runner(connection, producer)
    if producer.to_outbox:
        _validate_events(events, producer, run)
        steps = (_write_to_outbox(event, producer, trace) for event in events)
        return [Published(connections.run_statements(each, run), duplicate=False) for each in steps]
    database = connections.database_cache_key(connection)
    producer = _load_keys_and_get_producer(producer, run, database)
    _validate_events(events, producer, run)
    # A large batch takes several statements, so check all its tenants and subscriptions before
    # writing any event.
    if len(events) > _MAX_EVENTS_PER_STATEMENT:
        for row in run(_SQL.find_refused_event, _tenant_and_subscription_params(events)):
            raise_if_event_refused(row, total=len(events))
    statement = _with_trace(_SQL.publish_event_batch, trace)
    published: list[Published] = []
    for start in range(0, len(events), _MAX_EVENTS_PER_STATEMENT):
        batch = [
            producer.seal(event) for event in events[start : start + _MAX_EVENTS_PER_STATEMENT]
        ]
        results = run(statement, _sql_params_for_batch(batch, producer, trace))
        raise_if_event_refused(results[0], start=start, total=len(events))
        for sealed, row in zip(batch, results, strict=True):
            try:
                published.append(producer.read_result(sealed.event, row))
            except IdempotencyConflictError as error:
                position = len(published) + 1
                raise IdempotencyConflictError(
                    error_text_with_event_number(error, position, len(events))
                ) from None
    return published


def _validate_events(
    events: Sequence[NewEvent], producer: Producer, run: connections.StatementRunner
) -> None:
    for position, event in enumerate(events, start=1):
        # This statement also keeps PostgreSQL from ending the transaction as idle in a slow batch.
        if producer.catalogue.has_expired(now := producer.clock()):
            connections.run_statements(producer.catalogue.refresh(now), run)
        try:
            document = producer.check(event)
            if not producer.catalogue.is_known_valid(event, document):
                connections.run_statements(producer.catalogue.check(event), run)
        except InvalidInputError as error:
            raise type(error)(
                error.field, error_text_with_event_number(error, position, len(events))
            ) from None


def validate_and_seal_events(
    execute: connections.StatementRunner, events: Sequence[NewEvent], *, producer: Producer
) -> list[SealedEvent | None]:
    """Validate and encrypt each event independently, without writing anything.

    The result has None for each invalid event, and for each whose schema check is slow or comes
    after slow ones, so that it does not hold up the others. Always use ``producer`` with the same
    database, because it caches that database's keys and schemas.
    """

    def run(statement: str, parameters: connections.NamedSqlParameters) -> connections.ResultRows:
        schema = given.installation_in(None).schema
        return execute(_qualify_sql_with_schema(statement, schema), parameters)

    given = producer
    producer = _load_keys_and_get_producer(given, run, None)
    deadline = producer.clock() + _MAX_SHARED_CHECK_NANOSECONDS

    def seal_if_valid(event: NewEvent) -> SealedEvent | None:
        try:
            document = producer.check(event)
        except InvalidInputError:
            return None
        catalogue = producer.catalogue
        if not catalogue.knows_type(event.event_type):
            connections.run_statements(catalogue.load_validator(event.event_type), run)
        if catalogue.cached_validator(event.event_type) and producer.clock() > deadline:
            return None
        return producer.seal(event) if catalogue.is_known_valid(event, document) else None

    return [seal_if_valid(event) for event in events]


def publish_test_to_subscription(
    connection: AnyConnection,
    subscription_id: UUID,
    payload: object,
    *,
    producer: Producer,
    event_type: str | None = None,
) -> UUID:
    """Publish a test event to one subscription, regardless of its event types.

    Requires the dashboard's database role.
    """
    run = _make_statement_runner(connection, producer)
    stored_type = (
        TEST_EVENT_TYPE if event_type is None else events.TEST_EVENT_TYPE_PREFIX + event_type
    )
    if len(stored_type) > events.MAX_EVENT_TYPE_LENGTH:
        longest = events.MAX_EVENT_TYPE_LENGTH - len(events.TEST_EVENT_TYPE_PREFIX)
        raise InvalidInputError(
            "event_type", f"a test's event type has at most {longest} characters"
        )
    event = NewEvent(stored_type, encode_payload(payload, JSON_CONTENT_TYPE))
    events.check_payload(event.payload, JSON_CONTENT_TYPE, max_bytes=producer.max_payload_bytes)
    database = connections.database_cache_key(connection)
    producer = _load_keys_and_get_producer(producer, run, database)
    parameters = dict(
        _sql_params_for_event(producer.seal(event), producer), subscription_id=subscription_id
    )
    ((event_id,),) = run(_SQL.publish_test_to_subscription, parameters)
    return UUID(str(event_id))


def publish_internal_events(
    connection: AnyConnection,
    events: Sequence[tuple[str, object]],
    *,
    producer: Producer,
    addressed: Sequence[tuple[str, object, UUID]] = (),
) -> None:
    """Publish Fencepost's own events, as (type, payload) pairs. Requires the worker's role.

    Only subscriptions that explicitly list ``fencepost.`` types receive them; ``*`` does not match.
    Each of ``addressed`` also names the one subscription of a tenant that it goes to.
    """
    unaddressed = [(event_type, payload, None) for event_type, payload in events]
    new_events = [
        NewEvent(event_type, encode_payload(payload, JSON_CONTENT_TYPE), subscription=subscription)
        for event_type, payload, subscription in (*unaddressed, *addressed)
    ]
    parameters = _sql_params_for_batch([producer.seal(event) for event in new_events], producer)
    run = _make_statement_runner(connection, producer)
    run(_SQL.publish_internal_events, parameters)


def _write_to_outbox(
    event: NewEvent, producer: Producer, trace: Trace | None
) -> StatementGenerator[UUID]:
    if producer.keyring.seals_with_kms_key:
        raise SettingsError(
            "With FENCEPOST_OUTBOX, FENCEPOST_KEYS must begin with a local key that the workers"
            " have too: the keys that AWS KMS wraps are in Fencepost's database."
        )
    row = outbox_rows.Row(
        event_id=producer.new_id(),
        published=0,
        event_type=event.event_type,
        tenant=event.tenant,
        content_type=event.content_type,
        refs=json.dumps(event.refs) if event.refs else None,
        payload=bytes(event.payload),
    )
    parameters = {
        "event_id": row.event_id,
        "event_type": event.event_type,
        "tenant": event.tenant,
        "content_type": event.content_type,
        "idempotency_key": event.idempotency_key,
        "subscription": event.subscription,
        "traceparent": trace and trace.for_outbox(),
        "encrypted": outbox_rows.encrypt_payload_and_refs(
            row, producer.keyring, compress=producer.compress
        ),
    }
    yield _SOURCE_OUTBOX_SQL.write_to_outbox, parameters
    return row.event_id


def _table_of(producer: Producer) -> str:
    # Not webhook_events, since applications have tables of that name too.
    return "fencepost_outbox" if producer.to_outbox else "webhook_tenant_outbox"


def _make_statement_runner(
    connection: AnyConnection, producer: Producer
) -> connections.StatementRunner:
    """Return a runner that fills in the producer's schema, and adds advice to errors."""
    run = connections.join_transaction(
        connection, writes_to=_table_of(producer), advice=_UNSUPPORTED_DRIVER_ADVICE
    )
    database = None if producer.to_outbox else connections.database_cache_key(connection)

    def run_translating_errors(
        statement: str, parameters: connections.NamedSqlParameters
    ) -> connections.ResultRows:
        installation = producer.installation_in(database)
        with _translate_database_errors(producer, installation):
            return run(_qualify_sql_with_schema(statement, installation.schema), parameters)

    return run_translating_errors


async def _make_async_statement_runner(
    connection: AnyConnection, producer: Producer
) -> connections.AsyncStatementRunner:
    run = await connections.join_transaction_async(
        connection, writes_to=_table_of(producer), advice=_UNSUPPORTED_DRIVER_ADVICE
    )
    database = None if producer.to_outbox else connections.database_cache_key(connection)

    async def run_translating_errors(
        statement: str, parameters: connections.NamedSqlParameters
    ) -> connections.ResultRows:
        installation = producer.installation_in(database)
        with _translate_database_errors(producer, installation):
            return await run(_qualify_sql_with_schema(statement, installation.schema), parameters)

    return run_translating_errors


@contextmanager
def _translate_database_errors(producer: Producer, installation: Installation) -> Iterator[None]:
    """Turn database errors, such as a missing schema or privilege, into errors with advice."""
    schema = installation.schema
    try:
        yield
    except Exception as error:
        match connections.extract_postgres_error(error) or error:
            # An encoding error must come from the tenant: no other text argument may be non-ASCII.
            case UnicodeEncodeError() | PostgresErrorFields("22P05"):
                raise InvalidInputError(
                    "tenant", "tenant has a character that the database's encoding lacks"
                ) from error
            case PostgresErrorFields("3F000" | "42P01" | "42703", context=None) if (
                producer.to_outbox
            ):
                raise SchemaError(
                    f"FENCEPOST_OUTBOX is set, but the schema {schema!r} of this database lacks the"
                    " table that `fencepost source sql` prints. Create it in a migration, or in"
                    " tests with `fencepost.testing.install(connection)`. Nothing was published,"
                    " and the transaction is aborted: roll it back."
                ) from error
            case PostgresErrorFields("42501", context=None) if producer.to_outbox:
                raise SettingsError(
                    "This login may not publish: grant it INSERT ON fencepost_outbox, and USAGE ON"
                    " fencepost_outbox_id_seq. The transaction is aborted: roll it back."
                ) from error
            case PostgresErrorFields("3F000" | "42883", context=None):  # no such schema or function
                raise SchemaError(
                    f"The schema {schema!r} of this database has no Fencepost, or an older one. If"
                    " it is in another schema, correct FENCEPOST_SCHEMA, and if it is in another"
                    " database, set FENCEPOST_OUTBOX. Otherwise run"
                    " `fencepost migrate`, or in tests `fencepost.testing.install(connection)`."
                    " Nothing was published, and the transaction is aborted: roll it back."
                ) from error
            case PostgresErrorFields("42501", context=None):
                raise SettingsError(
                    "This login may not publish: as an administrator, run GRANT"
                    f" {installation.roles.producer} TO the login. The transaction is aborted: roll"
                    " it back."
                ) from error
            case _:
                raise


def _load_keys_and_get_producer(
    producer: Producer, run: connections.StatementRunner, database: object
) -> Producer:
    if producer.needs_keys:
        producer.load_keys(connections.run_statements(_read_payload_keys(producer, database), run))
    return connections.run_statements(_producer_for_database(producer, database), run)


def _read_payload_keys(
    producer: Producer, database: object
) -> StatementGenerator[connections.ResultRows]:
    if producer.schema is None and producer.cached_for(database) is None:
        yield from _find_installation(producer, database)
    return (yield _SQL.read_payload_keys, {})


def _find_installation(producer: Producer, database: object) -> StatementGenerator[list[bool]]:
    """Note the database's installation. Return which of its functions the login may call."""
    ((schema, prefix, *rights),) = yield _SQL.read_installation, {"schema": producer.schema}
    if schema is None:
        raise SettingsError(SEVERAL_INSTALLATIONS_MESSAGE)
    producer.installations[database] = Installation(
        schema, Roles(prefix) if prefix else USUAL_ROLES
    )
    return rights


def _producer_for_database(producer: Producer, database: object) -> StatementGenerator[Producer]:
    """Return a producer that encrypts with a key that the database's workers have.

    The database is queried only when the cached keys or the cached catalogue version have expired.
    """
    cached = producer.cached_for(database)
    if cached is None:
        return (yield from _read_keys_and_catalogue(producer, database))
    if cached.catalogue.has_expired(now := producer.clock()):
        yield from cached.catalogue.refresh(now)
    return cached


def _read_keys_and_catalogue(producer: Producer, database: object) -> StatementGenerator[Producer]:
    """Read and cache the workers' keys, the catalogue's version, and whether to compress.

    Each is skipped if this login may not read it.
    """
    rights = yield from _find_installation(producer, database)
    can_read_keys, can_read_schemas, can_read_compression = rights
    statement = _SQL.read_keys_and_catalogue.format(
        keys=_SQL.worker_keys_query if can_read_keys else "NULL",
        version=_SQL.catalogue_version if can_read_schemas else "NULL",
        compress=_SQL.is_compressing if can_read_compression else "false",
    )
    ((keys, version, compress),) = yield statement, {}
    read_at = producer.clock() if can_read_schemas else None
    catalogue = JsonSchemaCache(version, read_at)
    return producer.cache_for(database, json.loads(keys or "[]"), catalogue, compress=compress)


@cache
def _qualify_sql_with_schema(statement: str, schema: str) -> str:
    quoted = '"' + schema.replace('"', '""').replace("%", "%%") + '"'
    return statement.replace("{schema}", quoted)


def _with_trace(statement: str, trace: Trace | None) -> str:
    return statement if trace is None else statement.replace("%(node)s", _SQL.node_with_trace)


def _build_publish_statement(
    event: NewEvent, producer: Producer, trace: Trace | None
) -> tuple[str, connections.NamedSqlParameters]:
    parameters = _sql_params_for_event(producer.seal(event), producer, trace)
    return _with_trace(_SQL.publish_event, trace), parameters


def _given_or_current_trace(traceparent: str | None, tracestate: str | None) -> Trace | None:
    trace = traces.parse(traceparent, tracestate)
    if traceparent and not trace:
        _warn_once_of_invalid_trace()
    return trace or traces.current()


@cache
def _warn_once_of_invalid_trace() -> None:
    log.warning("A traceparent was ignored: it must be a str like 00-traceid-parentid-flags.")


def _trace_params(trace: Trace | None) -> Mapping[str, object]:
    return {"traceparent": trace and trace.parent, "tracestate": trace and trace.state}


def _sql_params_for_event(
    sealed: SealedEvent, producer: Producer, trace: Trace | None = None
) -> Mapping[str, object]:
    return {
        "event_id": sealed.id,
        "event_type": sealed.event.event_type,
        "content_type": sealed.event.content_type,
        "idempotency_key": sealed.event.idempotency_key,
        "payload_bytes": len(sealed.event.payload),
        "key_id": sealed.key_id,
        "sealed": sealed.sealed,
        "mac": sealed.mac,
        "tenant": sealed.event.tenant,
        "refs": sealed.refs,
        "subscription": sealed.event.subscription,
        "node": producer.node,
        **_trace_params(trace),
    }


def _sql_params_for_batch(
    batch: Sequence[SealedEvent], producer: Producer, trace: Trace | None = None
) -> Mapping[str, object]:
    return {
        "event_ids": _join_lines(sealed.id.hex for sealed in batch),
        "event_types": _join_lines(sealed.event.event_type for sealed in batch),
        "content_types": _join_lines(sealed.event.content_type for sealed in batch),
        "idempotency_keys": _join_lines(sealed.event.idempotency_key or "" for sealed in batch),
        "payload_bytes": _join_lines(str(len(sealed.event.payload)) for sealed in batch),
        "key_ids": _join_lines(sealed.key_id for sealed in batch),
        "sealed": [sealed.sealed for sealed in batch],
        "macs": [sealed.mac or b"" for sealed in batch],
        "refs": [sealed.refs or b"" for sealed in batch],
        **_tenant_and_subscription_params([sealed.event for sealed in batch]),
        "node": producer.node,
        **_trace_params(trace),
    }


def _tenant_and_subscription_params(batch: Sequence[NewEvent]) -> Mapping[str, object]:
    return {
        "tenants": _join_lines(event.tenant or "" for event in batch),
        "subscriptions": _join_lines(str(event.subscription or "") for event in batch),
    }


def _join_lines(values: Iterable[str]) -> str:
    """Encode an array of checked values, which have no line break. A driver takes much longer."""
    return "\n".join(["", *values])  # the first line tells one empty value from none
