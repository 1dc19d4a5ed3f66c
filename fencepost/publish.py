"""Publishes events in the caller's transaction, so they exist only if it commits."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from enum import Enum
from functools import cache
from typing import Any, ClassVar, Final, NamedTuple, Self
from uuid import UUID

from fencepost import connections, events, traces
from fencepost.catalogue import json_schemas
from fencepost.catalogue.json_schemas import CheckerUnavailableError, PayloadSchema
from fencepost.connections import AnyConnection, StatementGenerator
from fencepost.connections.server_errors import PostgresErrorFields
from fencepost.encryption.keyring import Keyring
from fencepost.encryption.kms import StoredWrappedKey
from fencepost.encryption.references import seal_refs
from fencepost.errors import (
    IdempotencyConflictError,
    InvalidInputError,
    KeyUnavailableError,
    PayloadMismatchError,
    SchemaError,
    SettingsError,
)
from fencepost.events import JSON_CONTENT_TYPE, TEST_EVENT_TYPE, encode_payload
from fencepost.relay import rows as outbox_rows
from fencepost.settings import Settings
from fencepost.settings.producing import load_producer_settings
from fencepost.store.queries import load_named_statements
from fencepost.traces import Trace

log = logging.getLogger(__name__)

_SQL: Final = load_named_statements("publishing/publish.sql")
_SOURCE_OUTBOX_SQL: Final = load_named_statements("relay/outbox.sql")
_MAX_EVENTS_PER_STATEMENT: Final = 1000
# How long a producer caches which encryption keys the workers have, and whether to compress. Both
# may change at any time.
_WORKER_KEYS_TTL_NANOSECONDS: Final = 60_000_000_000
_CATALOGUE_CACHE_NANOSECONDS: Final = 5_000_000_000
_MAX_SHARED_CHECK_NANOSECONDS: Final = 250_000_000  # for all events of a shared commit
_MAX_CACHED_VALIDATORS: Final = 10_000
_UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_UNSUPPORTED_DRIVER_ADVICE: Final = (
    ". With another driver, call the SQL function in your transaction instead:"
    " SELECT webhook_publish_json('invoice.paid', JSON), or for bytes"
    " SELECT webhook_publish('invoice.paid', BYTES)"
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
        payload: Bytes are delivered unchanged. Anything else is encoded as compact JSON.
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
        NotInTransactionError: The connection is in autocommit, Django is outside ``atomic``, or the
            change may be written through another connection.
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
        with events.advising_on_aliases(payload):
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
    if producer.needs_keys:
        rows = await run(_SQL.read_payload_keys, {})
        await asyncio.to_thread(producer.load_keys, rows)
    database = connections.database_cache_key(connection)
    producer = await connections.run_statements_async(
        _producer_for_database(producer, database), run
    )
    with events.advising_on_aliases(payload):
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
    return _write_events(events, producer, run, trace)


BatchWriter = Callable[[AnyConnection, Trace | None], list["Published"]]
"""Writes validated events, given a connection to the same database and their trace."""


def validate_event_batch(
    connection: AnyConnection, events: Sequence[NewEvent], *, producer: Producer
) -> BatchWriter:
    """Do the slow half of ``publish_event_batch``, and return the other half."""
    run = _make_statement_runner(connection, producer)
    ready = _load_keys_and_get_producer(producer, run, connections.database_cache_key(connection))
    _validate_events(events, ready, run)
    return lambda later, trace: _write_events(
        events, ready, _make_statement_runner(later, ready), trace
    )


def _write_events(
    events: Sequence[NewEvent],
    producer: Producer,
    run: connections.StatementRunner,
    trace: Trace | None,
) -> list[Published]:
    use_simple_sql = all(map(_can_use_simple_sql, events))
    # A large batch takes several statements, so check all its tenants and subscriptions before
    # writing any event.
    if not use_simple_sql and len(events) > _MAX_EVENTS_PER_STATEMENT:
        for row in run(_SQL.find_refused_event, _tenant_and_subscription_params(events)):
            _raise_if_event_refused(row, total=len(events))
    statement = (
        _SQL.publish_sealed_many if use_simple_sql else _SQL.publish_sealed_many_with_options
    )
    published: list[Published] = []
    for start in range(0, len(events), _MAX_EVENTS_PER_STATEMENT):
        batch = [
            producer.seal(event) for event in events[start : start + _MAX_EVENTS_PER_STATEMENT]
        ]
        results = run(statement, _sql_params_for_batch(batch, producer, trace))
        _raise_if_event_refused(results[0], start=start, total=len(events))
        for sealed, row in zip(batch, results, strict=True):
            try:
                published.append(producer.read_result(sealed.event, row))
            except IdempotencyConflictError as error:
                position = len(published) + 1
                raise IdempotencyConflictError(
                    _error_text_with_event_number(error, position, len(events))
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
                error.field, _error_text_with_event_number(error, position, len(events))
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
        return execute(_qualify_sql_with_schema(statement, producer.schema), parameters)

    producer = _load_keys_and_get_producer(producer, run, None)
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
    connection: AnyConnection, events: Sequence[tuple[str, object]], *, producer: Producer
) -> None:
    """Publish Fencepost's own events, as (type, payload) pairs. Requires the worker's role.

    Only subscriptions that explicitly list ``fencepost.`` types receive them; ``*`` does not match.
    """
    new_events = [
        NewEvent(event_type, encode_payload(payload, JSON_CONTENT_TYPE))
        for event_type, payload in events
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


def _make_statement_runner(
    connection: AnyConnection, producer: Producer
) -> connections.StatementRunner:
    """Return a runner that fills in the producer's schema, and adds advice to errors."""
    run = connections.join_transaction(connection, advice=_UNSUPPORTED_DRIVER_ADVICE)

    def run_translating_errors(
        statement: str, parameters: connections.NamedSqlParameters
    ) -> connections.ResultRows:
        with _translate_database_errors(producer):
            return run(_qualify_sql_with_schema(statement, producer.schema), parameters)

    return run_translating_errors


