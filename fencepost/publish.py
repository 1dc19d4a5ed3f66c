"""The producer's door: an event exists exactly when the caller's transaction commits."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any, Final, NamedTuple, Self
from uuid import UUID

from fencepost import connections, events
from fencepost import events as payloads
from fencepost.encryption.keyring import Keyring
from fencepost.encryption.kms import WrappedKey
from fencepost.errors import (
    IdempotencyConflictError,
    InvalidInputError,
    KeyUnavailableError,
    SchemaError,
    SettingsError,
)
from fencepost.events import check_traceparent, current_traceparent
from fencepost.settings import Settings
from fencepost.store.queries import load

TEST_EVENT_TYPE: Final = "fencepost.test"

_SQL: Final = load("publishing.sql")
_LARGEST_BATCH: Final = 1000
_OTHER_DRIVERS: Final = (
    ". With another driver, call the SQL function in your transaction instead:"
    " SELECT webhook_publish_json('invoice.paid', JSON), or for bytes"
    " SELECT webhook_publish('invoice.paid', BYTES)"
)


def publish(
    connection: Any,  # noqa: ANN401  # it may come from a library that is not here
    event_type: str,
    payload: object,
    *,
    content_type: str = payloads.JSON,
    idempotency_key: str | None = None,
    traceparent: str | None = None,
    producer: Producer | None = None,
) -> UUID:
    """Publish an event: commit, and it exists; roll back, and it never did.

    It belongs to the caller's transaction; nothing is committed here. The payload is sealed
    before it leaves this process.

    Args:
        connection: a psycopg connection, an SQLAlchemy Session or Connection on psycopg, or a
            Django connection to PostgreSQL, with a transaction to belong to.
        event_type: such as ``invoice.paid``, ``orders/create`` or ``pod-created``.
        payload: bytes, which arrive exactly as they are; anything else becomes compact JSON.
        content_type: ``application/json`` is checked; all others are opaque and need bytes.
        idempotency_key: publishing the same again under it gives the first event's id.
        traceparent: the trace that its requests carry on, and those of what follows in the
            transaction, as W3C Trace Context has it. None: OpenTelemetry's current span, or else
            the transaction's setting ``fencepost.traceparent``.
        producer: None: what this process's settings say, read once.

    Returns:
        The event's id, which receivers see as ``webhook-id``.

    Raises:
        NotInTransactionError: autocommit, or Django outside ``atomic``.
        IdempotencyConflictError: the key was used for another event; nothing was published, and
            the transaction can go on.
        InvalidInputError: type, content type, key, trace or payload cannot be accepted.
        KeyUnavailableError: the workers have none of this process's keys and could not open the
            payload, or AWS KMS does not return the key now. The transaction can go on.
        SchemaError: the database has no Fencepost schema, or an older one. The transaction is
            aborted.
        SettingsError: the settings have faults, or no keys; or the login may not publish, and the
            transaction is aborted.
        TypeError: ``connection`` is none of these; names the SQL function, for other drivers.
    """
    producer = producer or _producer_of_this_process()
    run = _join(connection, producer)
    event = _new_event(producer, event_type, payload, content_type, idempotency_key)
    trace = _trace(traceparent)
    producer = _find_keys(producer, run, connections.database_of(connection))
    statement = _in_schema(_SQL.publish_sealed, producer.schema)
    (answer,) = run(statement, _parameters(producer.seal(event), producer, trace))
    return producer.judge(event, answer).id


async def apublish(
    connection: Any,  # noqa: ANN401  # it may come from a library that is not here
    event_type: str,
    payload: object,
    *,
    content_type: str = payloads.JSON,
    idempotency_key: str | None = None,
    traceparent: str | None = None,
    producer: Producer | None = None,
) -> UUID:
    """Do what ``publish`` does, on an asynchronous connection.

    Args:
        connection: an asynchronous psycopg connection, or an SQLAlchemy AsyncSession or
            AsyncConnection on psycopg.
        event_type: as for ``publish``.
        payload: as for ``publish``.
        content_type: as for ``publish``.
        idempotency_key: as for ``publish``.
        traceparent: as for ``publish``.
        producer: as for ``publish``.

    Returns:
        The event's id.
    """
    producer = producer or _producer_of_this_process()
    run = await _join_async(connection, producer)
    event = _new_event(producer, event_type, payload, content_type, idempotency_key)
    trace = _trace(traceparent)
    if producer.asks_for_keys:
        rows = await run(_in_schema(_SQL.read_payload_keys, producer.schema), {})
        await asyncio.to_thread(producer.take_keys, rows)
    database = connections.database_of(connection)
    if (checked := producer.checked_for(database)) is None:
        schema = {"schema": producer.schema}
        ((can_read,),) = await run(_SQL.can_read_worker_keys, schema)
        statement = _in_schema(_SQL.read_worker_keys, producer.schema)
        checked = producer.check_for(database, await run(statement, {}) if can_read else ())
    producer = checked
    statement = _in_schema(_SQL.publish_sealed, producer.schema)
    (answer,) = await run(statement, _parameters(producer.seal(event), producer, trace))
    return producer.judge(event, answer).id


def publish_sealed_many(
    connection: Any,  # noqa: ANN401  # as for publish
    events: Sequence[NewEvent],
    *,
    traceparent: str | None = None,
    producer: Producer | None = None,
) -> list[Published]:
    """Publish a batch in the caller's transaction, in few round trips.

    Args:
        connection: as for ``publish``.
        events: what is published, in this order.
        traceparent: as for ``publish``, but neither checked nor taken from OpenTelemetry.
        producer: as for ``publish``.

    Raises:
        IdempotencyConflictError: one key was used for another event. Earlier events of the batch
            may be in the transaction already: roll it back.
        InvalidInputError: one event cannot be accepted; nothing was published. Both say which,
            counting from 1, when there are several.

    Returns:
        What became of each, in their order. Two with one key in a batch are one event.
    """
    producer = producer or _producer_of_this_process()
    run = _join(connection, producer)
    for place, event in enumerate(events, start=1):
        try:
            producer.check(event)
        except InvalidInputError as error:
            raise type(error)(error.field, _placed(error, place, len(events))) from None
    producer = _find_keys(producer, run, connections.database_of(connection))
    statement = _in_schema(_SQL.publish_sealed_many, producer.schema)
    published: list[Published] = []
    for start in range(0, len(events), _LARGEST_BATCH):
        batch = [producer.seal(event) for event in events[start : start + _LARGEST_BATCH]]
        answers = run(statement, _parameters_of_many(batch, producer, traceparent))
        for sealed, answer in zip(batch, answers, strict=True):
            try:
                published.append(producer.judge(sealed.event, answer))
            except IdempotencyConflictError as error:
                place = len(published) + 1
                raise IdempotencyConflictError(_placed(error, place, len(events))) from None
    return published


def publish_test(
    connection: Any,  # noqa: ANN401  # as for publish
    subscription_id: UUID,
    payload: object,
    *,
    producer: Producer,
) -> UUID:
    """Publish a ``fencepost.test`` that one subscription alone receives, whatever it listens to.

    Its login needs the rights of the dashboard; producers have no such door.
    """
    run = _join(connection, producer)
    event = NewEvent(TEST_EVENT_TYPE, payloads.encode(payload, payloads.JSON))
    payloads.check_payload(event.payload, payloads.JSON, max_bytes=producer.max_payload_bytes)
    producer = _find_keys(producer, run, connections.database_of(connection))
    parameters = {
        **_parameters(producer.seal(event), producer),
        "subscription_id": subscription_id,
    }
    ((event_id,),) = run(_in_schema(_SQL.publish_test, producer.schema), parameters)
    return UUID(str(event_id))


def publish_own(
    connection: Any,  # noqa: ANN401  # as for publish
    events: Sequence[tuple[str, object]],
    *,
    producer: Producer,
) -> None:
    """Publish events that Fencepost itself has to tell, in the caller's transaction.

    Its login needs the rights of the worker. Subscriptions receive them that ask for
    ``fencepost.*``, or a part of it, by name: ``*`` does not mean them.

    Args:
        connection: as for ``publish``.
        events: type and payload of each.
        producer: whose keys seal them.
    """
    new = [
        NewEvent(event_type, payloads.encode(told, payloads.JSON)) for event_type, told in events
    ]
    parameters = _parameters_of_many([producer.seal(event) for event in new], producer)
    _join(connection, producer)(_in_schema(_SQL.publish_own, producer.schema), parameters)


def _join(connection: Any, producer: Producer) -> connections.Run:  # noqa: ANN401  # as for publish
    """Join the caller's transaction, with errors that say what to do."""
    run = connections.join(connection, advice=_OTHER_DRIVERS)

    def run_explained(statement: str, parameters: connections.Parameters) -> connections.Rows:
        with _refusals_explained(producer.schema):
            return run(statement, parameters)

    return run_explained


