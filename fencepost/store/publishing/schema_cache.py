"""The JSON Schemas that a producer enforces. ``fencepost.publish`` runs the statements."""

import asyncio
import logging
from dataclasses import dataclass
from typing import ClassVar, Final

from fencepost import connections
from fencepost.catalogue import json_schemas
from fencepost.catalogue.json_schemas import CheckerUnavailableError, PayloadSchema
from fencepost.connections import StatementGenerator
from fencepost.errors import InvalidInputError, PayloadMismatchError
from fencepost.events import NewEvent
from fencepost.store.queries import load_named_statements

log = logging.getLogger("fencepost.publish")  # applications configure one logger for publishing

_SQL: Final = load_named_statements("publishing/publish.sql")
_CATALOGUE_CACHE_NANOSECONDS: Final = 5_000_000_000
_MAX_CACHED_VALIDATORS: Final = 10_000


@dataclass(slots=True)
class JsonSchemaCache:
    """A cache of the JSON Schemas that one database enforces, each read on first use."""

    version: str | None = None  # None if no event type enforces its JSON Schema
    read_at: int | None = None  # None if this login cannot read JSON Schemas from the database

    # Enforced schemas, by catalogue version and event type. All instances share them, because
    # the dashboard creates a producer for each request.
    validators: ClassVar[dict[tuple[str | None, str | None], PayloadSchema | None]] = {}

    of_tests: ClassVar[dict[str, PayloadSchema]] = {}
    """The schemas that ``testing.install`` enforces in this process, by event type."""

    def check_for_tests(self, event: NewEvent) -> None:
        """Raise PayloadMismatchError if the payload violates a schema that tests enforce."""
        if validator := self.of_tests.get(event.event_type):
            self._refuse_if_mismatched(event, validator)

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
        except KeyError, ImportError, InvalidInputError, CheckerUnavailableError:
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
        """Raise PayloadMismatchError. What cannot be checked here is left to the workers."""
        mismatch = None
        try:
            mismatch = json_schemas.find_schema_violation(
                validator, bytes(event.payload), may_quote_keys=True
            )
        except CheckerUnavailableError as error:
            log.warning(
                "A payload of %s is not checked until it is sent: %s", event.event_type, error
            )
        except (ImportError, InvalidInputError) as error:
            if isinstance(error, InvalidInputError):
                log.warning("Payloads of %s are not refused: %s", event.event_type, error)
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
