"""The event catalogue's entries, and their validation."""

import dataclasses
import json
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from datetime import datetime
from typing import Any, Final, Literal, get_args

from fencepost.catalogue.examples import make_example_payload
from fencepost.catalogue.json_schemas import (
    CheckerUnavailableError,
    SchemaTooCostlyError,
    compile_schema,
    find_schema_violation,
)
from fencepost.catalogue.schema_repairs import repair_schema
from fencepost.errors import InvalidInputError
from fencepost.events import JSON_CONTENT_TYPE, MAX_JSON_DEPTH, check_event_type, encode_payload
from fencepost.text import check_single_line_text, escape_multiline_text, escape_to_one_line

PayloadValidationMode = Literal["off", "note", "refuse"]
VALIDATION_MODES: Final = get_args(PayloadValidationMode)
MAX_DESCRIPTION_LENGTH: Final = 20_000
MAX_GROUP_OR_LABEL_LENGTH: Final = 100
FEATURE_FLAG_NAME_PATTERN: Final = r"^[A-Za-z0-9_.:-]{1,64}$"

_MAX_SCHEMA_OR_EXAMPLE_BYTES: Final = (
    500_000  # the size limit of an event type's example, and of its schema
)
_SURROGATE_PATTERN: Final = re.compile("[\ud800-\udfff]")
_JSON_SCHEMA_KEYWORDS: Final = frozenset({
    "type", "properties", "required", "items", "prefixItems", "enum", "const", "allOf", "anyOf",
    "oneOf", "not", "if", "$ref", "$schema", "$dynamicRef", "additionalProperties", "contains",
    "patternProperties", "unevaluatedProperties", "propertyNames", "dependentRequired",
    "dependentSchemas", "minProperties", "maxProperties", "minItems", "maxItems", "uniqueItems",
    "minLength", "maxLength", "pattern", "format", "minimum", "maximum", "multipleOf",
    "exclusiveMinimum", "exclusiveMaximum", "dependencies", "unevaluatedItems",
})  # fmt: skip
_SCHEMA_ANNOTATION_PREFIXES: Final = (
    "title",
    "description",
    "example",
    "default",
    "deprecated",
    "$",
    "x-",
)


@dataclass(frozen=True, slots=True)
class EventType:
    """A described event type. ``example`` and ``schema`` are parsed JSON, or None.

    No tenant sees or receives an ``internal`` type, and a type with a ``feature`` is limited to
    tenants with that feature. ``label`` is the value of ``{event.label}`` in header templates.
    """

    name: str
    description: str = ""
    group: str = ""
    example: Any = None
    schema: Any = None
    validation: PayloadValidationMode = "off"
    deprecated: bool = False
    updated_at: datetime | None = None
    _: KW_ONLY
    internal: bool = False
    feature: str | None = None
    label: str = ""

    @property
    def stored_or_generated_example(self) -> object:
        """The stored example, or else one generated from the schema, or None."""
        return make_example_payload(self.schema) if self.example is None else self.example

    @property
    def is_hidden_from_some_tenants(self) -> bool:
        """Whether the type is hidden from some or all tenants."""
        return self.internal or self.feature is not None

    @property
    def short_description(self) -> str:
        """The description's first paragraph, on one line."""
        return " ".join(self.description.partition("\n\n")[0].split())


@dataclass(frozen=True, slots=True)
class EventTypeWithUsage(EventType):
    """An event type that is in the catalogue or was published, with its usage, for operators."""

    described: bool = True
    has_schema: bool = False
    last_published_at: datetime | None = None
    mismatches: int = 0  # retained events that broke the schema
    mismatches_cap: int = 0  # a count above this means "more than this"
    findings: Sequence[Any] = ()  # the newest schema violations, from list_payload_check_failures


@dataclass(frozen=True, slots=True)
class ImportFileContents:
    """An import file's validated fields, by event type. An omitted field keeps its saved value."""

    types: dict[str, dict[str, Any]]
    warnings: list[str]
    # By type, an example that is put together from those of its schema's properties.
    built_examples: dict[str, Any] = dataclasses.field(default_factory=dict)
    # By type, the other tool's mark from which its privacy comes, such as x-internal.
    marks: dict[str, str] = dataclasses.field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ImportResult:
    """The names of the event types that an import added, updated or left unchanged, or would."""

    added: list[str]
    updated: list[str]
    unchanged: list[str]
    warnings: list[str]
    dry_run: bool
    changed_fields: dict[str, list[str]] = dataclasses.field(
        default_factory=dict
    )  # by updated type

    def __str__(self) -> str:
        added, updated, unchanged = map(len, (self.added, self.updated, self.unchanged))
        if self.dry_run:
            return f"{added} to add, {updated} to update, {unchanged} unchanged. Nothing was saved."
        return f"{added} added, {updated} updated, {unchanged} unchanged."


def check_event_type_fields(fields: Mapping[str, object]) -> dict[str, Any]:
    """Validate and normalize any of a type's fields, or raise InvalidInputError."""
    for name in fields:
        if name not in _VALIDATOR_BY_FIELD:
            raise InvalidInputError(
                name, f"there is no field {name[:60]!r}; use {', '.join(_VALIDATOR_BY_FIELD)}"
            )
    return {name: _VALIDATOR_BY_FIELD[name](value) for name, value in fields.items()}


