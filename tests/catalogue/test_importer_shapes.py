"""Importing the constructs of real OpenAPI and AsyncAPI files, such as $ref and callbacks."""

import json
import re

import pytest

from fencepost.catalogue.entries import check_event_type_fields
from fencepost.catalogue.importing import parse_event_types_file
from fencepost.catalogue.json_schemas import compile_schema
from fencepost.errors import InvalidInputError


def sends(schema, **more):
    return {"post": {"requestBody": {"content": {"application/json": {"schema": schema}}}, **more}}


def ref(name):
    return {"$ref": f"#/components/schemas/{name}"}


def fixes(value, field="type"):
    return {"properties": {field: {"enum": [value]}}}


def read(document, **options):
    return parse_event_types_file(json.dumps(document).encode(), **options)


def validator(schema, **schemas):
    contents = read({"webhooks": {"a": sends(schema)}, "components": {"schemas": schemas}})
    return compile_schema(contents.types["a"]["schema"]).is_valid


@pytest.fixture
def read_files(tmp_path):
    def write_and_read(files):
        for name, document in files.items():
            (tmp_path / "api" / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / "api" / name).write_text(json.dumps(document))
        path = tmp_path / "api/main.json"
        return parse_event_types_file(path.read_bytes(), path=path)

    return write_and_read


def test_a_description_in_another_file_is_refused_with_its_cause():
    with pytest.raises(InvalidInputError, match=r"description: is a \$ref.*redocly bundle"):
        read({"webhooks": {"paid": sends({}, description={"$ref": "./paid.md"})}})


def test_a_ref_is_resolved_relative_to_the_file_that_contains_it(read_files):
    order = {"properties": {"id": {"$ref": "#/$defs/id"}, "by": {"$ref": "../main.json#/user"}}}
    contents = read_files(
        {
            "main.json": {
                "webhooks": {"paid": {"post": {"$ref": "./hooks/was%20paid.json"}}},
                "user": {"properties": {"last": {"$ref": "schemas/order.json"}}},
            },
            "hooks/was paid.json": sends({"$ref": "../schemas/order.json"}, summary="Paid")["post"],
            "schemas/order.json": order | {"$defs": {"id": {"type": "integer"}}},
        }
    )
    assert (contents.types["paid"]["description"], contents.warnings) == ("Paid", [])
    is_valid = compile_schema(contents.types["paid"]["schema"]).is_valid
    assert is_valid({"id": 1, "by": {"last": {"id": 2}}})
    assert not is_valid({"by": {"last": {"id": "2"}}})


@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("gone.json", "names no file"),
        ("../private.json", "outside the file's folder"),
        ("link.json", "outside the file's folder"),
        ("https://example.com/a.json", "nothing is fetched"),
        ("broken.json", "line 1, column 2: invalid JSON"),
        ("main.json#/webhooks/a/post", "loop"),
        ("a\0b", "webhooks > a > post: $ref"),
    ],
)
def test_an_unusable_file_ref_is_rejected_with_the_reason(read_files, tmp_path, address, message):
    (tmp_path / "api").mkdir()
    (tmp_path / "api/broken.json").write_text("{")
    (tmp_path / "private.json").write_text("{}")
    (tmp_path / "api/link.json").symlink_to(tmp_path / "private.json")
    with pytest.raises(InvalidInputError, match=re.escape(message)):
        read_files({"main.json": {"webhooks": {"a": {"post": {"$ref": address}}}}})


def test_a_file_ref_in_an_upload_is_rejected_with_the_command_to_use():
    with pytest.raises(InvalidInputError, match="fencepost event-type import FILE"):
        read({"webhooks": {"a": {"post": {"$ref": "pyproject.toml"}}}})


def test_callbacks_and_callback_shaped_webhooks_are_imported():
    shared = {"callbacks": {"order.paid": {"$ref": "#/components/callbacks/paid"}}}
    other = {"callbacks": {"order.paid": {"{$url}": sends({"type": "array"})}}}
    contents = read(
        {
            "x-webhooks": {
                "inbound": {"{$request.body#/url}": sends({"type": "object"})},
                "Order sent": sends({"type": "object"}, operationId="order.sent"),
            },
            "paths": {"/a": {"post": shared, "put": shared}, "/b": {"post": other}, "/c": ref("x")},
            "components": {"callbacks": {"paid": {"{$url}": sends({"type": "object"})}}},
        }
    )
    schemas = {name: fields["schema"] for name, fields in contents.types.items()}
    assert schemas == {name: {"type": "object"} for name in ("inbound", "order.sent", "order.paid")}
    unread, repeated = contents.warnings
    assert "not searched for callbacks" in unread
    assert "described already" in repeated


def test_a_missing_schema_warns_and_a_missing_name_is_rejected():
    assert "no schema is imported" in read({"webhooks": {"a": {"post": {}}}}).warnings[0]
    with pytest.raises(InvalidInputError, match="give it an operationId"):
        read({"webhooks": {"Order paid": sends({})}})


