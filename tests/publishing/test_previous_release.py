"""The SQL publish functions return and store the same as in the previous release."""

import json
from itertools import combinations
from uuid import UUID

import psycopg
import pytest

from support.programs import PREVIOUS, migrate_as, of_release

pytestmark = [pytest.mark.slow, pytest.mark.versions]

CALLS = [
    """webhook_publish_json(%(type)s::text, %(payload)s::text::jsonb, %(key)s::text,
       %(media)s::text, %(tenant)s::text, %(refs)s::jsonb, %(to)s::uuid)""",
    """webhook_publish(%(type)s::text, convert_to(%(payload)s, 'UTF8'), %(media)s::text,
       %(key)s::text, %(tenant)s::text, %(refs)s::jsonb, %(to)s::uuid)""",
    """webhook_publish_sealed_for(gen_random_uuid(), %(type)s, %(media)s, %(key)s,
       length(%(payload)s::text), 'k', convert_to(%(payload)s, 'UTF8'), 'mac', 'node', %(tenant)s,
       convert_to(%(refs)s, 'UTF8'), %(to)s::uuid)""",
    """webhook_publish_sealed_many_for(ARRAY[gen_random_uuid()], ARRAY[%(type)s::text],
       ARRAY[%(media)s::text], ARRAY[%(key)s::text], ARRAY[length(%(payload)s::text)], '{k}',
       ARRAY[convert_to(%(payload)s, 'UTF8')], '{mac}', 'node', ARRAY[%(tenant)s::text],
       ARRAY[convert_to(%(refs)s, 'UTF8')], ARRAY[%(to)s::uuid])""",
]
STORED = """
    SELECT e.event_type, e.content_type, e.payload_bytes, e.idempotency_key, e.tenant, e.node,
           o.tenant, o.payload, p.key_id, p.sealed, r.clear, r.sealed
      FROM webhook_events e
      JOIN {outbox} o ON o.event_id = e.id
      LEFT JOIN webhook_payloads p ON p.event_id = e.id
      LEFT JOIN webhook_references r ON r.event_id = e.id
     ORDER BY o.id"""
NESTED = [
    opening * depth + core + closing * depth
    for opening, closing in (("[", "]"), ('{"a":', "}"))
    for depth in (63, 64, 65)
    for core in ("1", "{}")
]
REFS = [
    *({"n" * size: "1"} for size in (0, 63, 64, 65)),
    *({"n": "v" * size} for size in (63, 64, 128, 129)),
    *(dict.fromkeys("abcdefghijk"[:count], "1") for count in (0, 7, 10, 11)),
    *({"n": value} for value in (1, 1.5, True, ["1"], {"a": "1"}, "a b", "é", "a\n", '"')),
    {"a b": "1"},
    None,
    '{"a": "1"}',
]
# For each argument: the usual value, one that is refused, and others.
VALUES = {
    "type": ["a.b", "a..b", None, "", "fencepost.a", "a" * 128, "a" * 129, "a\n"],
    "payload": ["{}", "[" * 65 + "]" * 65, None, "null", "{", f'"{"[" * 99}"', "1" * 1001, *NESTED],
    "key": ["new", "a b", None, "", "k" * 256, "same", "other"],
    "media": ["application/json", "application/json; charset=latin1", None, "x", "a/b", "a/b+json"],
    "tenant": ["acme", "gone", None, "", "*", "t" * 129, "é", "a\n", "gon", "zebra"],
    "refs": ['{"order": "1"}', "[]", None, *map(json.dumps, REFS)],
    "to": [None, UUID(int=1)],
    "before": [
        "SELECT",
        "UPDATE webhook_publish_settings SET require_sealed = true",
        "DELETE FROM webhook_publish_settings",
        "SET LOCAL fencepost.tenant = 'acme'",
        "SET LOCAL fencepost.tenant = 'another'",
    ],
}
USUAL = {name: values[0] for name, values in VALUES.items()}
CHANGES = [
    *({name: value} for name, values in VALUES.items() for value in values),
    *({one: VALUES[one][1], other: VALUES[other][1]} for one, other in combinations(VALUES, 2)),
    {"tenant": None, "refs": None},
    {"tenant": None, "before": "SET LOCAL fencepost.tenant = 'gone'"},
]


def answer(conn, call, arguments, outbox="webhook_tenant_outbox"):
    try:
        with conn.transaction(force_rollback=True):
            conn.execute(arguments["before"])
            row = conn.execute(f"SELECT * FROM {call}", arguments).fetchone()
            result = ["an id" if isinstance(value, UUID) else value for value in row]
            return result, conn.execute(STORED.format(outbox=outbox)).fetchall()
    except psycopg.Error as error:
        diag = error.diag
        return diag.sqlstate, diag.message_primary, diag.message_hint, diag.constraint_name


def test_sql_results_errors_and_stored_rows_match_the_previous_release(
    fresh_database, db_url, environ, tmp_path
):
    with fresh_database("template0") as url:
        migrate_as(of_release(PREVIOUS, environ(url)), tmp_path / "migrate.log")
        with psycopg.connect(url) as old, psycopg.connect(db_url) as new:
            for conn in (old, new):
                conn.execute(
                    "UPDATE webhook_publish_settings SET max_payload_bytes = 1000;"
                    "INSERT INTO webhook_tenants (id, removed_at) VALUES ('gone', now());"
                    "SELECT webhook_publish_json('a.b', '{}', 'same', tenant => 'acme');"
                    "SELECT webhook_publish_json('c.d', '{}', 'other', tenant => 'acme')"
                )
            for call in CALLS:
                _, stored = answer(new, call, USUAL)
                assert len(stored) == 3
                for change in CHANGES:
                    arguments = USUAL | change
                    before = answer(old, call, arguments, "webhook_outboxes")
                    assert answer(new, call, arguments) == before, change
