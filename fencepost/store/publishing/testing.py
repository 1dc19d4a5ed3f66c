"""Preparing and emptying the database of an application's tests."""

import re
from typing import Any, Final

import psycopg
from psycopg import sql

from fencepost.errors import ConflictError, SettingsError
from fencepost.store.connections import connect, connect_without_role, find_schema
from fencepost.store.installation.migration import migrate
from fencepost.store.queries import load_named_statements
from fencepost.store.relay.outbox import outbox_table_ddl
from fencepost.store.rows import fetch_value

_SQL: Final = load_named_statements("publishing/testing.sql")
_RESET_BLOCKED_MESSAGE: Final = (
    "An open transaction is using the events: end it before testing.reset()."
)
_TEST_DB_NAME_PATTERN: Final = re.compile(r"(?<![a-z])(py)?test(s|ing|db)?(?![a-z])", re.IGNORECASE)


def migrate_test_database(url: str, schema: str | None) -> None:
    """Migrate, and mark the database for tests if Fencepost is new in it or its name says test."""
    with connect_without_role(url) as conn:
        schema = schema or find_schema(conn)
        is_new = not fetch_value(conn, _SQL.is_installed, {"schema": schema})
        is_for_tests = is_new or _TEST_DB_NAME_PATTERN.search(conn.info.dbname)
    migrate(url, schema)
    if is_for_tests:
        with connect(url, role="owner", schema=schema) as conn:
            conn.execute(_SQL.mark_as_test_database)


def delete_all_events_in_test_db(url: str, schema: str | None) -> None:
    """Delete all events of a test database, and every row that refers to an event or delivery."""
    with connect_without_role(url) as conn:
        schema = schema or find_schema(conn)
        if not fetch_value(conn, _SQL.is_test_database, {"schema": schema}):
            raise _not_test_database_error(conn)
    try:
        with connect(url, role="owner", schema=schema) as conn, conn.transaction():
            conn.execute("SET LOCAL lock_timeout = '5s'")
            conn.execute(_SQL.disable_guard_triggers)
            for (table,) in conn.execute(_SQL.list_tables_of_events).fetchall():
                conn.execute(sql.SQL(_SQL.empty_table).format(table=sql.Identifier(table)))
            conn.execute(_SQL.enable_guard_triggers)
    except psycopg.errors.LockNotAvailable as error:
        raise ConflictError(_RESET_BLOCKED_MESSAGE) from error


def install_outbox(url: str, schema: str) -> None:
    """Create a missing outbox table. Mark it for tests if new, or in a database named for tests."""
    with connect_without_role(url) as conn, conn.transaction():
        conn.execute(_SQL.lock_outbox_installation)
        is_new = not fetch_value(conn, _SQL.has_outbox, {"schema": schema})
        if not fetch_value(conn, _SQL.has_schema, {"schema": schema}):
            conn.execute(sql.SQL(_SQL.create_schema).format(schema=sql.Identifier(schema)))
        if is_new:
            conn.execute(outbox_table_ddl(schema).encode())
        if is_new or _TEST_DB_NAME_PATTERN.search(conn.info.dbname):
            conn.execute(sql.SQL(_SQL.mark_as_test_outbox).format(schema=sql.Identifier(schema)))


def reset_outbox(url: str, schema: str) -> None:
    """Delete all rows of an outbox table that is marked as being for tests."""
    try:
        with connect_without_role(url) as conn, conn.transaction():
            if not fetch_value(conn, _SQL.is_test_outbox, {"schema": schema}):
                raise _not_test_database_error(conn)
            conn.execute("SET LOCAL lock_timeout = '5s'")
            table = sql.Identifier(schema, "fencepost_outbox")
            conn.execute(sql.SQL(_SQL.empty_table).format(table=table))
    except psycopg.errors.LockNotAvailable as error:
        raise ConflictError(_RESET_BLOCKED_MESSAGE) from error


def _not_test_database_error(conn: psycopg.Connection[Any]) -> SettingsError:
    return SettingsError(
        f"Nothing was deleted: {conn.info.dbname} is not a test database until"
        " testing.install(connection) marks it. That marks only one that has no Fencepost"
        " yet, or the word test in its name."
    )