async def _join_async(
    connection: Any,  # noqa: ANN401  # as for apublish
    producer: Producer,
) -> connections.AsyncRun:
    run = await connections.join_async(connection, advice=_OTHER_DRIVERS)

    async def run_explained(statement: str, parameters: connections.Parameters) -> connections.Rows:
        with _refusals_explained(producer.schema):
            return await run(statement, parameters)

    return run_explained


@contextmanager
def _refusals_explained(schema: str) -> Iterator[None]:
    """Turn the errors of a database that was not prepared into ours.

    Raises:
        SchemaError: there is no such schema or function.
        SettingsError: the login lacks the producers' role.
    """
    try:
        yield
    except Exception as error:
        match connections.sqlstate(error):
            case "3F000" | "42883":  # no such schema, no such function
                raise SchemaError(
                    f"The schema {schema!r} of this database has no Fencepost, or an older one: run"
                    " `fencepost migrate`, or in tests `fencepost.testing.install(connection)`."
                    " Nothing was published, and the transaction is aborted: roll it back."
                ) from error
            case "42501":
                raise SettingsError(
                    "This login may not publish: run as an administrator GRANT fencepost_producer"
                    " TO the login. The transaction is aborted: roll it back."
                ) from error
            case _:
                raise


def _find_keys(producer: Producer, run: connections.Run, database: object) -> Producer:
    """Read on the caller's connection, seldom, what is needed to seal for the workers."""
    if producer.asks_for_keys:
        producer.take_keys(run(_in_schema(_SQL.read_payload_keys, producer.schema), {}))
    if (checked := producer.checked_for(database)) is not None:
        return checked
    ((can_read,),) = run(_SQL.can_read_worker_keys, {"schema": producer.schema})
    statement = _in_schema(_SQL.read_worker_keys, producer.schema)
    return producer.check_for(database, run(statement, {}) if can_read else ())