async def _make_async_statement_runner(
    connection: AnyConnection, producer: Producer
) -> connections.AsyncStatementRunner:
    run = await connections.join_transaction_async(connection, advice=_UNSUPPORTED_DRIVER_ADVICE)

    async def run_translating_errors(
        statement: str, parameters: connections.NamedSqlParameters
    ) -> connections.ResultRows:
        with _translate_database_errors(producer):
            return await run(_qualify_sql_with_schema(statement, producer.schema), parameters)

    return run_translating_errors


@contextmanager
def _translate_database_errors(producer: Producer) -> Iterator[None]:
    """Turn database errors, such as a missing schema or privilege, into errors with advice."""
    schema = producer.schema
    try:
        yield
    except Exception as error:
        if wrong_node_error := connections.as_wrong_node_error(error):
            raise wrong_node_error from error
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
                    " it is in another schema, set FENCEPOST_SCHEMA, and if it is in another"
                    " database, FENCEPOST_OUTBOX. Otherwise run"
                    " `fencepost migrate`, or in tests `fencepost.testing.install(connection)`."
                    " Nothing was published, and the transaction is aborted: roll it back."
                ) from error
            case PostgresErrorFields("42501", context=None):
                raise SettingsError(
                    "This login may not publish: as an administrator, run GRANT fencepost_producer"
                    " TO the login. The transaction is aborted: roll it back."
                ) from error
            case _:
                raise


