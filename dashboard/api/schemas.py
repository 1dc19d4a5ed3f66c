"""The JSON Schemas of the OpenAPI document, in the forms that code generators understand."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from fencepost import shapes
from fencepost.shapes.descriptions import describe

Document = dict[str, Any]

_FOLDER: Final = "#/components/schemas/"
_INT32: Final = 2**31
_READABLE: Final = {
    "Answer": "StoredResponse",
    "Action": "AuditEntry",
    "Body": "TransformedBody",
    "Draft": "DiscardDraft",
    "Fault": "Problem",
    "Finding": "SchemaMismatch",
    "Found": "SearchResult",
    "FoundThings": "SearchResults",
    "HeardEvent": "PolledEvent",
    "Imported": "ImportResult",
    "Keyless": "MissingKey",
    "Nothing": "EmptyRequest",
    "Published": "PublishedEvent",
    "Row": "TrailRow",
    "Start": "DiscardStart",
    "Step": "StatsStep",
}
"""Names that make sense among a generated client's other classes."""
_EXTENDS: Final = {
    "DeliveryFilter": ("DeliveryTraits", "DeadTraits"),
    "DeliveryQuery": ("DeliveryTraits", "DeadTraits"),
    "DeadQuery": ("DeadTraits",),
    "DetailedReplay": ("Replay",),
    "DetailedTenant": ("Tenant",),
    "NewTenant": ("Tenant",),
    "ReplayDraft": ("Draft",),
    "TenantChange": ("Tenant",),
}
"""Whose exceptions in ``descriptions`` a shape shares. A TypedDict forgets its bases."""
_JSON_SCHEMA: Final = {
    "description": "A JSON Schema, with any of its keywords.",
    "type": "object",
    "properties": {"description": {"type": "string", "description": "what a payload means"}},
    "additionalProperties": True,
}


class Schemas:
    """Collects the JSON Schemas of the shapes in use."""

    def __init__(self) -> None:
        self.components: Document = {"JsonSchema": _JSON_SCHEMA}

    def refer(self, shape: Any, *, is_closed: bool = False) -> Document:  # noqa: ANN401  # any type
        """Register a uniquely named shape and return a reference. Closed shapes forbid extras."""
        template = _FOLDER + "{name}"
        (schema,), components = msgspec.json.schema_components([shape], ref_template=template)
        for name, each in components.items():
            each["title"] = _readable(name)
            for field, value in each["properties"].items():
                value["description"] = description_of(name, field, value)
            each["additionalProperties"] = not is_closed  # some would fail on a later release's
            if is_closed:
                _send_only_what_is_set(each)
            self.components[_readable(name)] = for_generators(each, is_request=is_closed)
        return for_generators(schema)


def _readable(name: str) -> str:
    if listed := re.fullmatch(r"Listing_(\w+)_", name):
        return f"{_readable(listed[1])}Page"
    return _READABLE.get(name, name)


def description_of(shape: str, name: str, schema: Document) -> str:
    """Return a field's own description, or else that of its name."""
    own = (each.get("description") for each in (schema, *schema.get("anyOf", ())))
    found = next((text for text in own if text not in (None, shapes.MOMENT)), None)
    return found or describe([shape, *_EXTENDS.get(shape, ())], name)


def _send_only_what_is_set(body: Document) -> None:
    """Keep generated clients from sending a field that their caller did not set.

    Some send null for it, unless it has ``x-omitempty``, and some send its ``default``. In a PATCH
    either would reset the field.
    """
    for name, field in body["properties"].items():
        if name in body["required"]:
            continue
        field["x-omitempty"] = True
        for each in (field, *field.get("anyOf", ())):
            if "default" in each:
                field["description"] += f"; default {json.dumps(each.pop('default'))}"


def for_generators(root: Document, *, is_request: bool = False) -> Document:
    """Say outright what JSON Schema implies, since generators do not infer it."""
    for schema in _within(root):
        _name_choices(schema)
        if "$ref" in schema:
            schema["$ref"] = _FOLDER + _readable(schema["$ref"].removeprefix(_FOLDER))
        if schema.get("type") == "integer" and schema.get("maximum", _INT32) >= _INT32:
            schema["format"] = "int64"
        is_untyped = "enum" in schema and "type" not in schema
        if is_request and (is_untyped or schema.get("format") == "time-or-ago"):
            # 0.3.0 gave these no type. In allOf, a comparison of the documents finds none added.
            inner = {
                name: schema.pop(name) for name in ("enum", "format", "type") if name in schema
            }
            schema["allOf"] = [inner | {"type": "string"}]
        elif "enum" in schema:
            schema.setdefault("type", "string")
        if schema.get("type") == "object" and "properties" not in schema:
            schema.setdefault("additionalProperties", True)
        if "prefixItems" in schema:  # pairs of text
            schema["items"] = schema.pop("prefixItems")[0]
    return root


def _name_choices(schema: Document) -> None:
    kinds = {each.get("type"): each for each in schema.get("anyOf", ())}
    if kinds.keys() >= {"object", "boolean"}:  # Java needs a name for each choice
        kinds["object"].clear()
        kinds["object"]["$ref"] = f"{_FOLDER}JsonSchema"
    if "array" in kinds and "null" not in kinds:
        # The API also takes one value for a list. Java cannot send such a choice, so omit it.
        del schema["anyOf"]
        schema["allOf"] = [kinds["array"]]


def _within(schema: object) -> Iterator[Document]:
    if isinstance(schema, dict):
        yield schema
        parts = [schema.get("items"), schema.get("additionalProperties"), *schema.get("anyOf", ())]
        parts += (each.get("items") for each in schema.get("allOf", ()))
        for each in (*parts, *schema.get("properties", {}).values()):
            yield from _within(each)
