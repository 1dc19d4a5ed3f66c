"""The JSON Schemas of the OpenAPI document, in the forms that code generators understand."""

import json
import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from fencepost import shapes
from fencepost.shapes.descriptions import get_field_description

JsonObject = dict[str, Any]

_SCHEMA_REF_PREFIX: Final = "#/components/schemas/"
_INT32_EXCLUSIVE_MAX: Final = 2**31
_BASE_NAMES_BY_CLASS_NAME: Final = {
    "DeliveryFilter": ("DeliveryTraits", "DeadTraits"),
    "DeliveryQuery": ("DeliveryTraits", "DeadTraits"),
    "DeadQuery": ("DeadTraits",),
    "DetailedReplay": ("Replay",),
    "DetailedTenant": ("Tenant",),
    "NewTenant": ("Tenant",),
    "ReplayDraft": ("DiscardDraft",),
    "TenantChange": ("Tenant",),
}
"""The base classes whose field descriptions a shape inherits. A TypedDict forgets its bases."""
_SCHEMA_OF_JSON_SCHEMAS: Final = {
    "description": "A JSON Schema, with any of its keywords.",
    "type": "object",
    "properties": {"description": {"type": "string", "description": "what a payload means"}},
    "additionalProperties": True,
}


class SchemaRegistry:
    """Collects the JSON Schemas of the shapes in use."""

    def __init__(self) -> None:
        self.components: JsonObject = {"JsonSchema": _SCHEMA_OF_JSON_SCHEMAS}

    def register_and_get_ref(self, shape: Any, *, is_closed: bool = False) -> JsonObject:  # noqa: ANN401  # any type
        """Register a shape's schema and return its ``$ref``. ``is_closed`` forbids extra fields."""
        template = _SCHEMA_REF_PREFIX + "{name}"
        (schema,), components = msgspec.json.schema_components([shape], ref_template=template)
        for name, component in components.items():
            component["title"] = _public_schema_name(name)
            for field, value in component["properties"].items():
                value["description"] = field_description(name, field, value)
            # Responses allow extra fields, or some clients would fail on fields added later.
            component["additionalProperties"] = not is_closed
            if is_closed:
                _mark_fields_omit_if_unset(component)
            self.components[_public_schema_name(name)] = adapt_for_code_generators(component)
        return adapt_for_code_generators(schema)


def _public_schema_name(name: str) -> str:
    return re.sub(r"^Listing_(\w+)_$", r"\1Page", name)


def field_description(shape: str, name: str, schema: JsonObject) -> str:
    """Return a field's own description, or else the shared description for that field name."""
    descriptions = (each.get("description") for each in (schema, *schema.get("anyOf", ())))
    description = next((text for text in descriptions if text not in (None, shapes.MOMENT)), None)
    return description or get_field_description(
        [shape, *_BASE_NAMES_BY_CLASS_NAME.get(shape, ())], name
    )


def _mark_fields_omit_if_unset(body: JsonObject) -> None:
    """Keep generated clients from sending a field that their caller did not set.

    Some clients send null for an unset field unless it has ``x-omitempty``, and some send its
    ``default``. In a PATCH, either would reset the field.
    """
    for name, field in body["properties"].items():
        if name in body["required"]:
            continue
        field["x-omitempty"] = True
        for variant in (field, *field.get("anyOf", ())):
            if "default" in variant:
                field["description"] += f"; default {json.dumps(variant.pop('default'))}"


def adapt_for_code_generators(root: JsonObject) -> JsonObject:
    """Make explicit what JSON Schema only implies, because code generators do not infer it."""
    for schema in _walk_schemas(root):
        _simplify_unions(schema)
        if "$ref" in schema:
            schema["$ref"] = _SCHEMA_REF_PREFIX + _public_schema_name(
                schema["$ref"].removeprefix(_SCHEMA_REF_PREFIX)
            )
        if (
            schema.get("type") == "integer"
            and schema.get("maximum", _INT32_EXCLUSIVE_MAX) >= _INT32_EXCLUSIVE_MAX
        ):
            schema["format"] = "int64"
        if "enum" in schema:
            schema.setdefault("type", "string")
        if schema.get("type") == "object" and "properties" not in schema:
            schema.setdefault("additionalProperties", True)
        if "prefixItems" in schema:  # a tuple of two strings, documented as an array of strings
            schema["items"] = schema.pop("prefixItems")[0]
    return root


def _simplify_unions(schema: JsonObject) -> None:
    kinds = {each.get("type"): each for each in schema.get("anyOf", ())}
    # Java generators need a named type for each anyOf option.
    if kinds.keys() >= {"object", "boolean"}:
        kinds["object"].clear()
        kinds["object"]["$ref"] = f"{_SCHEMA_REF_PREFIX}JsonSchema"
    if "array" in kinds and "null" not in kinds:
        # The API also accepts a single value instead of a list. Java clients cannot send such a
        # union, so document only the list.
        del schema["anyOf"]
        schema["allOf"] = [kinds["array"]]


def _walk_schemas(schema: object) -> Iterator[JsonObject]:
    if isinstance(schema, dict):
        yield schema
        parts = [schema.get("items"), schema.get("additionalProperties"), *schema.get("anyOf", ())]
        parts += (child.get("items") for child in schema.get("allOf", ()))
        for child in (*parts, *schema.get("properties", {}).values()):
            yield from _walk_schemas(child)