def _load_keys_and_get_producer(
    producer: Producer, run: connections.StatementRunner, database: object
) -> Producer:
    if producer.needs_keys:
        producer.load_keys(run(_SQL.read_payload_keys, {}))
    return connections.run_statements(_producer_for_database(producer, database), run)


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
    (rights,) = yield _SQL.read_function_privileges, {"schema": producer.schema}
    can_read_keys, can_read_schemas, can_read_compression = rights
    statement = _SQL.read_keys_and_catalogue.format(
        keys=_SQL.worker_keys_query if can_read_keys else "NULL",
        version=_SQL.catalogue_version if can_read_schemas else "NULL",
        compress=_SQL.is_compressing if can_read_compression else "false",
    )
    ((keys, version, compress),) = yield statement, {}
    read_at = producer.clock() if can_read_schemas else None
    catalogue = _JsonSchemaCache(version, read_at)
    return producer.cache_for(database, json.loads(keys or "[]"), catalogue, compress=compress)


@dataclass(slots=True)
class _JsonSchemaCache:
    """A cache of the JSON Schemas that one database enforces, each read on first use."""

    version: str | None = None  # None if no event type enforces its JSON Schema
    read_at: int | None = None  # None if this login cannot read JSON Schemas from the database

    # Enforced schemas, by catalogue version and event type. All instances share them, because
    # the dashboard creates a producer for each request.
    validators: ClassVar[dict[tuple[str | None, str | None], PayloadSchema | None]] = {}

    def has_expired(self, now: int) -> bool:
        """Return whether it is time to ``refresh``."""
        if self.read_at is None:
            return False
        return not 0 <= now - self.read_at < _CATALOGUE_CACHE_NANOSECONDS

    def refresh(self, now: int) -> StatementGenerator[None]:
        """Read the catalogue's version again."""
        yield from self.load_validator(None)
        self.read_at = now

    def cached_validator(self, event_type: str) -> PayloadSchema | None:
        """Return the type's enforced JSON Schema, if the cache has it."""
        return self.validators.get((self.version, event_type))

    def knows_type(self, event_type: str) -> bool:
        """Return whether the cache has the type's JSON Schema, or knows that it enforces none."""
        return self.version is None or (self.version, event_type) in self.validators

    def is_known_valid(self, event: NewEvent, document: object) -> bool:
        """Return whether the cache proves the payload valid. ``document`` is its parsed JSON."""
        if self.version is None:
            return True
        try:
            validator = self.validators[self.version, event.event_type]
            return validator is None or validator.is_quickly_valid(bytes(event.payload), document)
        except (KeyError, ImportError, InvalidInputError, CheckerUnavailableError):
            return False

    def check(self, event: NewEvent) -> StatementGenerator[None]:
        """Raise PayloadMismatchError if the payload violates its type's enforced JSON Schema."""
        if validator := (yield from self._load_validator_unless_repeated(event)):
            self._refuse_if_mismatched(event, validator)

    async def check_without_blocking(
        self, event: NewEvent, document: object, run: connections.AsyncStatementRunner
    ) -> None:
        """Like ``is_known_valid`` and then ``check``, but wait for a child process in a thread."""
        cached = self.cached_validator(event.event_type)
        if cached is None or cached.is_checked_in_process(bytes(event.payload)):
            is_valid = self.is_known_valid(event, document)
        else:
            is_valid = await asyncio.to_thread(self.is_known_valid, event, document)
        if is_valid:
            return
        loading = self._load_validator_unless_repeated(event)
        if validator := await connections.run_statements_async(loading, run):
            await asyncio.to_thread(self._refuse_if_mismatched, event, validator)

    def _load_validator_unless_repeated(
        self, event: NewEvent
    ) -> StatementGenerator[PayloadSchema | None]:
        # Reread the event type's JSON Schema: a stale cache must not reject an event.
        validator = yield from self.load_validator(event.event_type)
        if not validator or not event.idempotency_key:
            return validator
        # A repeated publish returns the first event's id, even if the JSON Schema has changed
        # since. Ask before checking, or each event of a batch could use up its time limit.
        parameters = {"key": event.idempotency_key, "tenant": event.tenant}
        ((is_used,),) = yield _SQL.is_idempotency_key_used, parameters
        return None if is_used else validator

    def _refuse_if_mismatched(self, event: NewEvent, validator: PayloadSchema) -> None:
        """Raise PayloadMismatchError. What cannot be checked here is left for workers to note."""
        mismatch = None
        try:
            mismatch = json_schemas.find_schema_violation(
                validator, bytes(event.payload), may_quote_keys=True
            )
        except CheckerUnavailableError as error:
            log.warning("A payload of %s is not checked: %s", event.event_type, error)
        except (ImportError, InvalidInputError) as error:
            why = "install fencepost[schemas]" if isinstance(error, ImportError) else error
            log.warning("Payloads of %s are not refused: %s", event.event_type, why)
            key = self.version, event.event_type
            if self.validators.get(key) is validator:
                self.validators[key] = None
        if not mismatch:
            return
        raise PayloadMismatchError(
            "payload", f"the payload does not match the schema of {event.event_type}: {mismatch}"
        )

    def load_validator(self, event_type: str | None) -> StatementGenerator[PayloadSchema | None]:
        """Read the catalogue's version. Return the type's validator if its schema is enforced."""
        ((version, text),) = yield _SQL.read_payload_schema, {"type": event_type}
        validator = None if text is None else json_schemas.load_stored_schema(text)
        if len(self.validators) >= _MAX_CACHED_VALIDATORS:
            self.validators.clear()
        self.version = version
        self.validators[version, event_type] = validator
        return validator


