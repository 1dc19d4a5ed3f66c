"""No schema or payload costs unbounded time or memory, and ordinary ones need no child process."""

import json
import os
import random
import shutil
import subprocess
import sys
from contextlib import closing

import pytest

from fencepost import InvalidInputError, child_processes
from fencepost.catalogue import json_schemas, schema_checker, schema_repairs
from fencepost.catalogue.entries import check_event_type_fields
from fencepost.catalogue.examples import make_example_payload
from fencepost.catalogue.importing.payloads import build_example_payload
from fencepost.catalogue.json_schemas import compile_schema, find_schema_violation
from fencepost.catalogue.schema_costs import SchemaCost
from support.costly_schemas import doubling_schema, expression, expression_schema

PRELUDE = """
import json, os, resource, signal, socket, sys
if sys.platform == "linux":
    resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30))
from fencepost.catalogue import entries, examples, json_schemas
schema, payload = json.load(sys.stdin)
def check():
    loaded = json_schemas.load_stored_schema(json.dumps(schema))
    return json_schemas.find_schema_violation(loaded, payload.encode())
"""
NOT_ONE = "$: the value is not valid under exactly one of the schemas listed in the 'oneOf'"
TOO_COSTLY = json_schemas.TOO_COSTLY_VIOLATION
DRAFT_6 = {"$schema": "http://json-schema.org/draft-06/schema#"}
UNCOMPILABLE = doubling_schema(30, "allOf", unevaluatedProperties=False)
INTO_A_UNION = expression_schema() | {"properties": {"n": {"$ref": "#/oneOf/3"}}}
LETTERS = "".join(random.Random(1).choices("ab", k=20_000))

CASES = {
    "wrong leaf": (expression_schema(), expression(12, "x"), NOT_ONE),
    "deepest wrong leaf": (expression_schema(), expression(32, "x"), NOT_ONE),
    "deepest right leaf": (expression_schema(), expression(32, 1), "None"),
    "draft without if": (expression_schema() | DRAFT_6, expression(12, "x"), NOT_ONE),
    "reference into a union": (INTO_A_UNION, expression(20, "x"), "$: it breaks a rule"),
    "wide union": (
        {"anyOf": [{"required": [f"k{n}"]} for n in range(50)]},
        {"a": [[0]] * 10_000},
        "$: the value is not valid under any",
    ),
    "anyOf": (doubling_schema(40), "x", TOO_COSTLY),
    "allOf": (doubling_schema(40, "allOf"), 1, TOO_COSTLY),
    "compiling": (UNCOMPILABLE, 1, "$: it cannot be checked"),
    "look-ahead": ({"pattern": "(?=.*x)a"}, "a" * 100_000, TOO_COSTLY),
    "repetition": ({"pattern": "a[ab]{9000}c"}, LETTERS, TOO_COSTLY),
    "uniqueItems": ({"uniqueItems": True}, [10**30 + n for n in range(3000)], TOO_COSTLY),
    "exponents": ({"items": {"maximum": 1.5}}, b"[" + b"7e-9999," * 3000 + b"1]", TOO_COSTLY),
}


def run_capped(code, schema, payload):
    """Return what the code prints, in a process that cannot take the machine down."""
    text = payload.decode() if isinstance(payload, bytes) else json.dumps(payload)
    return subprocess.run(
        [sys.executable, "-W", "error", "-c", PRELUDE + code],
        input=json.dumps([schema, text]),
        capture_output=True,
        text=True,
        timeout=30,
        check=True,
    ).stdout


@pytest.fixture
def no_checker(monkeypatch):
    monkeypatch.setattr(child_processes, "_find_python", lambda: shutil.which("false"))
    with closing(schema_checker.CheckerPool()) as pool:
        monkeypatch.setattr(json_schemas, "shared_pool", lambda: pool)
        yield


@pytest.mark.slow
@pytest.mark.versions
@pytest.mark.parametrize(("schema", "payload", "expected"), CASES.values(), ids=CASES)
def test_a_costly_check_ends_within_the_limits(schema, payload, expected):
    assert run_capped("print(check())", schema, payload).startswith(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    "host",
    [
        "signal.signal(signal.SIGPROF, signal.SIG_IGN)",
        "signal.signal(signal.SIGCHLD, signal.SIG_IGN)",
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPROF])",
        "socket.setdefaulttimeout(0.001)",
        "sys.executable = '/usr/bin/uwsgi'",
    ],
)
def test_limits_hold_despite_the_applications_signal_and_socket_settings(host):
    assert run_capped(f"{host}\nprint(check())", doubling_schema(40), "x").strip() == TOO_COSTLY


def test_a_fork_does_not_share_its_parents_checkers():
    pool = schema_checker.shared_pool()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "getpid", lambda: 0)
        assert schema_checker.shared_pool() is not pool


