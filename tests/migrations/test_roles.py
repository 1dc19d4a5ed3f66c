"""Each database role has only the privileges that its program needs."""

import uuid
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from psycopg import Connection, sql
from psycopg.conninfo import make_conninfo

from fencepost.local.postgres import EmbeddedServer
from fencepost.store.installation.migration import migrate
from fencepost.store.roles import USUAL_ROLES

WORKER = {
    "DELETE": {
        "webhook_answers",
        "webhook_alerts",
        "webhook_bodies",
        "webhook_dead_groups",
        "webhook_incident_steps",
        "webhook_incidents",
        "webhook_keyless_deliveries",
        "webhook_mail",
        "webhook_notices",
        "webhook_outcomes",
        "webhook_refused_rows",
        "webhook_releases",
        "webhook_replay_outcomes",
        "webhook_replay_queue",
        "webhook_rollup_sums",
        "webhook_rollups",
        "webhook_slowdowns",
        "webhook_source_erasures",
        "webhook_source_refusals",
        "webhook_tenant_outbox",
        "webhook_unchecked_events",
        "webhook_workers",
    },
    "INSERT": {
        "webhook_alerts",
        "webhook_bodies",
        "webhook_dead_groups",
        "webhook_dead_letter_mail",
        "webhook_deliveries",
        "webhook_delivery_attempts",
        "webhook_fenced_writes",
        "webhook_filtered",
        "webhook_incident_steps",
        "webhook_incidents",
        "webhook_keyless_deliveries",
        "webhook_mail",
        "webhook_notices",
        "webhook_operator_actions",
        "webhook_payloads",
        "webhook_published_types",
        "webhook_hashed_references",
        "webhook_reference_hashes",
        "webhook_source_marks",
        "webhook_source_refusals",
        "webhook_reference_keys",
        "webhook_refused_rows",
        "webhook_releases",
        "webhook_replay_queue",
        "webhook_responses",
        "webhook_rollup_sums",
        "webhook_rollups",
        "webhook_routes",
        "webhook_schema_findings",
        "webhook_settings",
        "webhook_slowdowns",
        "webhook_unchecked_events",
        "webhook_workers",
        "webhook_wrapped_keys",
    },
    # UPDATE is granted only on single columns.
    "UPDATE": set(),
}
"""The worker's rights to change whole tables."""

SECRETS = {
    "webhook_users",
    "webhook_sessions",
    "webhook_login_links",
    "webhook_api_tokens",
    "webhook_tenant_sessions",
    "webhook_login_failures",
    "webhook_responses",
}
"""Tables with credentials or receivers' responses, which workers must not read."""


def rights(conn: Connection[Any], role: str, right: str) -> set[str]:
    rows = conn.execute(
        "SELECT table_name FROM information_schema.role_table_grants"
        " WHERE grantee = %s AND privilege_type = %s",
        (f"fencepost_{role}", right),
    )
    return {row[0] for row in rows}


@pytest.mark.parametrize("right", sorted(WORKER))
def test_worker_role_has_exactly_the_listed_write_privileges(
    superuser: Connection[Any], right: str
) -> None:
    assert rights(superuser, "worker", right) == WORKER[right]


def test_worker_role_cannot_update_a_deliverys_identity_columns(superuser: Connection[Any]) -> None:
    rows = superuser.execute(
        "SELECT column_name FROM information_schema.columns WHERE table_name = 'webhook_deliveries'"
        " EXCEPT SELECT column_name FROM information_schema.role_column_grants"
        "  WHERE grantee = 'fencepost_worker' AND table_name = 'webhook_deliveries'"
        "    AND privilege_type = 'UPDATE'"
    )
    assert {row[0] for row in rows} == {
        "id", "event_id", "subscription_id", "event_type", "created_at", "position", "tenant",
    }  # fmt: skip


def test_worker_role_cannot_read_credentials_or_responses(superuser: Connection[Any]) -> None:
    assert not rights(superuser, "worker", "SELECT") & SECRETS


def test_a_tenant_has_rights_on_its_views_alone(superuser: Connection[Any]) -> None:
    rows = superuser.execute(
        "SELECT DISTINCT relnamespace::regnamespace::text, relkind::text FROM pg_class"
        " WHERE relname ~ '^(webhook|fencepost)_'"
        "   AND (has_any_column_privilege('fencepost_tenant', oid, 'SELECT, INSERT, UPDATE')"
        "        OR has_table_privilege('fencepost_tenant', oid, 'DELETE'))"
    )
    assert rows.fetchall() == [("public_fencepost_tenant", "v")]


def test_no_program_role_may_truncate_a_table(superuser: Connection[Any]) -> None:
    for role in ("worker", "dashboard", "producer", "tenant"):
        assert rights(superuser, role, "TRUNCATE") == set()


