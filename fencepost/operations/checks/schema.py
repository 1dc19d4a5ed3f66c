"""Checks of our tables: their revision, guards, encoding and bloat."""

from collections.abc import Iterator
from typing import Any

from psycopg import Connection

from fencepost.operations.checks.findings import MEGABYTE, DoctorFinding, ok, problem, warning
from fencepost.store.installation import bloat, checks
from fencepost.store.repairs import RESTORE_ADVICE
from fencepost.store.schema_version import current_revision, head_revision


def check_revision_and_triggers(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Report missing guards and rows, and a schema that is newer than this version."""
    current = current_revision(conn) or ""
    needed = head_revision()
    if current > needed:
        yield warning(
            "schema",
            f"it is at {current}, newer than this version needs ({needed}) but compatible",
            "upgrade this installation, too",
        )
    disabled = checks.list_disabled_triggers(conn)
    for trigger in disabled:
        table, _, name = trigger.partition(".")
        yield problem(
            "schema",
            f"the guard {name} on {table} is not always on: illegal states can be written",
            f"ALTER TABLE {table} ENABLE ALWAYS TRIGGER {name}",
        )
    if missing := checks.list_missing_guards(conn):
        message = f"illegal states can be written, because guards are missing: {', '.join(missing)}"
        fix = f"{RESTORE_ADVICE}; otherwise create them again from migrations/schema"
        yield problem("schema", message, fix)
    elif unsigned := checks.count_subscriptions_without_secret(conn):
        message = f"rows are missing: {unsigned:,} of the subscriptions have no signing secret"
        yield problem("schema", message, RESTORE_ADVICE)
    elif not disabled:
        yield ok("schema", f"it is at {current}, its guards are on")


def check_schema_encoding_bloat(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Check how the tables are stored: their schema, their encoding and their bloat."""
    if shared := checks.describe_shared_schema(conn):
        fix = checks.SHARED_SCHEMA_ADVICE
        yield warning("schema", f"it {shared}", fix)
    encoding = conn.info.parameter_status("server_encoding")
    if encoding not in {"UTF8", "SQL_ASCII"}:
        yield warning(
            "database",
            f"its encoding is {encoding}: names and messages with other characters are refused",
            "restore a dump into a database with ENCODING 'UTF8'",
        )
    yield from _check_table_and_index_bloat(conn)


def _check_table_and_index_bloat(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Check for dead rows and oversized indexes."""
    unvacuumed_tables = checks.list_under_vacuumed_tables(conn)
    for table in unvacuumed_tables:
        yield warning(
            "bloat",
            f"{table.name} has {table.dead:,} dead rows and {table.live:,} live ones",
            "end whatever blocks vacuum (see pg_stat_activity, pg_prepared_xacts,"
            f" pg_replication_slots), then: VACUUM {table.name}",
        )
    # Index sizes are misleading until dead rows have been vacuumed.
    bloated_indexes = [] if unvacuumed_tables else checks.list_bloated_indexes(conn)
    for index in bloated_indexes:
        yield warning(
            "bloat",
            f"the index {index.name} takes {index.bytes // MEGABYTE:,} MB, at least 80% of it"
            " bloat",
            f"REINDEX INDEX CONCURRENTLY {index.name}",
        )
    abandoned_indexes = bloat.list_abandoned_indexes(conn)
    for name in abandoned_indexes:
        yield warning(
            "bloat",
            f"an interrupted rebuild has left the index {name}, which slows writes",
            f"DROP INDEX CONCURRENTLY {name}",
        )
    if not (unvacuumed_tables or bloated_indexes or abandoned_indexes):
        yield ok("bloat", "tables and indexes are not bloated")
