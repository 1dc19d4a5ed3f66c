"""The shapes of the event catalogue."""

from typing import (
    Annotated,
    Any,
    Literal,
    TypedDict,
)

from msgspec import Meta

from fencepost.catalogue import entries
from fencepost.shapes.common import Detail, EventType, Id, Moment
from fencepost.subscriptions import headers

type Validation = Annotated[
    entries.PayloadValidationMode,
    Meta(description="what happens to a payload that breaks the schema"),
]
type Feature = Annotated[
    str, Meta(pattern=entries.FEATURE_FLAG_NAME_PATTERN, examples=["beta-exports"])
]
type CatalogueFile = Annotated[
    Any, Meta(description="OpenAPI with `webhooks`, AsyncAPI 2 or 3, or a list of `event_types`")
]


type TypeLabel = Annotated[
    str,
    Meta(
        max_length=entries.MAX_GROUP_OR_LABEL_LENGTH,
        pattern=headers.HEADER_VALUE_PATTERN,
        description="what a header template's `{event.label}` says for it; empty for its name",
    ),
]


class EventTypeChange(TypedDict, total=False):
    """The fields to set. Null removes an example or a schema."""

    description: Annotated[str, Meta(max_length=entries.MAX_DESCRIPTION_LENGTH)]
    group: Annotated[str, Meta(max_length=entries.MAX_GROUP_OR_LABEL_LENGTH, examples=["Billing"])]
    label: TypeLabel
    example: Annotated[Any, Meta(description="a payload, for documentation and test events")]
    schema: Annotated[Detail | bool | None, Meta(description="a self-contained JSON Schema")]
    validation: Validation
    deprecated: bool
    internal: Annotated[bool, Meta(description="no tenant sees or receives it")]
    feature: Annotated[Feature | None, Meta(description="only tenants with this one do")]


class NewEventType(EventTypeChange):
    """A request to describe an event type."""

    name: EventType


class CatalogueEntry(TypedDict):
    """An event type that is described or was published."""

    name: str
    described: bool
    description: str
    group: str
    label: TypeLabel
    has_schema: bool
    validation: Validation
    deprecated: bool
    internal: bool
    feature: Annotated[str | None, Meta(description="what a tenant needs; null for bound tokens")]
    updated_at: Moment | None
    last_published_at: Annotated[Moment | None, Meta(description="null for bound tokens")]
    mismatches: Annotated[
        int,
        Meta(
            description="retained events that broke the schema, up to 100,001, or 1,001 if counting"
            " takes over a second; 0 if bound"
        ),
    ]


class SchemaMismatch(TypedDict):
    """An event whose payload does not match its type's schema."""

    event_id: Id
    message: str
    created_at: Moment


class DetailedCatalogueEntry(CatalogueEntry):
    """An event type with its example and schema."""

    example: Any
    schema: Detail | bool | None
    findings: Annotated[list[SchemaMismatch], Meta(description="the newest ten mismatches")]


class ImportQuery(TypedDict, total=False):
    """Parameters for importing event types."""

    dry_run: Annotated[Literal["0", "1", "false", "true"], Meta(description="save nothing")]
    validation: Annotated[
        entries.PayloadValidationMode, Meta(description="for each type with a schema")
    ]
    name_from: Annotated[
        str, Meta(min_length=1, description="the payloads' field that has their type's name")
    ]


class ImportResult(TypedDict):
    """The names of a file's types, by what its import did or would do."""

    added: list[str]
    updated: list[str]
    changed_fields: Annotated[dict[str, list[str]], Meta(description="for each updated type")]
    unchanged: list[str]
    warnings: list[str]
    dry_run: bool
