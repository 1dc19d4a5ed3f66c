"""Generates an example payload that is valid against a JSON Schema."""

import json
import math
import re
import string
from collections.abc import Iterable, Iterator, Sized
from contextlib import suppress
from importlib import import_module
from typing import Any, Final
from urllib.parse import unquote

from fencepost.catalogue.json_schemas import CheckerUnavailableError, compile_schema
from fencepost.errors import InvalidInputError

_MAX_OPTIONAL_FIELD_DEPTH: Final = (
    8  # in objects nested deeper than this, only required fields are generated
)
_MAX_GENERATION_STEPS: Final = 20_000  # limit on schemas visited plus characters generated
_MAX_COPIED_SIZE: Final = 1_000_000  # limit on the characters and entries copied from the schema
_MAX_UNION_BRANCHES_TRIED: Final = 3  # alternatives tried in each anyOf and oneOf
_EXAMPLE_BY_FORMAT: Final = {
    "date-time": "2026-01-02T09:30:00Z", "date": "2026-01-02", "time": "09:30:00Z",
    "duration": "PT1H", "email": "name@example.com", "hostname": "example.com",
    "ipv4": "192.0.2.1", "ipv6": "2001:db8::1", "uri": "https://example.com/",
    "url": "https://example.com/", "uri-reference": "https://example.com/",
    "uuid": "019a41f0-83d2-7c6e-b915-2f7a8c03d1e4",
}  # fmt: skip


def make_example_payload(schema: object) -> object:
    """Return a payload that matches a schema, or None if none was found."""
    if not isinstance(schema, dict):
        return None
    with suppress(InvalidInputError, CheckerUnavailableError):
        compiled = compile_schema(schema)
        for example, payload in _generate_candidates(schema):
            is_valid = compiled.decide(payload)
            if is_valid is None:  # the next candidates would reach the limit too
                break
            if is_valid:
                return example
    return None


def _generate_candidates(schema: dict[str, Any]) -> Iterator[tuple[object, bytes]]:
    """Yield values that may match a schema, each with its JSON."""
    for variant in range(_MAX_UNION_BRANCHES_TRIED):
        for depth in (_MAX_OPTIONAL_FIELD_DEPTH, 2, 0):
            # On an error, try the next ``depth`` or ``variant``: a schema may be contradictory,
            # endless or use unsupported keywords.
            with suppress(
                ArithmeticError, LookupError, RecursionError, TypeError, ValueError, re.error
            ):
                example = _ExampleGenerator(schema, variant).make_value_for_schema(schema, depth)
                yield example, json.dumps(example).encode()


def resolve_schema_ref(root: object, ref: str) -> dict[str, Any]:
    """Return the part of a schema that a ``$ref`` points to, or an empty one."""
    start, *steps = unquote(ref).split("/")
    node = root if start == "#" else None
    for step in steps:
        name = step.replace("~1", "/").replace("~0", "~")
        node = node.get(name) if isinstance(node, dict) else None
    return node if isinstance(node, dict) else {}