def test_unnamed_messages_are_named_by_their_payloads_or_become_one_type():
    needs = [{"properties": {"n": ref("n")}, "required": [field]} for field in ("paid", "sent")]
    messages = [{"payload": schema} for schema in (fixes("order.made"), *needs)]
    document = {
        "asyncapi": "2.6.0",
        "channels": {"orders": {"subscribe": {"message": {"oneOf": messages}}}},
        "components": {"schemas": {"n": {"type": "integer"}}},
    }
    contents = read(document)
    assert list(contents.types) == ["order.made", "orders"]
    assert "2 messages have no `name`" in contents.warnings[0]
    is_valid = compile_schema(contents.types["orders"]["schema"]).is_valid
    assert is_valid({"paid": 1, "sent": 1, "n": 1})
    assert not is_valid({})
    assert not is_valid({"sent": 1, "n": "1"})
    document["channels"] = {"orders/{id}": document["channels"]["orders"]}
    with pytest.raises(InvalidInputError, match="give it a `name`"):
        read(document)


def test_names_can_come_from_the_payloads():
    document = {
        "webhooks": {
            "order_paid": sends(fixes("order.paid")),
            "OrderSent": sends({"allOf": [ref("Sent")]}),
            "other": sends({"type": "object"}),
        },
        "components": {"schemas": {"Sent": fixes("order.sent")}},
    }
    (advice,) = read(document).warnings
    assert "--name-from type" in advice
    renamed = read(document, name_from="type")
    assert list(renamed.types) == ["order.paid", "order.sent", "other"]
    assert "other keeps its name" in renamed.warnings[0]


@pytest.mark.parametrize(
    ("schema", "good", "bad"),
    [
        ({"pattern": r"^[\p{L}\p{N} ]{1,1000}$"}, ["Zoë 7", "é" * 1000], ["", "é" * 1001, "a!"]),
        ({"pattern": r"^\p{L}{900,}$", "maxLength": 901}, ["é" * 901], ["é" * 899, "é" * 902]),
        ({"pattern": r"^[\w-.]+$"}, ["a-b.c"], ["a b", "a,"]),
        ({"pattern": r"^[a-c+-\d]{2}\Z"}, ["b-", "+7"], ["d1", "b-b"]),
        ({"pattern": r"^/{id}/[^]$"}, ["/{id}/x"], ["/7/x"]),
        ({"patternProperties": {r"^[\w-.]+$": {"type": "integer"}}}, [{"a-b": 1}], [{"a-b": ""}]),
        (
            {"$schema": "https://spec.openapis.org/oas/3.1/dialect/base", "type": "null"},
            [None],
            [1],
        ),
    ],
)
def test_a_repaired_schema_compiles_and_keeps_its_meaning(schema, good, bad):
    typed_in = compile_schema(check_event_type_fields({"schema": schema})["schema"]).is_valid
    imported = validator({"items": schema})
    for value in (*good, *bad):
        assert typed_in(value) == imported([value]) == (value in good)


@pytest.mark.parametrize("pattern", ["(", "^a{,3}$", r"^a\p{L}{1,1000}$"])
def test_an_unusable_pattern_is_left_out_of_an_import_and_refused_elsewhere(pattern):
    schema = {"type": "string", "pattern": pattern}
    contents = read({"webhooks": {"a": sends(schema)}})
    assert contents.types["a"]["schema"] == {"type": "string"}
    assert repr(pattern) in contents.warnings[0]
    with pytest.raises(InvalidInputError, match="has the pattern"):
        check_event_type_fields({"schema": schema})


CARD = {"properties": {"last4": {"type": "string"}}}
BANK = {"required": ["iban"]}


@pytest.mark.parametrize(
    ("card", "rule", "names"),
    [
        (
            CARD,
            {"mapping": {"card": "#/components/schemas/Card", "bank": "Bank"}},
            ("card", "bank"),
        ),
        (CARD, {}, ("Card", "Bank")),
        ({"allOf": [CARD, fixes("card", "by")]}, {}, ("card", "Bank")),
    ],
)
def test_a_discriminator_chooses_among_alternatives_that_overlap(card, rule, names):
    choice = {"oneOf": [ref("Card"), ref("Bank")], "discriminator": {"propertyName": "by", **rule}}
    is_valid = validator(choice, Card=card, Bank=BANK)
    assert is_valid({"by": names[0], "iban": "x"})
    assert is_valid({"by": names[1], "iban": "x"})
    assert not is_valid({"by": names[0], "iban": "x", "last4": 7})
    assert not is_valid({"by": names[1]})
    assert is_valid({"by": "cash", "iban": "x"}) == (not rule)  # names may be only a guess


def test_a_parent_s_discriminator_applies_the_child_s_rules():
    schemas = {
        "Payment": {
            "required": ["by"],
            "discriminator": {"propertyName": "by", "mapping": {"bank": "Bank", "gone": "Gone"}},
        },
        "Bank": {"allOf": [ref("Payment"), BANK]},
    }
    is_valid = validator(ref("Payment"), **schemas)
    assert is_valid({"by": "bank", "iban": "x"})
    assert not is_valid({"by": "bank"})
    assert not is_valid({})


@pytest.mark.parametrize(("required", "has_example"), [("id", True), ("other", False)])
def test_property_examples_are_combined_only_if_the_result_is_valid(required, has_example):
    properties = {
        "id": {"examples": [7]},
        "tags": {"items": {"example": "a"}},
        "again": {"$ref": "#"},
    }
    contents = read({"webhooks": {"a": sends({"required": [required], "properties": properties})}})
    assert contents.built_examples.get("a") == ({"id": 7, "tags": ["a"]} if has_example else None)
    assert contents.warnings == []
