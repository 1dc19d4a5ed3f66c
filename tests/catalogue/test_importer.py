"""Importing event types from OpenAPI, AsyncAPI, YAML and JSON files, valid or not."""

import json
import re

import pytest
import yaml

from fencepost.catalogue.importing import parse_event_types_file
from fencepost.catalogue.json_schemas import compile_schema
from fencepost.errors import InvalidInputError

OPENAPI = """
openapi: 3.1.0
webhooks:
  /folders/create: {$ref: '#/components/pathItems/a~1b'}
  gone:
    post:
      x-fencepost: {name: 'folder:gone', validation: note}
      requestBody: {content: {application/cloudevents+json: {schema: {examples: [{id: 1}]}}}}
components:
  pathItems:
    a/b:
      post:
        summary: Créé
        description: A folder was created.
        tags: [Folders]
        deprecated: true
        requestBody:
          content:
            application/json:
              schema: {$ref: '#/components/schemas/Folder'}
              examples: {one: {$ref: '#/components/examples/One'}}
  examples:
    One: {value: {size: 1, $ref: data}}
  schemas:
    Unused: {$ref: elsewhere.yaml}
    Folder:
      type: object
      properties:
        $ref: {type: [string, null], default: {$ref: data}}
        size: {type: integer, nullable: true, minimum: 0, exclusiveMinimum: true}
        owner: {$ref: '#/components/schemas/An%20owner', nullable: true}
    An owner:
      $id: urn:owner
      type: object
      $defs: {name: {type: string}}
      properties:
        name: {$ref: '#/$defs/name'}
        boss: {$ref: '#'}
        home: {$ref: '#/components/schemas/Folder'}
"""
MESSAGES = """
components:
  messages:
    Paid:
      traits: [{tags: [{name: Billing}]}]
      summary: Paid.
      payload: {type: array, items: [{type: integer}]}
      examples: [{payload: [7]}]
"""
ASYNCAPI_2 = """
asyncapi: 2.6.0
channels:
  invoice.paid: {subscribe: {message: {$ref: '#/components/messages/Paid'}}}
  orders: {subscribe: {message: {oneOf: [{name: order.a}, {name: order.b, schemaFormat: avro}]}}}
  commands: {publish: {message: {}}}
"""
ASYNCAPI_3 = """
asyncapi: 3.0.0
channels:
  one: {address: invoice.paid, messages: {m: {$ref: '#/components/messages/Paid'}}}
  two: {messages: {order.a: {}, order.b: {payload: {schemaFormat: avro, schema: {type: record}}}}}
  commands: {messages: {stop: {}}}
operations:
  a:
    action: send
    channel: {$ref: '#/channels/one'}
    messages: [$ref: '#/channels/one/messages/m']
  again: {action: send, channel: {$ref: '#/channels/one'}}
  b: {action: send, channel: {$ref: '#/channels/two'}}
  c: {action: receive, channel: {$ref: '#/channels/commands'}}
"""
BOMB = "a0: &a0 [x]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(60))


def test_openapi_schemas_become_self_contained():
    contents = parse_event_types_file(OPENAPI.encode())
    created, gone = contents.types.values()
    schema = created.pop("schema")
    assert created == {
        "name": "folders/create",
        "description": "Créé\n\nA folder was created.",
        "group": "Folders",
        "example": {"size": 1, "$ref": "data"},
        "deprecated": True,
    }
    assert (gone["name"], gone["validation"], gone["example"]) == ("folder:gone", "note", {"id": 1})
    assert contents.warnings == []
    is_valid = compile_schema(schema).is_valid
    assert is_valid({"size": None, "owner": {"boss": {"name": "a", "home": {"owner": None}}}})
    assert not is_valid({"owner": {"boss": {"name": 1}}})
    assert not is_valid({"owner": {"home": {"size": 0}}})
    again = parse_event_types_file(json.dumps([{"name": "a", "schema": schema}]).encode())
    assert again.types["a"]["schema"] == schema


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_encoding_line_endings_and_file_format_do_not_change_the_import(encoding):
    as_json = json.dumps(yaml.safe_load(OPENAPI), indent="\t")
    for text in (f"---{OPENAPI}---\n", as_json, OPENAPI.replace("webhooks", "x-webhooks")):
        assert parse_event_types_file(
            text.replace("\n", "\r\n").encode(encoding)
        ) == parse_event_types_file(OPENAPI.encode())


