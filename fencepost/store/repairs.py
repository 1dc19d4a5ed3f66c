"""Repairs that every ``migrate`` runs as the owner role. They lock only what needs repair."""

from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final

from psycopg import Connection, errors

from fencepost.store.connections import views_of
from fencepost.store.installation import ddl, old_revisions
from fencepost.store.installation.objects import list_installed_objects, list_table_names
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column, fetch_value
from fencepost.store.schema_version import current_revision, head_revision, revision_from_pg_catalog

_SQL: Final = load_named_statements("repairs.sql")

RESTORE_ADVICE: Final = "if a restore reported errors, repeat it into an empty database"
BOTH_SCHEMAS_ADVICE: Final = "restore a dump that has both of Fencepost's schemas"


def restore_seed_rows(conn: Connection[Any]) -> None:
    """Insert the rows that a new database lacks, and that dumps and test frameworks can lose."""
    conn.execute(_SQL.restore_seed_rows)


def restore_trigger_modes(conn: Connection[Any], patience: timedelta) -> None:
    """Restore the trigger modes that data-only restores and test frameworks reset."""
    for repair in fetch_column(conn, _SQL.list_trigger_repairs):
        ddl.run_transaction_with_retries(conn, partial(conn.execute, repair), patience)


def describe_failed_restore(conn: Connection[Any], schema: str) -> tuple[str, str] | None:
    """Return what a restore with errors has left, and what to do. This needs no grants."""
    revisions = [revision_from_pg_catalog(conn)]
    with suppress(errors.InsufficientPrivilege):
        revisions.append(current_revision(conn))
    revision = max(filter(None, revisions), default=None)
    return _describe_damage(conn, schema, revision) if revision else None


def _describe_damage(conn: Connection[Any], schema: str, revision: str) -> tuple[str, str] | None:
    """Return the damage that no migration can repair, and what to do about it."""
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
    if revision >= head_revision():
        return None
    installed = list_installed_objects(conn, schema, revision)
    # Tenants' views exist since 0034, and later revisions change them.
    if revision >= "0034" and not any(each.is_for_tenants for each in installed):
        return f"the schema {views_of(schema)} is missing or empty", BOTH_SCHEMAS_ADVICE
    later = old_revisions.list_tables_created_after(revision)
    if tables := [each.name for each in installed if each.name in later and each.kind == "TABLE"]:
        return (
            f"a dump was restored over a newer schema, which has left: {', '.join(tables)}",
            RESTORE_ADVICE,
        )
    return None


def list_partitions(conn: Connection[Any]) -> list[str]:
    """Return the names of the trail's partitions, for the revisions up to 0147."""
    return fetch_column(conn, _SQL.list_partitions)