@cache
def _producer_of_this_process() -> Producer:
    return Producer.of(load_producer_settings())


@cache
def _qualify_sql_with_schema(statement: str, schema: str) -> str:
    quoted = '"' + schema.replace('"', '""').replace("%", "%%") + '"'
    return statement.replace("{node_argument}", _SQL.node_argument).replace("{schema}", quoted)


def _can_use_simple_sql(event: NewEvent) -> bool:
    """Return whether an event has no tenant, subscription or refs, and so can use simpler SQL."""
    return event.tenant is None and event.subscription is None and not event.refs


def _build_publish_statement(
    event: NewEvent, producer: Producer, trace: Trace | None
) -> tuple[str, connections.NamedSqlParameters]:
    statement = (
        _SQL.publish_sealed if _can_use_simple_sql(event) else _SQL.publish_sealed_with_options
    )
    parameters = _sql_params_for_event(producer.seal(event), producer, trace)
    return statement, parameters


def _raise_if_event_refused(row: Sequence[Any], *, start: int = 0, total: int = 1) -> None:
    """Raise InvalidInputError if a result row ends in an event's position and an error message."""
    match tuple(row):
        case [*_, int(position), str(refusal)]:
            name = refusal.partition(" ")[0]
            raise InvalidInputError(
                name, _error_text_with_event_number(refusal, start + position, total)
            )
        case _:
            pass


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
        "event_ids": [sealed.id for sealed in batch],
        "event_types": [sealed.event.event_type for sealed in batch],
        "content_types": [sealed.event.content_type for sealed in batch],
        "idempotency_keys": [sealed.event.idempotency_key or "" for sealed in batch],
        "payload_bytes": [len(sealed.event.payload) for sealed in batch],
        "key_ids": [sealed.key_id for sealed in batch],
        "sealed": [sealed.sealed for sealed in batch],
        "macs": [sealed.mac or b"" for sealed in batch],
        "refs": [sealed.refs or b"" for sealed in batch],
        **_tenant_and_subscription_params([sealed.event for sealed in batch]),
        "node": producer.node,
        **_trace_params(trace),
    }


def _tenant_and_subscription_params(batch: Sequence[NewEvent]) -> Mapping[str, object]:
    return {
        "tenants": [event.tenant or "" for event in batch],
        "subscriptions": [str(event.subscription or "") for event in batch],
    }


def _error_text_with_event_number(error: Exception | str, position: int, total: int) -> str:
    return str(error) if total == 1 else f"event {position}: {error}"


