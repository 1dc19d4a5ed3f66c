"""The JSON Schema validator itself, without limits of time or memory.

Use ``json_schemas`` instead, except in a child process that has such limits.
"""

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any, Final

from fencepost.catalogue.schema_costs import SchemaCost
from fencepost.catalogue.schema_syntax import UNION_KEYWORDS, walk_schemas
from fencepost.errors import InvalidInputError
from fencepost.events import InvalidJsonError, parse_json
from fencepost.text import escape_to_one_line

if TYPE_CHECKING:
    from jsonschema_rs import ValidationError, Validator

NOT_JSON_VIOLATION: Final = "$: the payload is not JSON"

_REGEX_BACKTRACK_LIMIT: Final = (
    100_000  # only patterns with look-around or back references backtrack
)
_MAX_ERROR_EXCERPT_CHARS: Final = (
    120  # characters of the JSON path or the reason in an error message
)
_ERRORS_NAMING_PAYLOAD_KEYS: Final = frozenset(
    {"additionalProperties", "unevaluatedProperties", "propertyNames"}
)
_DRAFT_WITHOUT_IF_PATTERN: Final = re.compile(r"/draft-0[46]/")
_NO_BRANCH_WORDS: Final = "any of the schemas listed in the 'oneOf'"
_NOT_ONE_BRANCH_WORDS: Final = "exactly one of the schemas listed in the 'oneOf'"


class UnlimitedSchema:
    """A compiled JSON Schema. Creating one raises InvalidInputError if it is not valid."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._validator = _compile_validator(json.loads(text))
        self._explainer: Validator | None = None

    def is_valid(self, document: object) -> bool:
        """Return whether parsed JSON matches the schema."""
        try:
            return self._validator.is_valid(document)
        except ValueError:  # it has a value that cannot be checked
            return False

    def find_violation(self, payload: bytes, *, may_quote_keys: bool = False) -> str | None:
        """Return the path and the first rule that a payload breaks, or None if it is valid."""
        try:
            document = parse_json(payload, exact=True)
        except InvalidJsonError:
            return NOT_JSON_VIOLATION
        if self.is_valid(document):
            return None
        return self.explain(payload, document, may_quote_keys=may_quote_keys)

    def explain(self, payload: bytes, document: object, *, may_quote_keys: bool) -> str | None:
        """Return the violation of an invalid payload. ``document`` is its parsed JSON."""
        if not self._cost.is_cheap_to_explain(payload):
            explainer = self.compile_for_explaining()
            if found := _describe_first_error(explainer, document, may_quote_keys=may_quote_keys):
                # This validator cannot tell whether no branch has matched, or several.
                return found.replace(_NO_BRANCH_WORDS, _NOT_ONE_BRANCH_WORDS)
        return _describe_first_error(self._validator, document, may_quote_keys=may_quote_keys)

    def compile_for_explaining(self) -> Validator:
        """Return a validator whose errors are cheap to build, if the schema allows one."""
        if self._explainer is None:
            self._explainer = self._validator
            schema = json.loads(self._text)
            with suppress(InvalidInputError):  # a $ref points into a union, which has moved
                if _wrap_unions_in_conditions(schema):
                    self._explainer = _compile_validator(schema)
        return self._explainer

    @cached_property
    def _cost(self) -> SchemaCost:
        return SchemaCost(self._text)


@lru_cache(maxsize=4096)
def compile_without_limits(text: str) -> UnlimitedSchema:
    """Return the cached, compiled schema for a JSON text."""
    return UnlimitedSchema(text)


def _wrap_unions_in_conditions(schema: object) -> bool:
    """Rewrite each ``anyOf`` and ``oneOf`` in place as an ``if``. Return whether there were any.

    A union's error holds the errors of all its branches, so nested unions multiply them. We show
    none of those, and for a condition the validator builds none.
    """
    has_conditions = not _DRAFT_WITHOUT_IF_PATTERN.search(str(_declared_draft(schema)))
    unions = [
        (part, keyword)
        for part in walk_schemas(schema)
        for keyword in UNION_KEYWORDS
        if keyword in part and isinstance(part.get("allOf", []), list)
    ]
    for part, keyword in unions:
        union = {keyword: part.pop(keyword)}
        if has_conditions:
            wrapped: object = {"if": union, "else": {keyword: [False]}}
        else:  # ``not`` builds no errors either, but hides properties from unevaluatedProperties
            wrapped = {keyword: [{"not": {"not": union}}]}
        part.setdefault("allOf", []).append(wrapped)
    return bool(unions)


def _declared_draft(schema: object) -> object:
    return schema.get("$schema") if isinstance(schema, dict) else None


def _compile_validator(schema: object) -> Validator:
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


def _describe_first_error(
    validator: Validator, document: object, *, may_quote_keys: bool
) -> str | None:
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
