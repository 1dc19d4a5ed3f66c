"""Rules for every database object, read from the system catalogue so that new ones are covered."""

import pytest

from fencepost.store.installation import grants
from fencepost.store.installation.objects import list_installed_objects
from fencepost.store.schema_version import head_revision

pytestmark = pytest.mark.quick

OPEN_TO_PUBLIC = """
    fencepost_has_wildcard fencepost_is_replicating fencepost_is_short_text fencepost_is_tenant
    fencepost_now fencepost_owns_replay fencepost_owns_subscription fencepost_pause_reason
    fencepost_summary_without_code fencepost_tenant fencepost_took_type fencepost_uuid7
    fencepost_uuid7_floor webhook_refuse_change webhook_refuse_move
    fencepost_is_event_type fencepost_takes_type webhook_is_worker_asleep webhook_states
    webhook_is_illegal_move webhook_is_illegal_start fencepost_patterns fencepost_stable_clock
    fencepost_is_test fencepost_is_misdated fencepost_merged_bucket fencepost_require_served
    fencepost_has_outcome fencepost_names_app_events webhook_outcome
"""


def test_every_table_can_be_replicated(conn):
    tables = conn.execute(
        "SELECT c.relname, c.relpersistence = 'p' AND c.relreplident = 'd'"
        " AND EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary)"
        " FROM pg_class c WHERE c.relowner = 'fencepost_owner'::regrole AND c.relkind IN ('r', 'p')"
    ).fetchall()
    assert len(tables) > 70
    assert [name for name, has_identity in tables if not has_identity] == []


def test_every_id_sequence_has_a_trigger_to_advance_it_on_a_subscriber(conn):
    numbered = conn.execute(
        "SELECT attrelid::regclass::text FROM pg_attribute WHERE attidentity <> '' UNION"
        " SELECT adrelid::regclass::text FROM pg_attrdef"
        " WHERE pg_get_expr(adbin, adrelid) LIKE '%nextval%'"
    )
    followed = conn.execute(
        "SELECT tgrelid::regclass::text FROM pg_trigger"
        " WHERE tgfoid = 'webhook_follow_sequence'::regproc AND tgenabled IN ('R', 'A')"
    )
    assert set(followed) == {*numbered, ("webhook_deliveries",)}


def test_public_may_execute_only_listed_functions_and_no_security_definer(conn):
    functions = conn.execute(
        "SELECT proname, prosecdef FROM pg_proc WHERE proowner = 'fencepost_owner'::regrole"
        " AND has_function_privilege('public', oid, 'EXECUTE')"
    )
    assert set(functions) == {(name, False) for name in OPEN_TO_PUBLIC.split()}


def test_no_table_is_open_to_public(conn):
    assert not conn.execute(
        "SELECT relname FROM pg_class WHERE relowner = 'fencepost_owner'::regrole"
        " AND has_any_column_privilege('public', oid, 'SELECT, INSERT, UPDATE')"
    ).fetchall()


def test_every_object_in_the_declared_grants_exists(conn):
    assert (
        grants.list_missing_schema_objects(list_installed_objects(conn, "public", head_revision()))
        == []
    )


def test_every_object_is_recognised_under_another_owner(superuser):
    objects = list_installed_objects(superuser, "public", head_revision())
    before = {each.address for each in objects}
    for each in objects:
        if not each.is_identity:
            superuser.execute(f"ALTER {each.kind} {each.address} OWNER TO postgres")
    superuser.execute("CREATE TABLE webhook_logs (id serial)")
    assert {
        each.address for each in list_installed_objects(superuser, "public", head_revision())
    } == before
