"""The table of events has no CHECK, so each function that a role may call refuses bad values."""

from contextlib import suppress

import psycopg
import pytest

from fencepost.store.access.identities import create_token
from fencepost.store.schema_version import head_revision

TYPE, SIZE = "%(type)s::text", "%(size)s::integer"
ONE = f"gen_random_uuid(), {TYPE}, 'a/b', NULL, {SIZE}, 'k', 'xx', NULL, 'node'"
MANY = (
    f"ARRAY[gen_random_uuid()], ARRAY[{TYPE}], '{{a/b}}', '{{NULL}}', ARRAY[{SIZE}],"
    " '{k}', '{xx}', '{NULL}'"
)
SEALED = {
    "webhook_publish_sealed": ONE,
    "webhook_publish_sealed_for": f"{ONE}, NULL, NULL, NULL",
    "webhook_publish_sealed_many": f"{MANY}, 'node'",
    "webhook_publish_sealed_many_for": f"{MANY}, 'node', '{{NULL}}', NULL, NULL",
    "webhook_relay_events": f"{MANY}, 'node', '{{NULL}}', NULL, NULL, ARRAY[now()], NULL",
    "webhook_publish_calls": f"""%(revision)s,
        concat((SELECT version FROM webhook_catalogue_version)), 'node',
        ARRAY(SELECT id FROM webhook_api_tokens), {MANY}, '{{NULL}}', NULL, NULL""",
    "webhook_publish_test": f"""gen_random_uuid(), {TYPE}, 'a/b', {SIZE}, 'k', 'xx', 'node',
        gen_random_uuid()""",
    "webhook_publish_own": f"""ARRAY[gen_random_uuid()], ARRAY['fencepost.' || {TYPE}],
        ARRAY[{SIZE}], '{{k}}', '{{xx}}', '{{NULL}}', 'node'""",
}
CLEAR = {"webhook_publish": f"{TYPE}, '[]'", "webhook_publish_json": f"{TYPE}, '[]'::jsonb"}
ARGUMENTS = SEALED | CLEAR


@pytest.mark.parametrize("function", ARGUMENTS)
def test_no_function_stores_a_bad_type_or_a_negative_size(conn, function):
    def count_events_after(event_type, size):
        values = {"type": event_type, "size": size, "revision": head_revision()}
        with suppress(psycopg.errors.InvalidParameterValue), conn.transaction():
            conn.execute(f"SELECT {function}({ARGUMENTS[function]})", values)
        return conn.execute("SELECT FROM webhook_events").rowcount

    create_token(conn, "shop", role="operator", tenant=None, actor="test")
    for event_type in ("", "a b", "a..b", "a\n", "a" * 129):
        assert count_events_after(event_type, 2) == 0
    if function in SEALED:
        assert count_events_after("a.b", -1) == 0
    assert count_events_after("a.b", 2) == 1


@pytest.mark.parametrize("role", ["producer", "dashboard", "worker", "tenant"])
def test_no_role_may_change_what_was_checked(conn, role):
    changeable = conn.execute(
        "SELECT name FROM unnest('{event_type, payload_bytes, sealed_by}'::text[]) name"
        " WHERE has_column_privilege(%s, 'webhook_events', name, 'UPDATE')",
        (f"fencepost_{role}",),
    )
    assert changeable.fetchall() == []