class _ExampleGenerator:
    def __init__(self, root: dict[str, Any], variant: int) -> None:
        self._root = root
        self._variant = variant
        self._steps = 0
        self._copied_size = 0

    def _spend_step_budget(self, steps: int = 1) -> int:
        self._steps += steps
        if self._steps > _MAX_GENERATION_STEPS:
            raise ValueError("too large")
        return steps

    def _count_copies(self, *copied: Sized) -> None:
        """Limit what is copied: references and ``minItems`` can repeat a large part many times."""
        self._copied_size += sum(map(len, copied))
        if self._copied_size > _MAX_COPIED_SIZE:
            raise ValueError("too large")

    def _merge_refs_and_subschemas(self, schema: object) -> dict[str, Any]:
        """Merge a schema with those that it includes, and with one of its alternatives."""
        self._spend_step_budget()
        merged = dict(schema) if isinstance(schema, dict) else {}
        self._count_copies(merged, merged.get("anyOf", ()), merged.get("oneOf", ()))
        parts = list(merged.pop("allOf", ()))
        if "$ref" in merged:
            parts.append(resolve_schema_ref(self._root, merged.pop("$ref")))
        for keyword in ("anyOf", "oneOf"):
            options = sorted(merged.pop(keyword, ()), key=lambda option: option == {"type": "null"})
            parts += options[: self._variant + 1][-1:]
        for part in map(self._merge_refs_and_subschemas, parts):
            own_properties = merged.get("properties", {})
            part_properties = part.get("properties", {})
            shared_properties = {
                name: {"allOf": [own_properties[name], part_properties[name]]}
                for name in own_properties
                if name in part_properties
            }
            required = [*merged.get("required", ()), *part.get("required", ())]
            self._count_copies(merged, part, own_properties, part_properties, required)
            merged = (
                part
                | merged
                | {
                    "properties": own_properties | part_properties | shared_properties,
                    "required": required,
                }
            )
        return merged

    def make_value_for_schema(self, raw_schema: object, depth: int, name: str = "text") -> object:
        schema = self._merge_refs_and_subschemas(raw_schema)
        single_examples = [
            schema[keyword] for keyword in ("example", "default") if keyword in schema
        ]
        listed_examples = schema["examples"] if isinstance(schema.get("examples"), list) else []
        # Ignore the schema's own examples once ``depth`` is used up. They may be invalid, so
        # ``make_example_payload`` falls back to starting at depth 0.
        examples = [*listed_examples, *single_examples] if depth > 0 else []
        self._count_copies(name, examples)
        values = [schema["const"]] if "const" in schema else examples or schema.get("enum")
        if values:
            self._count_copies(json.dumps(values[0]))
            return values[0]
        return self._make_value_of_type(_json_type_of(schema), schema, depth, name)

    def _make_value_of_type(
        self, kind: str, schema: dict[str, Any], depth: int, name: str
    ) -> object:
        if kind == "object":
            fields = schema.get("properties", {})
            required = schema.get("required", ())
            self._count_copies(fields, required)
            optional = [key for key in fields if depth > 0 and fields[key] is not False]
            additional_schema = schema.get("additionalProperties")
            return {
                key: self.make_value_for_schema(fields.get(key, additional_schema), depth - 1, key)
                for key in dict.fromkeys([*optional, *required])
            }
        if kind == "array":
            items = schema.get("items")
            prefix_items = items if isinstance(items, list) else schema.get("prefixItems", [])
            default_count = 1 if depth > 0 else 0
            count = max(schema.get("minItems", 0), default_count)
            count = min(count, schema.get("maxItems", math.inf))
            rest = [items] * self._spend_step_budget(max(0, int(count) - len(prefix_items)))
            return [
                self.make_value_for_schema(each, depth - 1, name) for each in (*prefix_items, *rest)
            ]
        if kind in {"integer", "number"}:
            return _make_number(schema, is_whole=kind == "integer")
        if kind == "string":
            return self._make_string(schema, name)
        return True if kind == "boolean" else None

    def _make_string(self, schema: dict[str, Any], name: str) -> str:
        shortest = self._spend_step_budget(schema.get("minLength", 0))
        if "pattern" in schema:
            self._count_copies(schema["pattern"])
            parsed = import_module("re._parser").parse(schema["pattern"])
            texts = (self._make_regex_match(parsed, repeats) for repeats in (4, shortest, 0))
            longest = schema.get("maxLength", math.inf)
            return next((text for text in texts if shortest <= len(text) <= longest), "")
        text = _EXAMPLE_BY_FORMAT.get(schema.get("format", ""), name)
        return text.ljust(shortest, "x")[: schema.get("maxLength")]

    def _make_regex_match(self, parsed: Iterable[tuple[object, Any]], repeats: int) -> str:
        """Return text that matches a parsed regex, using ``repeats`` for open repetitions."""
        text = ""
        for operator, value in parsed:
            self._spend_step_budget()
            match str(operator):
                case "LITERAL":
                    text += chr(value)
                case "ANY" | "NOT_LITERAL":
                    text += "x"
                case "IN":
                    text += _pick_char_from_regex_class(value)
                case "BRANCH":
                    text += self._make_regex_match(value[1][0], repeats)
                case "SUBPATTERN":
                    text += self._make_regex_match(value[3], repeats)
                case "MAX_REPEAT" | "MIN_REPEAT":
                    repeated_text = self._make_regex_match(value[2], repeats)
                    preferred_count = repeats if len(repeated_text) == 1 else 0
                    count = max(value[0], min(preferred_count, value[1]))
                    self._spend_step_budget(count * len(repeated_text))
                    text += repeated_text * count
                case _:  # anchors and look-arounds add no text
                    pass
        return text


def _json_type_of(schema: dict[str, Any]) -> str:
    kinds = schema.get("type")
    if not kinds:
        if "items" in schema:
            return "array"
        return "object" if schema.get("properties") or schema.get("required") else "string"
    if isinstance(kinds, list):
        return str(min(kinds, key=lambda kind: kind == "null"))
    return str(kinds)


def _make_number(schema: dict[str, Any], *, is_whole: bool) -> float:
    above = schema.get("exclusiveMinimum", -math.inf)
    below = schema.get("exclusiveMaximum", math.inf)
    low = max(above, schema.get("minimum", above))
    high = min(below, schema.get("maximum", below))
    step = schema.get("multipleOf", 1)
    nearest_multiple = round(min(max(1, low), high) / step)
    for value in (
        nearest_multiple * step,
        (nearest_multiple + 1) * step,
        (nearest_multiple - 1) * step,
    ):
        if low <= value <= high and above < value < below:
            return float(value) if not is_whole and value % 1 else int(value)
    return float(low + high) / 2


def _pick_char_from_regex_class(parts: list[tuple[object, Any]]) -> str:
    operator, value = parts[0]
    if str(operator) == "NEGATE":
        excluded = {chr(each) for _, each in parts if type(each) is int}
        return next(each for each in reversed(string.ascii_lowercase) if each not in excluded)
    if str(operator) == "CATEGORY":
        return {"CATEGORY_DIGIT": "1", "CATEGORY_SPACE": " "}.get(str(value), "a")
    if str(operator) == "RANGE":
        return chr(value[0])
    return chr(value)