@pytest.mark.slow
def test_a_schema_that_is_too_costly_to_compile_is_not_saved():
    code = """
try:
    entries.check_event_type_fields({"schema": schema})
except json_schemas.SchemaTooCostlyError as error:
    print(error.field)
"""
    assert run_capped(code, UNCOMPILABLE, None) == "schema\n"


def test_a_schemas_patterns_have_one_time_limit_together(monkeypatch):
    monkeypatch.setattr(schema_repairs, "MAX_PATTERN_COMPILE_SECONDS", -1)
    with pytest.raises(json_schemas.SchemaTooCostlyError):
        check_event_type_fields({"schema": {"pattern": "a"}})


@pytest.mark.slow
def test_examples_are_checked_and_generated_within_the_limits():
    code = "print(entries.example_mismatch_warning(json.loads(payload), schema))"
    assert NOT_ONE in run_capped(code, expression_schema(), expression(12, "x"))
    costly = {"const": "x", "not": {"$ref": "#/$defs/0"}, "$defs": doubling_schema(40)["$defs"]}
    assert run_capped("print(examples.make_example_payload(schema))", costly, None) == "None\n"


@pytest.mark.parametrize(
    "item", [{"const": "x" * 20_000}, {"required": ["x" * 20_000]}], ids=["value", "name"]
)
def test_a_generated_example_does_not_repeat_a_large_part_without_limit(item):
    assert make_example_payload({"minItems": 1000, "items": item}) is None


def test_an_imported_example_does_not_repeat_a_large_part_without_limit():
    fields = {str(n): {"$ref": "#/$defs/a"} for n in range(500)}
    schema = {"properties": fields, "$defs": {"a": {"example": "x" * 20_000}}}
    assert build_example_payload(schema) is None


@pytest.mark.parametrize(
    "schema",
    [
        {"items": {"$ref": "#"}},
        {"$defs": {"a": {"items": {"$ref": "#/$defs/a"}}}},
        {"$ref": "#a", "$defs": {"a": {"$anchor": "a"}}},
        {"$dynamicRef": "#a", "$dynamicAnchor": "a"},
        {"$defs": {"a": {}}, "items": {"$id": "urn:b", "items": {"$ref": "#/$defs/a"}}},
        {"pattern": r"(a)\1"},
        {"pattern": "(a{99}){999}"},
        {"patternProperties": {r"\p{L}{1,200}": {}}},
        {"default": [[0]] * 50_000, "items": {"items": {"items": {"items": {"type": 7}}}}},
        doubling_schema(15),
        doubling_schema(6, "allOf", unevaluatedProperties=False),
    ],
)
def test_a_potentially_costly_schema_is_not_rated_cheap_to_compile(schema):
    assert not SchemaCost(json.dumps(schema)).is_cheap_to_compile


@pytest.mark.usefixtures("no_checker")
def test_an_ordinary_schema_needs_no_child_process():
    line = {
        "properties": {
            "id": {"pattern": "^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$"},
            "note": {"oneOf": [{"type": "string"}, {"type": "null"}]},
            "price": {"minimum": 0, "multipleOf": 0.01},
        }
    }
    schema = compile_schema({"items": {"$ref": "#/$defs/line"}, "$defs": {"line": line}})
    good = {"id": "4e123456-83d2-7c6e-b915-2f7a8c03d1e4", "note": None, "price": 19.99}
    assert find_schema_violation(schema, json.dumps([good] * 100).encode()) is None
    found = find_schema_violation(schema, json.dumps([good, {"price": -1}]).encode())
    assert found == "$[1].price: the value is less than the minimum of 0 (rule: minimum)"


@pytest.mark.usefixtures("no_checker")
def test_a_checker_that_cannot_start_raises_checker_unavailable():
    with pytest.raises(json_schemas.CheckerUnavailableError):
        compile_schema(expression_schema())


def test_a_checker_reports_an_invalid_schema_and_masks_keys():
    with pytest.raises(InvalidInputError, match=r"\$\.type: 7 is not allowed"):
        compile_schema(expression_schema() | {"type": 7})
    schema = compile_schema({"type": "object", "additionalProperties": {"$ref": "#"}})
    assert find_schema_violation(schema, b'{"card":1}').startswith("$.*: ")
    assert find_schema_violation(schema, b'{"card":1}', may_quote_keys=True).startswith("$.card: ")
    assert find_schema_violation(schema, b"{") == "$: the payload is not JSON"


def test_a_union_that_is_cheap_to_decide_can_be_costly_to_explain():
    schema, document, _ = CASES["wide union"]
    cost, payload = SchemaCost(json.dumps(schema)), json.dumps(document).encode()
    assert cost.is_cheap_to_decide(payload)
    assert not cost.is_cheap_to_explain(payload)
