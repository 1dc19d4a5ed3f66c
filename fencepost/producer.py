"""What a process publishes with: ``configure``, and the ``Producer`` that ``publish`` takes."""

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any, Final, NamedTuple, Protocol, Self
from uuid import UUID

from fencepost import events
from fencepost.encryption.keyring import Keyring
from fencepost.encryption.kms import StoredWrappedKey
from fencepost.encryption.references import seal_refs
from fencepost.errors import (
    IdempotencyConflictError,
    InvalidInputError,
    KeyUnavailableError,
    SettingsError,
)
from fencepost.events import NewEvent
from fencepost.ids import uuid7
from fencepost.settings import Settings
from fencepost.settings.producing import load_producer_settings, override_producer_settings
from fencepost.store.publishing.schema_cache import JsonSchemaCache
from fencepost.store.roles import USUAL_ROLES, Roles

__all__ = ["NewEvent", "Producer", "Published"]

# How long a producer caches which encryption keys the workers have, and whether to compress. Both
# may change at any time.
_WORKER_KEYS_TTL_NANOSECONDS: Final = 60_000_000_000


class _Secret(Protocol):
    def get_secret_value(self) -> str: ...


def configure(
    *,
    keys: str | _Secret | None = None,
    schema: str | None = None,
    outbox: bool | None = None,
    outbox_compression: bool | None = None,
    node_name: str | None = None,
    max_payload_bytes: int | None = None,
) -> None:
    """Set what ``publish`` and ``fencepost.testing`` would read from the environment.

    Each argument replaces the setting of its name, such as ``FENCEPOST_KEYS``, unless it is None or
    blank. ``keys`` may be Pydantic's ``SecretStr``. Each call replaces the one before.

    Raises:
        SettingsError: A value is invalid. Nothing was changed.
    """
    if keys is not None and hasattr(keys, "get_secret_value"):
        keys = keys.get_secret_value()
    if not isinstance(keys, str | None):
        raise SettingsError(f"keys must be a str or a SecretStr, not {type(keys).__name__}")
    override_producer_settings(
        keys=keys,
        schema=schema,
        outbox=outbox,
        outbox_compression=outbox_compression,
        node_name=node_name,
        max_payload_bytes=max_payload_bytes,
    )
    _producer_of_this_process.cache_clear()


@cache
def _producer_of_this_process() -> Producer:
    return Producer.of(load_producer_settings())


class Published(NamedTuple):
    """The new event's id or, for a duplicate, the id of the original."""

    id: UUID
    duplicate: bool


class Installation(NamedTuple):
    """Where a producer publishes, and the roles there."""

    schema: str
    roles: Roles = USUAL_ROLES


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
    schema: str | None = None
    """By default, that of the installation which the database has. For the outbox, ``public``."""
    node: str = "producer"
    """Recorded in the trail as the event's origin: 1 to 128 printable ASCII characters."""
    max_payload_bytes: int = 262_144
    clock: Callable[[], int] = time.time_ns
    """Returns nanoseconds since 1970, for cache expiry and for the timestamp in event ids.

    Lists and backfills go by the order of ids, and are slower with many of a wrong time.
    """
    catalogue: JsonSchemaCache = field(default_factory=JsonSchemaCache, repr=False, compare=False)
    """Internal: set by ``cache_for``."""
    to_outbox: bool = False
    """Whether events go to the table ``fencepost_outbox``, from which a worker relays them."""
    compress: bool = False
    """Whether to compress payloads for ``fencepost_outbox``. Otherwise the database decides."""
    decode_json: events.JsonDecoder | None = field(default=None, repr=False, kw_only=True)
    """Internal: a faster decoder than Python's, for a program that has one."""
    _by_database: dict[object, tuple[int, Producer]] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    """For each database, an expiry time and the producer that matches its workers' keys."""
    installations: dict[object, Installation] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    """Internal: what was last found in each database."""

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
        document = events.check_payload(
            event.payload,
            event.content_type,
            max_bytes=self.max_payload_bytes,
            decode=self.decode_json,
        )
        self.catalogue.check_for_tests(event)
        return document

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

    def installation_in(self, database: object) -> Installation:
        """Return what was found in a database, or else what the settings say."""
        return self.installations.get(database) or Installation(self.schema or "public")

    def cached_for(self, database: object) -> Producer | None:
        """Return the cached producer for a database, or None if its workers' keys must be read."""
        read_again_at, cached = self._by_database.get(database, (0, None))
        return cached if self.clock() < read_again_at else None

    def cache_for(
        self,
        database: object,
        rows: Sequence[Sequence[Any]],
        catalogue: JsonSchemaCache | None = None,
        *,
        compress: bool = False,
    ) -> Producer:
        """Cache and return a producer whose key the workers have, or raise KeyUnavailableError."""
        cached = replace(
            self,
            keyring=self.keyring.with_sealing_key_workers_have(rows, "payloads"),
            catalogue=catalogue or JsonSchemaCache(),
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
        raise_if_event_refused(row)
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


def raise_if_event_refused(row: Sequence[Any], *, start: int = 0, total: int = 1) -> None:
    """Raise InvalidInputError if a result row ends in an event's position and an error message."""
    match tuple(row):
        case [*_, int(position), str(refusal)]:
            name = refusal.partition(" ")[0]
            raise InvalidInputError(
                name, error_text_with_event_number(refusal, start + position, total)
            )
        case _:
            pass


def error_text_with_event_number(error: Exception | str, position: int, total: int) -> str:
    return str(error) if total == 1 else f"event {position}: {error}"