@cache
def _producer_of_this_process() -> Producer:
    return Producer.of(Settings.load())


@cache
def _in_schema(statement: str, schema: str) -> str:
    quoted = '"' + schema.replace('"', '""').replace("%", "%%") + '"'
    return statement.replace("{schema}", quoted)


def _new_event(
    producer: Producer,
    event_type: str,
    payload: object,
    content_type: str,
    idempotency_key: str | None,
) -> NewEvent:
    encoded = payloads.encode(payload, content_type)
    event = NewEvent(event_type, encoded, content_type, idempotency_key)
    producer.check(event)
    return event


def _trace(traceparent: str | None) -> str | None:
    if traceparent is None:
        return current_traceparent()
    payloads.require_text("traceparent", traceparent)
    check_traceparent(traceparent)
    return traceparent


def _parameters(
    sealed: Sealed, producer: Producer, traceparent: str | None = None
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
        "node": producer.node,
        "traceparent": traceparent,
    }


def _parameters_of_many(
    batch: Sequence[Sealed], producer: Producer, traceparent: str | None = None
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
        "node": producer.node,
        "traceparent": traceparent,
    }


def _placed(error: Exception, place: int, total: int) -> str:
    return str(error) if total == 1 else f"event {place}: {error}"


# What a producer's process knows, and how its events are made ready for the database.

_CHECK_NANOSECONDS: Final = 60_000_000_000
"""After a minute the workers may have other keys."""


@dataclass(frozen=True, slots=True)
class NewEvent:
    """An event that is about to be published."""

    event_type: str
    payload: bytes = field(repr=False)
    content_type: str = events.JSON
    idempotency_key: str | None = None

    def __post_init__(self) -> None:
        events.require_text("event_type", self.event_type)
        events.require_text("content_type", self.content_type)
        if self.idempotency_key is not None:
            events.require_text("idempotency_key", self.idempotency_key)
        if not isinstance(self.payload, bytes | bytearray | memoryview):
            raise InvalidInputError("payload", "the payload of a NewEvent must be bytes")


class Published(NamedTuple):
    """What became of it: its id, or that of the first event under its idempotency key."""

    id: UUID
    duplicate: bool


@dataclass(frozen=True, slots=True)
class Sealed:
    """An event as the database takes it in."""

    event: NewEvent
    id: UUID
    key_id: str
    sealed: bytes = field(repr=False)
    mac: bytes | None = field(repr=False)
    """Only with an idempotency key: what later tells this event from another."""


