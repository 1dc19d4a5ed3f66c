"""Checks payloads against JSON Schemas, in bounded time and memory.

The validator cannot be interrupted, and a small schema or payload can cost it hours or gigabytes.
So work runs in this process only if ``schema_costs`` proves it cheap, and otherwise in a child
process under limits. The validator is optional, and imported on first use.
"""

import hashlib
import json
from functools import cached_property, lru_cache
from importlib import import_module
from typing import Final

from fencepost.catalogue.schema_checker import CheckerJob, CheckerReply, shared_pool
from fencepost.catalogue.schema_costs import SchemaCost
from fencepost.catalogue.schema_validator import UnlimitedSchema
from fencepost.errors import ConflictError, InvalidInputError
from fencepost.events import InvalidJsonError, parse_json

BASE_CHECK_SECONDS: Final = 0.25
PAYLOAD_BYTES_PER_CHECK_SECOND: Final = 100_000
MAX_CHECK_SECONDS: Final = 5.0
"""A check has the base time, and more in proportion to its payload, up to this maximum."""
_QUICK_CHECK_SHARE: Final = 0.1

TOO_COSTLY_VIOLATION: Final = (
    "$: checking it takes too much time or memory; simplify the payload or the schema"
)
_UNEXPLAINED_VIOLATION: Final = "$: it breaks a rule, but finding out which takes too much work"


class SchemaTooCostlyError(InvalidInputError):
    """Compiling the schema takes too much time or memory."""

    def __init__(self) -> None:
        super().__init__(
            "schema",
            "schema takes too much time or memory to compile; simplify its patterns, or its"
            " unevaluatedProperties and unevaluatedItems",
        )


class CheckerUnavailableError(ConflictError):
    """The child process that a check needs cannot be started, or has been killed."""


class PayloadSchema:
    """A JSON Schema, given as JSON text and compiled on first use. Thread-safe.

    Its methods raise InvalidInputError if it is no valid schema, ImportError if the validator is
    not installed, and CheckerUnavailableError.
    """

    def __init__(self, text: str) -> None:
        self._text = text
        self._is_too_costly_to_compile = False

    def compile(self) -> None:
        """Compile the schema now."""
        if self._cost.is_cheap_to_compile:
            _ = self._in_process
        else:
            self._run_in_child(CheckerJob("compile", self._digest), b"")

    def is_checked_in_process(self, payload: bytes) -> bool:
        """Return whether ``is_quickly_valid`` will answer without waiting for a child process."""
        return self._cost.is_cheap_to_decide(payload)

    def is_quickly_valid(self, payload: bytes, document: object = None) -> bool:
        """Return whether a short check proves a payload valid. ``document`` is its parsed JSON.

        Fractions are read as floats here. Only ``find_schema_violation`` may refuse a payload.
        """
        try:
            if self.is_checked_in_process(payload):
                return self._in_process.is_valid(document or parse_json(payload))
            seconds = _QUICK_CHECK_SHARE * _time_limit_for(payload)
            job = CheckerJob("decide", self._digest, seconds, exact=False)
            return self._run_in_child(job, payload).value is True
        except InvalidJsonError, SchemaTooCostlyError:
            return False

    def is_valid(self, document: object) -> bool:
        """Return whether parsed JSON is proven valid within the limits."""
        try:
            return self.decide(json.dumps(document).encode()) is True
        except SchemaTooCostlyError:
            return False

    def decide(self, payload: bytes) -> bool | None:
        """Return whether a payload is valid, or None if the check has reached a limit."""
        if not self._cost.is_cheap_to_decide(payload):
            job = CheckerJob("decide", self._digest, _time_limit_for(payload))
            reply = self._run_in_child(job, payload)
            return bool(reply.value) if reply.kind == "ok" else None
        try:
            return self._in_process.is_valid(parse_json(payload, exact=True))
        except InvalidJsonError:
            return False

    def explain(self, payload: bytes, *, may_quote_keys: bool) -> str:
        """Return the violation of a payload that is known to be invalid."""
        if self._cost.is_cheap_to_explain(payload):
            found = self._in_process.find_violation(payload, may_quote_keys=may_quote_keys)
            return found or _UNEXPLAINED_VIOLATION
        seconds = _time_limit_for(payload)
        job = CheckerJob("explain", self._digest, seconds, may_quote_keys=may_quote_keys)
        try:
            return self._run_in_child(job, payload).value or _UNEXPLAINED_VIOLATION
        except CheckerUnavailableError, SchemaTooCostlyError:
            return _UNEXPLAINED_VIOLATION

    @cached_property
    def _cost(self) -> SchemaCost:
        return SchemaCost(self._text)

    @cached_property
    def _in_process(self) -> UnlimitedSchema:
        return UnlimitedSchema(self._text)

    @cached_property
    def _digest(self) -> str:
        import_module("jsonschema_rs")  # without it, raise here instead of failing in the child
        return hashlib.sha256(self._text.encode()).hexdigest()

    def _run_in_child(self, job: CheckerJob, payload: bytes) -> CheckerReply:
        if self._is_too_costly_to_compile:  # remembered, or each payload would pay for it again
            raise SchemaTooCostlyError
        try:
            reply = shared_pool().run(job, self._text, payload)
        except OSError as error:
            raise CheckerUnavailableError(
                f"the process that checks JSON Schemas does not run: {error!r}"
            ) from error
        if reply.kind != "invalid":
            return reply
        if reply.value:
            raise InvalidInputError("schema", reply.value)
        self._is_too_costly_to_compile = True
        raise SchemaTooCostlyError


def compile_schema(schema: object) -> PayloadSchema:
    """Return a compiled schema, or raise InvalidInputError. A ``$ref`` reads no URL or file."""
    try:
        compiled = PayloadSchema(json.dumps(schema))
    except TypeError, ValueError, RecursionError:
        raise InvalidInputError("schema", "schema must be JSON, and not nested deeply") from None
    compiled.compile()
    return compiled


@lru_cache(maxsize=4096)
def load_stored_schema(text: str) -> PayloadSchema:
    """Return the cached schema for a JSON text, without compiling it."""
    return PayloadSchema(text)


def find_schema_violation(
    schema: PayloadSchema, payload: bytes, *, may_quote_keys: bool = False
) -> str | None:
    """Return the path and the first rule that a payload breaks, as one line of ASCII.

    A check that reaches a limit is a violation too. Values are never quoted. Keys that the schema
    does not name can be data too, so by default they appear as ``*``.
    """
    try:
        is_valid = schema.decide(payload)
    except SchemaTooCostlyError as error:
        return f"$: it cannot be checked, because the {error}"
    if is_valid is None:
        return TOO_COSTLY_VIOLATION
    return None if is_valid else schema.explain(payload, may_quote_keys=may_quote_keys)


def _time_limit_for(payload: bytes) -> float:
    seconds = BASE_CHECK_SECONDS + len(payload) / PAYLOAD_BYTES_PER_CHECK_SECOND
    return min(seconds, MAX_CHECK_SECONDS)
