"""Extracts constant fields and example payloads from a self-contained schema."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from fencepost.catalogue.importing.parsing import parse_json_or_yaml

_MAX_EXAMPLE_DEPTH: Final = 6
_MAX_SCHEMA_VISITS: Final = 2000
_MAX_COPIED_CHARS: Final = 2_000_000  # references can repeat a large example or name many times


def const_value_of_property(schema: object, field: str) -> str | None:
    """Return the text that a top-level field has in every payload, if there is one."""
    reader = _SchemaWalker(schema)
    for part in reader.iter_subschemas(reader.merged_properties(schema).get(field)):
        match part:
            case {"const": str(text)} | {"enum": [str(text)]}:
                return text
            case _:
                pass
    return None


def given_or_schema_example(example: object, schema: object) -> object:
    """Return ``example`` or else the schema's example, parsing an object written as a string."""
    keywords = schema if isinstance(schema, dict) else {}
    if example is None:
        example = _first_example_in_schema(keywords)
    if isinstance(example, str) and example.startswith("{") and keywords.get("type") != "string":
        with suppress(ValueError):
            return parse_json_or_yaml(example)
    return example


def build_example_payload(schema: object) -> object:
    """Build a payload from the examples of a schema's properties, or None if there are none."""
    reader = _SchemaWalker(schema)
    example = reader.compose_example(schema, _MAX_EXAMPLE_DEPTH)
    return example if reader.has_examples and reader.copied_chars <= _MAX_COPIED_CHARS else None


def _first_example_in_schema(keywords: dict[str, Any]) -> object:
    examples = keywords.get("examples")
    return examples[0] if examples and isinstance(examples, list) else keywords.get("example")


class _SchemaWalker:
    def __init__(self, root: object) -> None:
        definitions = root.get("$defs") if isinstance(root, dict) else None
        self._definitions = definitions if isinstance(definitions, dict) else {}
        self._visits = 0
        self.has_examples = False
        self.copied_chars = 0

    def iter_subschemas(self, schema: object) -> Iterator[dict[str, Any]]:
        """Yield a schema and the subschemas that it includes through ``$ref`` and ``allOf``."""
        pending = [schema]
        while (
            pending and self._visits < _MAX_SCHEMA_VISITS and self.copied_chars <= _MAX_COPIED_CHARS
        ):
            self._visits += 1
            if isinstance(part := pending.pop(0), dict):
                yield part
                if isinstance(part.get("allOf"), list):
                    pending += part["allOf"]
                if isinstance(part.get("$ref"), str):
                    pending.append(self._definitions.get(part["$ref"].removeprefix("#/$defs/")))

    def merged_properties(self, schema: object) -> dict[str, dict[str, list[object]]]:
        schemas_by_name: dict[str, dict[str, list[object]]] = {}
        for part in self.iter_subschemas(schema):
            if isinstance(part.get("properties"), dict):
                for name, value in part["properties"].items():
                    self.copied_chars += len(str(name))
                    schemas_by_name.setdefault(name, {"allOf": []})["allOf"].append(value)
        return schemas_by_name

    def compose_example(self, schema: object, depth: int) -> object:
        for part in self.iter_subschemas(schema):
            if (example := _first_example_in_schema(part)) is not None:
                self.has_examples = True
                return self._count_copy(example)
            match part:
                case {"const": value} | {"enum": [value]}:
                    return self._count_copy(value)
                case {"items": items} if depth and (item := self.compose_example(items, depth - 1)):
                    return [item]
                case _:
                    pass
        fields = self.merged_properties(schema) if depth else {}
        examples = {name: self.compose_example(value, depth - 1) for name, value in fields.items()}
        return {name: value for name, value in examples.items() if value is not None} or None

    def _count_copy(self, value: object) -> object:
        self.copied_chars += len(str(value))
        return value