@dataclass(frozen=True, slots=True)
class NewEvent:
    """An event that is about to be published."""

    event_type: str
    payload: bytes = field(repr=False)
    content_type: str = JSON_CONTENT_TYPE
    idempotency_key: str | None = None
    tenant: str | None = None
    refs: Mapping[str, str] | None = field(default=None, repr=False, hash=False)
    subscription: UUID | str | None = None

    def __post_init__(self) -> None:
        for name in ("event_type", "content_type"):
            object.__setattr__(self, name, events.require_str_argument(name, getattr(self, name)))
        if self.idempotency_key is not None:
            key = events.require_str_argument(
                "idempotency_key", events.id_as_text(self.idempotency_key)
            )
            object.__setattr__(self, "idempotency_key", key)
        if not isinstance(self.payload, bytes | bytearray | memoryview):
            raise InvalidInputError("payload", "the payload of a NewEvent must be bytes")
        if self.tenant is not None:
            object.__setattr__(self, "tenant", events.check_tenant_id(self.tenant))
        if self.refs is not None:  # store a copy of refs, in case the caller reuses the mapping
            object.__setattr__(self, "refs", events.check_refs(self.refs))
        if self.subscription is not None:
            object.__setattr__(
                self, "subscription", events.check_subscription_id(self.subscription)
            )


make_event: Final[Callable[..., NewEvent]] = NewEvent
"""``NewEvent`` with looser argument types, for ids that are numbers or UUIDs and become text."""


class Published(NamedTuple):
    """The new event's id or, for a duplicate, the id of the original."""

    id: UUID
    duplicate: bool


