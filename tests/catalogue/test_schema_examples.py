"""Generating an example payload from a JSON Schema."""

import jsonschema_rs
import pytest

from fencepost.catalogue.examples import make_example_payload

NODE = {"type": "object", "properties": {"next": {"$ref": "#"}, "n": {"type": "integer"}}}


@pytest.mark.parametrize(
    "field",
    [
        {"type": ["null", "string"], "minLength": 9, "maxLength": 9},
        {"type": "string", "format": "date-time"},
        {"type": "string", "pattern": r"^in_[0-9a-f]{8}-(A|B)\d+[^a-y]?$"},
        {"type": "string", "pattern": "^[A-Z]+$", "maxLength": 2},
        {"type": "integer", "exclusiveMinimum": 100, "multipleOf": 7},
        {"type": "integer", "maximum": -5},
        {"type": "number", "exclusiveMinimum": 0, "exclusiveMaximum": 1},
        {"type": "integer", "examples": ["not a number"]},
        {"type": "array", "items": {"enum": ["a", "b"]}, "minItems": 3},
        {"type": "array", "prefixItems": [{"const": 1}, {"type": "boolean"}], "items": False},
        {"allOf": [{"required": ["a"]}, {"properties": {"a": {"type": "integer", "minimum": 3}}}]},
        {"oneOf": [{"type": "string", "not": {}}, {"type": "boolean"}]},
        {"$ref": "#/$defs/a~1b"},
    ],
)
def test_a_generated_example_matches_its_schema(field):
    schema = {"properties": {"x": field}, "required": ["x"], "$defs": {"a/b": {"const": 7}}}
    example = make_example_payload(schema)
    assert "x" in example
    jsonschema_rs.validate(schema, example, validate_formats=True)


def test_a_generated_example_has_optional_fields_and_the_schemas_examples():
    fields = {"id": {"type": "string", "examples": ["in_7"]}, "paid": {"type": "boolean"}}
    assert make_example_payload({"properties": fields}) == {"id": "in_7", "paid": True}
    assert "next" in make_example_payload(NODE)


@pytest.mark.parametrize(
    "schema",
    [
        None,
        True,
        {"type": "integer", "minimum": 2, "maximum": 1},
        NODE | {"required": ["next"]},
        {"type": "array", "minItems": 10**9},
        {"type": "string", "pattern": "^(a{999}){999}$"},
    ],
)
def test_no_example_is_generated_for_an_impossible_or_huge_schema(schema):
    assert make_example_payload(schema) is None
