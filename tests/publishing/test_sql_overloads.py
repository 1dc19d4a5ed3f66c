"""Overload resolution of the SQL publish functions, with typed and untyped arguments."""

import json
from itertools import product

import psycopg
import pytest

EVENT_TYPES = ["'a.b'", "'a.b'::text", "'a.b'::varchar"]
UUID = "00000000-0000-0000-0000-000000000007"
IDS = {
    None: None,
    "NULL": None,
    "'7'": "7",
    "'7'::text": "7",
    "'7'::varchar": "7",
    "7": "7",
    "7::bigint": "7",
    f"'{UUID}'::uuid": UUID,
}
NOT_TEXT = {"7", "7::bigint", f"'{UUID}'::uuid"}
CONTENT_TYPES = [None, "'application/json'", "'application/json'::varchar"]


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True, prepare_threshold=None) as conn:
        yield conn


def published(db, call, columns="event_type, payload, idempotency_key, tenant"):
    """Return the event that a producer's call makes, or its SQLSTATE."""
    try:
        with db.transaction(force_rollback=True):
            db.execute(f"SET ROLE fencepost_producer; SELECT {call}; RESET ROLE")
            return db.execute(f"SELECT {columns} FROM webhook_published").fetchone()
    except psycopg.Error as error:
        return error.sqlstate


@pytest.mark.slow
@pytest.mark.versions
@pytest.mark.parametrize(
    ("function", "cast"),
    [
        ("webhook_publish", ""),
        ("webhook_publish", "::bytea"),
        ("webhook_publish_json", ""),
        ("webhook_publish_json", "::jsonb"),
        ("webhook_publish_json", "::json"),
    ],
)
def test_no_mix_of_named_arguments_is_ambiguous(db, function, cast):
    for event_type, key, tenant, content_type in product(EVENT_TYPES, IDS, IDS, CONTENT_TYPES):
        named = {"idempotency_key": key, "tenant": tenant, "content_type": content_type}
        rest = "".join(f", {name} => {value}" for name, value in named.items() if value)
        call = f"{function}({event_type}, '[]'{cast}{rest})"
        needs_jsonb = cast == "::json" and NOT_TEXT & {key, tenant}
        expected = "42883" if needs_jsonb else ("a.b", [], IDS[key], IDS[tenant])
        assert published(db, call) == expected, call


def test_integer_argument_is_key_or_tenant_according_to_its_position(db):
    for event_type in EVENT_TYPES:
        start = f"webhook_publish_json({event_type}, '[]'"
        assert published(db, f"{start}, 7)") == ("a.b", [], "7", None)
        assert published(db, f"{start}, tenant => 7)") == ("a.b", [], None, "7")
        assert published(db, f"{start}, 'k', 'application/json', 7)") == ("a.b", [], "k", "7")


def test_an_untyped_payload_parameter_is_jsonb(db):
    db.execute("PREPARE typed AS SELECT webhook_publish_json('a.b'::text, $1, tenant => 7)")
    db.execute("PREPARE untyped AS SELECT webhook_publish_json('a.b', $1, tenant => 7)")
    types = db.execute("SELECT DISTINCT parameter_types::text FROM pg_prepared_statements")
    assert types.fetchall() == [("{jsonb}",)]


def test_sql_function_drops_blank_references(db):
    def stored(refs):
        call = f"webhook_publish_json('a.b', '[]', refs => '{json.dumps(refs)}')"
        return published(db, call, "refs")

    spaces = "".join(filter(str.isspace, map(chr, range(0x10000))))
    blank = {"a": None, "b": "", "c": spaces}
    ten = {f"n{n}": f" {n}" for n in range(10)}
    assert stored(blank) == (None,)
    assert stored(blank | {"order": 0}) == ({"order": "0"},)
    assert stored(blank | ten) == (ten,)
    assert stored(ten | {"order": 0}) == stored({"a": False}) == stored({"a": []}) == "22023"