@dataclass(frozen=True, slots=True)
class SealedEvent:
    """An encrypted event, ready to insert."""

    event: NewEvent
    id: UUID
    key_id: str
    sealed: bytes = field(repr=False)
    mac: bytes | None = field(repr=False)
    """The event's fingerprint, if it has an idempotency key."""
    refs: bytes | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class Producer:
    """The keys, schema and limits that a process publishes with."""

    keyring: Keyring
    schema: str = "public"
    node: str = "producer"
    """Recorded in the trail as the event's origin: 1 to 128 printable ASCII characters."""
    max_payload_bytes: int = 262_144
    clock: Callable[[], int] = time.time_ns
    """Returns nanoseconds since 1970, for cache expiry and for the timestamp in event ids.

    Lists and backfills go by the order of ids, and are slower with many of a wrong time.
    """
    catalogue: _JsonSchemaCache = field(default_factory=_JsonSchemaCache, repr=False, compare=False)
    """Internal: set by ``cache_for``."""
    to_outbox: bool = False
    """Whether events go to the table ``fencepost_outbox``, from which a worker relays them."""
    compress: bool = False
    """Whether to compress payloads for ``fencepost_outbox``. Otherwise the database decides."""
    _by_database: dict[object, tuple[int, Producer]] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    """For each database, an expiry time and the producer that matches its workers' keys."""

    @classmethod
    def of(cls, settings: Settings) -> Self:
        """Build a producer from settings. Raise SettingsError if they have no keys."""
        return cls(
            keyring=settings.keyring(),
            schema=settings.schema,
            node=settings.node_name,
            max_payload_bytes=settings.max_payload_bytes,
            to_outbox=settings.outbox,
            compress=settings.outbox and settings.outbox_compression,
        )

    def check(self, event: NewEvent) -> object:
        """Return the payload's JSON value, if any. Raise InvalidInputError for an invalid field."""
        events.check_event_type(event.event_type)
        events.check_content_type(event.content_type)
        if event.idempotency_key is not None:
            events.check_idempotency_key(event.idempotency_key)
        return events.check_payload(
            event.payload, event.content_type, max_bytes=self.max_payload_bytes
        )

    @property
    def needs_keys(self) -> bool:
        """Whether ``load_keys`` must be called before sealing the next event."""
        return self.keyring.wrapped is not None and self.keyring.wrapped.needs_load_before_sealing

    def load_keys(self, rows: Sequence[Sequence[Any]]) -> None:
        """Unwrap any new payload keys with AWS KMS."""
        if self.keyring.wrapped is not None:
            self.keyring.wrapped.load_stored_keys(
                [
                    StoredWrappedKey(id_, number, kms_key, bytes(key))
                    for id_, number, kms_key, key in rows
                ]
            )

    def cached_for(self, database: object) -> Producer | None:
        """Return the cached producer for a database, or None if its workers' keys must be read."""
        read_again_at, cached = self._by_database.get(database, (0, None))
        return cached if self.clock() < read_again_at else None

    def cache_for(
        self,
        database: object,
        rows: Sequence[Sequence[Any]],
        catalogue: _JsonSchemaCache | None = None,
        *,
        compress: bool = False,
    ) -> Producer:
        """Cache and return a producer whose key the workers have, or raise KeyUnavailableError."""
        cached = replace(
            self,
            keyring=self.keyring.with_sealing_key_workers_have(rows, "payloads"),
            catalogue=catalogue or _JsonSchemaCache(),
            compress=compress,
        )
        self._by_database[database] = self.clock() + _WORKER_KEYS_TTL_NANOSECONDS, cached
        return cached

    def new_id(self) -> UUID:
        """Return an id for an event."""
        return uuid7(self.clock() // 1_000_000, os.urandom(10))

    def seal(self, event: NewEvent, event_id: UUID | None = None) -> SealedEvent:
        """Encrypt an event, by default under a new id. Raise KeyUnavailableError without a key."""
        event_id = event_id or self.new_id()
        key_id, sealed = self.keyring.seal_payload(
            event.payload,
            event_id=event_id,
            content_type=event.content_type,
            event_type=event.event_type,
            compress=self.compress,
        )
        mac = None
        if event.idempotency_key is not None:
            mac = events.idempotency_fingerprint(
                self.keyring,
                event_type=event.event_type,
                content_type=event.content_type,
                payload=event.payload,
            )
        refs = seal_refs(self.keyring, event_id, event.refs) if event.refs else None
        return SealedEvent(event, event_id, key_id, sealed, mac, refs)

    def read_result(self, event: NewEvent, row: Sequence[Any]) -> Published:
        """Interpret a publish result row. Raise IdempotencyConflictError for a reused key.

        Only the type, content type and length are compared if the original event has no fingerprint
        (it came from the SQL function and is not fanned out yet) or the fingerprint's key is gone.
        """
        _raise_if_event_refused(row)
        event_id, is_duplicate, is_alike, mac = row[:4]
        if is_duplicate:
            self.check_same_event(event, mac, is_alike=is_alike)
        return Published(UUID(str(event_id)), bool(is_duplicate))

    def check_same_event(
        self, event: NewEvent, first_mac: bytes | memoryview | None, *, is_alike: bool
    ) -> None:
        """Raise IdempotencyConflictError if the event differs from the first with the same key."""
        if not (is_alike and self._matches_fingerprint(event, first_mac)):
            raise IdempotencyConflictError(
                "this idempotency key was used before, with another event type, content type or"
                " payload, or for another subscription"
            )

    def _matches_fingerprint(self, event: NewEvent, mac: bytes | memoryview | None) -> bool:
        if mac is None:
            return True
        try:
            return events.matches_idempotency_fingerprint(
                self.keyring,
                bytes(mac),
                event_type=event.event_type,
                content_type=event.content_type,
                payload=event.payload,
            )
        except KeyUnavailableError:
            return True


def uuid7(unix_ms: int, random: bytes) -> UUID:
    """Build a UUIDv7 from a timestamp and ten random bytes (RFC 9562, section 5.7)."""
    raw = bytearray(unix_ms.to_bytes(6, "big") + random)
    raw[6] = raw[6] & 0x0F | 0x70
    raw[8] = raw[8] & 0x3F | 0x80
    return UUID(bytes=bytes(raw))


def uuid7_timestamp(id_: UUID) -> datetime:
    """Return the creation time of a UUIDv7, to the millisecond."""
    return _UNIX_EPOCH + timedelta(milliseconds=id_.int >> 80)
