"""Checks payloads against JSON Schemas. The validator is optional, and imported on first use."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from fencepost.errors import InvalidInputError
from fencepost.events import InvalidJsonError, parse_json
from fencepost.text import escape_to_one_line

if TYPE_CHECKING:
    from jsonschema_rs import ValidationError, Validator

_REGEX_BACKTRACK_LIMIT: Final = (
    100_000  # only patterns with look-around or back references backtrack
)
_MAX_ERROR_EXCERPT_CHARS: Final = (
    120  # characters of the JSON path or the reason in an error message
)
_ERRORS_NAMING_PAYLOAD_KEYS: Final = frozenset(
    {"additionalProperties", "unevaluatedProperties", "propertyNames"}
)


def compile_schema(schema: object) -> Validator:
    """Return a validator, or raise InvalidInputError. A ``$ref`` never reads a URL or a file."""
    import jsonschema_rs  # noqa: PLC0415 - optional

    if not isinstance(schema, dict | bool):
        raise InvalidInputError("schema", "schema must be a JSON Schema: an object, true or false")
    patterns = jsonschema_rs.FancyRegexOptions(backtrack_limit=_REGEX_BACKTRACK_LIMIT)
    try:
        return jsonschema_rs.validator_for(
            schema, offline=True, mask="the value", pattern_options=patterns
        )
    except jsonschema_rs.ValidationError as error:
        reason = error.message
        if error.kind.name == "anyOf":  # the validator's message about anyOf would confuse users
            reason = f"{json.dumps(error.instance, default=str)} is not allowed here"
        if error.instance_path:
            reason = f"{_format_json_path(error.instance_path)}: {reason}"
    except (ValueError, jsonschema_rs.ReferencingError) as error:
        reason = str(error)
    reason = _truncate_as_ascii(reason, 2 * _MAX_ERROR_EXCERPT_CHARS)
    raise InvalidInputError("schema", f"schema is not a valid JSON Schema: {reason}")


@lru_cache(maxsize=4096)
def compile_stored_schema(schema: str) -> Validator:
    """Like ``compile_schema``, for a schema stored as JSON text. The validator is cached."""
    return compile_schema(json.loads(schema))


def find_schema_violation(
    validator: Validator, payload: bytes, *, may_quote_keys: bool = False
) -> str | None:
    """Return the path and the first rule that a payload breaks, as one line of ASCII.

    Values are never quoted. Keys that the schema does not name can be data too, so by default they
    appear as ``*``.
    """
    try:
        document = parse_json(payload, exact=True)
    except InvalidJsonError:
        return "$: the payload is not JSON"
    try:
        validator.validate(document)
    except ValueError as error:
        from jsonschema_rs import ValidationError  # noqa: PLC0415 - optional

        if not isinstance(error, ValidationError):
            return "$: the payload has a value that cannot be checked, such as a lone surrogate"
        rule = error.schema_path[-1] if error.schema_path else "false"
        path = _format_json_path(error.instance_path)
        reason = error.message
        if not may_quote_keys:
            path = _format_json_path(_error_path_with_keys_masked(error, document))
            if error.kind.name in _ERRORS_NAMING_PAYLOAD_KEYS:
                reason = "a property is not allowed"
        path_text, reason_text, rule_text = map(_truncate_as_ascii, (path, reason, str(rule)))
        return f"{path_text}: {reason_text} (rule: {rule_text})"
    return None


def _error_path_with_keys_masked(error: ValidationError, value: Any) -> Iterator[str | int]:  # noqa: ANN401 - JSON
    # The validator reports an object's key "7" as the int 7, like a list index. So the type of
    # ``value``, not of ``step``, tells keys from indexes.
    for step in error.instance_path:
        if isinstance(value, list):
            yield step
            value = value[int(step)]
        else:
            yield str(step) if step in error.evaluation_path else "*"
            value = value.get(str(step)) if isinstance(value, dict) else None


def _format_json_path(steps: Iterable[str | int]) -> str:
    segments = (f"[{step}]" if isinstance(step, int) else f".{step}" for step in steps)
    return "$" + "".join(segments)


def _truncate_as_ascii(text: str, max_chars: int = _MAX_ERROR_EXCERPT_CHARS) -> str:
    text = escape_to_one_line(text).encode("ascii", "backslashreplace").decode()
    return text if len(text) <= max_chars else f"{text[: max_chars - 3]}..."