def check_feature_flag_name(value: object, *, field: str = "feature") -> str:
    """Validate the name of a feature."""
    if not isinstance(value, str) or not re.fullmatch(FEATURE_FLAG_NAME_PATTERN, value):
        raise InvalidInputError(
            field, f"{field}: a name has up to 64 letters, digits and _ . : -, as in beta-exports"
        )
    return value


def example_mismatch_warning(example: object, schema: object) -> str | None:
    """Return a warning if an example breaks its schema, as abridged ones often do."""
    if example is None or schema is None:
        return None
    try:
        mismatch = find_schema_violation(
            compile_schema(schema), encode_payload(example, JSON_CONTENT_TYPE), may_quote_keys=True
        )
    except (CheckerUnavailableError, SchemaTooCostlyError) as error:
        return f"the example is not checked: {error}"
    return mismatch and f"the example does not match the schema at {mismatch}"


def _check_event_type_name(value: object) -> str:
    if not isinstance(value, str):
        raise InvalidInputError("name", "name must be given as text, such as invoice.paid")
    try:
        check_event_type(value)
    except InvalidInputError as error:
        raise InvalidInputError("name", f"name {value[:60]!r}: {error}") from None
    return value


def _check_description(value: object) -> str:
    if not isinstance(value, str) or len(value) > MAX_DESCRIPTION_LENGTH:
        raise InvalidInputError(
            "description",
            f"description must be text of at most {MAX_DESCRIPTION_LENGTH} characters",
        )
    text = "\n".join(value.splitlines()).strip()
    if escape_multiline_text(text) != text:
        raise InvalidInputError("description", "description must not contain control characters")
    return text


def _check_group_name(value: object) -> str:
    return (
        ""
        if value == ""
        else check_single_line_text(value, field="group", max_length=MAX_GROUP_OR_LABEL_LENGTH)
    )


def _check_header_label(value: object) -> str:
    if value == "":
        return ""
    label = check_single_line_text(value, field="label", max_length=MAX_GROUP_OR_LABEL_LENGTH)
    if not label.isascii():
        raise InvalidInputError("label", "label must be ASCII, since it goes in a header")
    return label


def _check_payload_schema(value: object) -> object:
    if _check_storable_json("schema", value) is None:
        return None
    value = repair_schema(value)
    compile_schema(value)
    # Reject a payload pasted by mistake: unknown keywords are legal, so it would compile as a
    # schema that checks nothing.
    if isinstance(value, dict) and _JSON_SCHEMA_KEYWORDS.isdisjoint(value):
        for key in value:
            if not key.startswith(_SCHEMA_ANNOTATION_PREFIXES):
                raise InvalidInputError(
                    "schema",
                    f"schema does not look like a JSON Schema: it has {key[:60]!r}, but no keyword"
                    " such as type or properties",
                )
    return value


def _check_storable_json(field: str, document: object) -> object:
    def check_value(value: object, path: tuple[str, ...]) -> None:
        problem = None
        if len(path) > MAX_JSON_DEPTH:
            problem = f"is nested more than {MAX_JSON_DEPTH} levels deep"
        elif isinstance(value, float) and not math.isfinite(value):
            problem = "has NaN or an infinite number, which JSON cannot hold,"
        elif isinstance(value, dict | list):
            children = value.items() if isinstance(value, dict) else enumerate(value)
            for key, child in children:
                check_value(child, (*path, str(key)))
        if problem:
            raise InvalidInputError(
                field, f"{field} {problem} at {escape_to_one_line('.'.join(path))[:100]}"
            )

    check_value(document, ("$",))
    text = json.dumps(document, ensure_ascii=False, separators=(",", ":"))
    if _SURROGATE_PATTERN.search(text):
        raise InvalidInputError(field, f"{field} must not contain an unpaired surrogate")
    if len(text.encode()) > _MAX_SCHEMA_OR_EXAMPLE_BYTES:
        raise InvalidInputError(
            field, f"{field} must be at most {_MAX_SCHEMA_OR_EXAMPLE_BYTES} bytes as JSON"
        )
    return document


def _check_validation_mode(value: object) -> object:
    if value not in VALIDATION_MODES:
        raise InvalidInputError("validation", "validation must be off, note or refuse")
    return value


def _check_boolean(field: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise InvalidInputError(field, f"{field} must be true or false")
    return value


_VALIDATOR_BY_FIELD: Final[Mapping[str, Callable[[object], object]]] = {
    "name": _check_event_type_name,
    "description": _check_description,
    "group": _check_group_name,
    "label": _check_header_label,
    "example": lambda value: _check_storable_json("example", value),
    "schema": _check_payload_schema,
    "validation": _check_validation_mode,
    "deprecated": lambda value: _check_boolean("deprecated", value),
    "internal": lambda value: _check_boolean("internal", value),
    "feature": lambda value: None if value is None else check_feature_flag_name(value),
}