def test_each_role_may_execute_only_its_listed_security_definer_functions(
    superuser: Connection[Any],
) -> None:
    allowed = {
        "worker": {
            "webhook_join_environment", "webhook_expire_events", "webhook_expire_trail",
            "webhook_is_restored",
            "webhook_oldest_transaction",
            "webhook_publish_own", "webhook_erase_removed",
            "webhook_prune_actions", "webhook_prune_discards", "webhook_prune_replays",
            "webhook_prune_tokens", "webhook_correct_future_times",
            "webhook_relay_events", "webhook_drop_unfinished_index", "webhook_withdraw_stopped",
        },
        "producer": {
            "webhook_payload_keys", "webhook_publish", "webhook_publish_sealed",
            "webhook_publish_json", "webhook_publish_sealed_many", "webhook_worker_keys",
            "webhook_publish_sealed_for", "webhook_publish_sealed_many_for",
            "webhook_publish_refusal", "webhook_refusing_schema", "webhook_is_key_used",
            "webhook_is_compressing",
        },
        "tenant": {
            "webhook_payload_keys", "webhook_worker_keys", "webhook_publish_test",
            "webhook_publish_sealed_many_for", "webhook_refusing_schema", "webhook_is_key_used",
            "webhook_listen", "webhook_closed_types",
            "webhook_closed_periods", "webhook_read_environment", "webhook_has_older_publisher",
            "webhook_is_restored", "webhook_is_withheld", "webhook_withdraw_from",
            "webhook_is_compressing", "webhook_set_portal_contact", "webhook_tenant_since",
        },
    }  # fmt: skip
    allowed["worker"] |= {
        "webhook_arrange_buckets",
        "webhook_count_outcomes",
        "webhook_closed_types",
        "webhook_closed_periods",
        "webhook_has_older_publisher",
    }
    allowed["dashboard"] = allowed["producer"] | {
        "webhook_publish_test",
        "webhook_erase_removed",
        "webhook_publish_calls",
        "webhook_set_portal_contact",  # as a member of the tenants' role
        "webhook_tenant_since",
        "webhook_is_withheld",
        "webhook_withdraw_from",
        "webhook_read_environment",
        "webhook_is_restored",
        "webhook_oldest_transaction",
        "webhook_listen",
        "webhook_closed_periods",
        "webhook_has_older_publisher",
        "webhook_closed_types",
    }
    for role in ("worker", "dashboard", "tenant"):
        allowed[role].add("webhook_held_types")
    for role, expected in allowed.items():
        rows = superuser.execute(
            "SELECT proname FROM pg_proc WHERE prosecdef AND proname LIKE 'webhook%%'"
            "   AND has_function_privilege(%s, oid, 'EXECUTE')",
            (f"fencepost_{role}",),
        )
        assert {row[0] for row in rows} == expected


@pytest.fixture
def shop(server: EmbeddedServer) -> Iterator[str]:
    """An application's database, with another role's table in the same schema."""
    name = f"shop_{uuid.uuid4().hex}"
    with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as conn:
        conn.execute(sql.SQL("CREATE DATABASE {} OWNER fencepost").format(sql.Identifier(name)))
        with psycopg.connect(server.superuser_url(name)) as inside:
            inside.execute("CREATE TABLE customers (name text, card text)")
        yield name
        conn.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))


@pytest.mark.slow
def test_no_role_can_read_application_tables_in_the_same_schema(
    server: EmbeddedServer, shop: str
) -> None:
    migrate(server.url().replace("/fencepost?", f"/{shop}?"))
    with psycopg.connect(server.superuser_url(shop)) as conn:
        for role in ("owner", "worker", "dashboard", "producer", "tenant"):
            row = conn.execute(
                "SELECT has_table_privilege(%s, 'customers', 'SELECT')", (f"fencepost_{role}",)
            ).fetchone()
            assert row == (False,)


@pytest.mark.slow
@pytest.mark.usefixtures("template")
def test_migrate_needs_no_createrole_when_the_roles_exist(
    server: EmbeddedServer, shop: str
) -> None:
    with psycopg.connect(server.superuser_url(shop), autocommit=True) as conn:
        conn.execute(f"CREATE ROLE {shop} IN ROLE {', '.join(USUAL_ROLES.for_logins)}")
        conn.execute(f"ALTER DATABASE {shop} OWNER TO {shop}")
        migrate(make_conninfo(server.superuser_url(shop), options=f"-c role={shop}"))
        conn.execute(f"REASSIGN OWNED BY {shop} TO fencepost; DROP OWNED BY {shop}")
        conn.execute(f"DROP ROLE {shop}")
