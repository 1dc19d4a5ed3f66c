"""Repairs that every ``migrate`` runs as the owner role. They lock only what needs repair."""

from datetime import timedelta
from functools import partial
from typing import Any, Final

from psycopg import Connection

from fencepost.store.connections import views_of
from fencepost.store.installation import ddl
from fencepost.store.installation.objects import (
    list_installed_objects,
    list_table_names,
    list_tables_of_later_revisions,
)
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column, fetch_value

_SQL: Final = load_named_statements("repairs.sql")

RESTORE_ADVICE: Final = "if a restore reported errors, repeat it into an empty database"
BOTH_SCHEMAS_ADVICE: Final = "restore a dump that has both of Fencepost's schemas"


def restore_seed_rows_and_triggers(conn: Connection[Any], patience: timedelta) -> None:
    """Restore the seed rows and trigger modes that schema-only dumps and test frameworks lose."""
    conn.execute(_SQL.restore_seed_rows)
    for repair in fetch_column(conn, _SQL.list_trigger_repairs):
        ddl.run_transaction_with_retries(conn, partial(conn.execute, repair), patience)


def describe_damage(
    conn: Connection[Any], schema: str, revision: str, target: str
) -> tuple[str, str] | None:
    """Return the damage that no migration to ``target`` can repair, and what to do about it."""
    tables_due = list_table_names(revision)
    if "webhook_tenant_outbox" in tables_due and fetch_value(conn, _SQL.is_outbox_missing):
        return (
            "the outbox is missing, as after a restore on a server without lz4",
            "dump with pg_dump --no-toast-compression, and restore into an empty database",
        )
    # Before 0.5.0, some tables had no primary key.
    ours = {"ours": tables_due}
    keyless = _SQL.list_tables_without_primary_key
    if revision >= "0103" and (tables := fetch_column(conn, keyless, ours)):
        return (
            f"rows may be doubled, because these tables have no primary key: {', '.join(tables)}",
            RESTORE_ADVICE,
        )
    installed = list_installed_objects(conn, schema, revision)
    # Tenants' views exist since 0034, and later revisions change them.
    if "0034" <= revision < target and not any(each.is_for_tenants for each in installed):
        return f"the schema {views_of(schema)} is missing or empty", BOTH_SCHEMAS_ADVICE
    if tables := list_tables_of_later_revisions(installed, revision):
        return (
            f"a dump was restored over a newer schema, which has left: {', '.join(tables)}",
            RESTORE_ADVICE,
        )
    return None


def list_partitions(conn: Connection[Any]) -> list[str]:
    """Return the names of the trail's partitions, for the revisions up to 0147."""
    return fetch_column(conn, _SQL.list_partitions)
