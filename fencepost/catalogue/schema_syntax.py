"""Where a JSON Schema keeps its subschemas."""

from collections.abc import Iterator
from typing import Any, Final

SUBSCHEMA_KEYWORDS: Final = frozenset({
    "allOf", "anyOf", "oneOf", "not", "if", "then", "else", "items", "prefixItems", "contains",
    "additionalItems", "unevaluatedItems", "additionalProperties", "unevaluatedProperties",
    "propertyNames", "contentSchema",
})  # fmt: skip
SCHEMA_MAP_KEYWORDS: Final = frozenset(
    {"properties", "patternProperties", "dependentSchemas", "dependencies", "$defs", "definitions"}
)
UNION_KEYWORDS: Final = ("anyOf", "oneOf")


def walk_schemas(schema: object) -> Iterator[dict[str, Any]]:
    """Yield a schema and all the schemas in it."""
    pending = [schema]
    while pending:
        if isinstance(part := pending.pop(), list):
            pending += part
        elif isinstance(part, dict):
            yield part
            for key, value in part.items():
                if key in SUBSCHEMA_KEYWORDS:
                    pending.append(value)
                elif key in SCHEMA_MAP_KEYWORDS and isinstance(value, dict):
                    pending += value.values()