@pytest.mark.parametrize("text", [ASYNCAPI_2, ASYNCAPI_3], ids=["2", "3"])
def test_asyncapi_import_takes_sent_messages_and_skips_received_messages(text):
    contents = parse_event_types_file((text + MESSAGES).encode())
    assert list(contents.types) == ["invoice.paid", "order.a", "order.b"]
    paid = contents.types["invoice.paid"]
    assert (paid["description"], paid["group"], paid["example"]) == ("Paid.", "Billing", [7])
    assert not compile_schema(paid["schema"]).is_valid(["7"])
    avro, received = contents.warnings
    assert "not JSON Schema" in avro
    assert "skipped" in received


def test_ambiguous_yaml_scalars_are_read_as_in_json():
    contents = parse_event_types_file(b"""
        shared: &shared {group: A, validation: off, deprecated: yes}
        event_types:
          a:
            <<: *shared
            group: B
            example: {on: no, 200: [2026-01-31, 12:30, 01234, 1e3, '1', !!str 1, -1, ~, True]}
            schema: {required: [id]}
    """)
    (fields,) = contents.types.values()
    assert (fields["group"], fields["validation"], fields["deprecated"]) == ("B", "off", True)
    values = ["2026-01-31", "12:30", "01234", 1000.0, "1", "1", -1, None, True]
    assert fields["example"] == {"on": "no", "200": values}
    assert "the example does not match" in contents.warnings[0]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "no event types"),
        ("<html>", "no event types"),
        ("a: 1\nb: é", "line 2: this is not UTF-8"),
        ("a: 1\nb: \0", "line 2: remove the control"),
        ("a:\n\tb: 1", "line 2, column 1: invalid YAML"),
        ('{"a": 1\n"b": 2}', "line 2, column 1: invalid JSON"),
        ('{"a": 1,\n"a": 2}', "line 2, column 1: the key 'a' appears twice"),
        ("a: 1\n---\na: 1", "second document"),
        ("a: !include b.yaml", "'!include' is not supported"),
        ("a: &a [*a]", "no complete anchor"),
        (BOMB, "aliases repeat too much"),
        ("a: " + "[" * 500, "levels deep"),
        ("- {name: a, example: " + "[" * 70 + "]" * 70 + "}", "example is nested"),
        ("- {name: a, example: {b: .nan}}", "at $.b"),
        ('[{"name": "a", "example": [NaN]}]', "example has NaN"),
        ('[{"name": "a", "example": "\\ud800"}]', "surrogate"),
        ('- {name: a, description: "\\0"}', "control characters"),
        ("event_types: [{name: a}, {name: a}]", "event_types > 1: a is described twice"),
        ("event_types: {a: {shape: {}}}", "event_types > a: there is no field 'shape'"),
        ("- name: fencepost.test", "reserved"),
        ("- {name: a, schema: text}", "must be a JSON Schema"),
        ("- {name: a, schema: {type: text}}", "not a valid JSON Schema: $.type"),
        ("- {name: a, schema: {invoice: 7}}", "does not look like"),
        ("- {name: a, schema: {items: {$ref: '#/b'}}}", "items: $ref '#/b' points to nothing"),
        ("- {name: a, schema: {$ref: b.json}}", "outside this file"),
        ("- {name: a, schema: {$ref: '#/0/schema'}}", "loop"),
        ("webhooks: {a: {post: []}}", "webhooks > a > post: must be a mapping"),
        ("asyncapi: 1.2.0", "versions 2 and 3"),
    ],
    ids=lambda text: ascii(text[:30]),
)
def test_an_invalid_file_is_rejected_with_the_cause_and_location(text, message):
    with pytest.raises(InvalidInputError, match=re.escape(message)):
        parse_event_types_file(text.encode("latin-1"))


def damaged(value):
    """Yield copies in which one value has another type."""
    yield from (None, 1, "", [[]], {"$ref": 1})
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            for wrong in damaged(value[key]):
                copy = value.copy()
                copy[key] = wrong
                yield copy


def test_a_value_of_the_wrong_type_never_crashes_the_importer():
    refused = 0
    for text in (OPENAPI, ASYNCAPI_2 + MESSAGES, ASYNCAPI_3 + MESSAGES):
        for document in damaged(yaml.safe_load(text)):
            try:
                parse_event_types_file(json.dumps(document).encode())
            except InvalidInputError:
                refused += 1
    assert refused > 300