@dataclass(frozen=True, slots=True)
class Producer:
    """Keys, place and limits of everything that this process publishes."""

    keyring: Keyring
    schema: str = "public"
    node: str = "producer"
    """Where events are taken in, for their trail: 1 to 128 printable ASCII characters."""
    max_payload_bytes: int = 262_144
    clock: Callable[[], int] = time.time_ns
    """For the time in an event's id, which nothing but its place in an index depends on."""
    _checked: dict[object, tuple[int, Producer]] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    """By database: when its workers' keys are to be read again, and what seals for them."""

    @classmethod
    def of(cls, settings: Settings) -> Self:
        """Take what settings say.

        Raises:
            SettingsError: they have no keys.
        """
        return cls(
            keyring=settings.keyring(),
            schema=settings.schema,
            node=settings.node_name,
            max_payload_bytes=settings.max_payload_bytes,
        )

    def check(self, event: NewEvent) -> None:
        """Judge an event by the rules of ``fencepost.events``.

        Raises:
            InvalidInputError: names the field.
        """
        events.check_event_type(event.event_type)
        events.check_content_type(event.content_type)
        if event.idempotency_key is not None:
            events.check_idempotency_key(event.idempotency_key)
        events.check_payload(event.payload, event.content_type, max_bytes=self.max_payload_bytes)

    @property
    def asks_for_keys(self) -> bool:
        """Whether ``take_keys`` is to be called before the next event is sealed."""
        return self.keyring.wrapped is not None and self.keyring.wrapped.is_to_be_told

    def take_keys(self, rows: Sequence[Sequence[Any]]) -> None:
        """Let AWS KMS unwrap what is new among the keys that the database has for producers."""
        if self.keyring.wrapped is not None:
            self.keyring.wrapped.take(
                [WrappedKey(id_, number, kms_key, bytes(key)) for id_, number, kms_key, key in rows]
            )

    def checked_for(self, database: object) -> Producer | None:
        """Return the producer that seals for a database's workers; None: read their keys first."""
        read_again_at, checked = self._checked.get(database, (0, None))
        return checked if self.clock() < read_again_at else None

    def check_for(self, database: object, rows: Sequence[Sequence[Any]]) -> Producer:
        """Do what ``checked_for`` does, with the keys that were read.

        Raises:
            KeyUnavailableError: the workers have none of ours, and could not open an event.
        """
        checked = replace(self, keyring=self.keyring.for_workers(rows, "payloads"))
        self._checked[database] = self.clock() + _CHECK_NANOSECONDS, checked
        return checked

    def seal(self, event: NewEvent) -> Sealed:
        """Give an event its id and seal its payload.

        Raises:
            KeyUnavailableError: AWS KMS has not given the key yet.
        """
        event_id = uuid7(self.clock() // 1_000_000, os.urandom(RANDOM_BYTES))
        key_id, sealed = self.keyring.seal_payload(
            event.payload,
            event_id=event_id,
            content_type=event.content_type,
            event_type=event.event_type,
        )
        mac = (
            None
            if event.idempotency_key is None
            else events.fingerprint(
                self.keyring,
                event_type=event.event_type,
                content_type=event.content_type,
                payload=event.payload,
            )
        )
        return Sealed(event, event_id, key_id, sealed, mac)

    def judge(self, event: NewEvent, answer: Sequence[Any]) -> Published:
        """Read the database's answer: the event is new, or the same as the first one.

        Where the first event has no fingerprint (it came through the SQL function and is not
        fanned out yet), or its key is gone, type, content type and length decide.

        Args:
            event: the one that was sent.
            answer: id, whether another event has the key, whether the two look alike, and the
                other's fingerprint.

        Raises:
            IdempotencyConflictError: its key belongs to another event.
        """
        event_id, is_duplicate, is_alike, mac = answer
        if is_duplicate and not (is_alike and self._is_same(event, mac)):
            raise IdempotencyConflictError(
                "this idempotency key was used before, with another event type, content type or"
                " payload"
            )
        return Published(UUID(str(event_id)), bool(is_duplicate))

    def _is_same(self, event: NewEvent, mac: bytes | memoryview | None) -> bool:
        if mac is None:
            return True
        try:
            return events.matches_fingerprint(
                self.keyring,
                bytes(mac),
                event_type=event.event_type,
                content_type=event.content_type,
                payload=event.payload,
            )
        except KeyUnavailableError:
            return True


# Ids that sort by the time they were made.

RANDOM_BYTES: Final = 10
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def uuid7(unix_ms: int, random: bytes) -> UUID:
    """Make a UUIDv7: 48 bits of milliseconds, then chance.

    Args:
        unix_ms: milliseconds since 1970.
        random: ten random bytes, of which six bits make room for version and variant.

    Source: RFC 9562 section 5.7.
    """
    raw = bytearray(unix_ms.to_bytes(6, "big") + random)
    raw[6] = raw[6] & 0x0F | 0x70
    raw[8] = raw[8] & 0x3F | 0x80
    return UUID(bytes=bytes(raw))


def time_of(id_: UUID) -> datetime:
    """Give the millisecond in which a UUIDv7 was made."""
    return _EPOCH + timedelta(milliseconds=id_.int >> 80)
