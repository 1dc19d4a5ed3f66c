"""The steps with which the revisions in ``migrations/versions`` change the schema."""

import re
from collections.abc import Iterable
from typing import Any, Final, cast

from alembic import op
from psycopg import Connection, sql

from fencepost.deliveries.states import UNDER_LEASE, WAITING, Fact, State, legal_moves
from fencepost.resources import resource_path
from fencepost.store.connections import read_roles, read_single_login, views_of
from fencepost.store.installation import ddl, old_revisions, without_roles
from fencepost.store.roles import USUAL_ROLES
from fencepost.store.rows import fetch_value

_CREATE_INDEX_PATTERN: Final = re.compile(
    r"^CREATE (UNIQUE |)INDEX (\w+) ON (\w+)([^;]+);", re.MULTILINE
)
_IS_INDEX_VALID_SQL: Final = (
    "SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass(%(name)s)"
)


def execute_sql(*names: str) -> Connection[Any]:
    """Run files from ``migrations/sql`` in the revision's transaction; return its connection."""
    conn = cast("Connection[Any]", op.get_bind().connection.driver_connection)
    ddl.limit_lock_waits(conn)
    schema = _schema_being_migrated()
    # Early revisions grant to the usual roles by name. For any others, grants.toml does that later.
    has_usual_roles = read_roles(conn, schema) == USUAL_ROLES and not read_single_login(
        conn, schema
    )
    for name in names:
        statements = (resource_path("migrations") / "sql" / name).read_bytes()
        if not has_usual_roles:
            statements = old_revisions.omit_grants(statements)
        conn.execute(statements)
    return conn


def _schema_being_migrated() -> str:
    return op.get_context().version_table_schema or "public"


def build_indexes(conn: Connection[Any], name: str) -> None:
    """Commit, and build the missing indexes of a file from ``migrations/sql`` concurrently."""
    text = (resource_path("migrations") / "sql" / name).read_text(encoding="utf-8")
    for unique, index, table, definition in _CREATE_INDEX_PATTERN.findall(text):
        build_index(conn, index, table, definition, is_unique=bool(unique))


def build_index(
    conn: Connection[Any], index: str, table: str, definition: str, *, is_unique: bool = False
) -> None:
    """Commit, then build an index concurrently unless a valid one exists."""
    conn.commit()
    conn.autocommit = True
    try:
        if fetch_value(conn, _IS_INDEX_VALID_SQL, {"name": index}):
            return
        # Index an empty table without CONCURRENTLY, which would wait for the application's
        # transactions.
        size = fetch_value(conn, "SELECT pg_relation_size(%(table)s)", {"table": table})
        concurrently = "CONCURRENTLY" if size else ""
        lock_timeout = "30s" if size else ddl.LOCK_TIMEOUT
        conn.execute("SELECT set_config('lock_timeout', %s, false)", (lock_timeout,))
        # Drop the invalid index that a failed build may have left.
        conn.execute(f"DROP INDEX {concurrently} IF EXISTS {index}".encode())
        kind = "UNIQUE INDEX" if is_unique else "INDEX"
        conn.execute(f"CREATE {kind} {concurrently} {index} ON {table} {definition}".encode())
    finally:
        if not conn.closed:
            conn.autocommit = False


def execute_in_views(name: str) -> None:
    """Run a file that defines tenants' views, with their schema first in the search path.

    In the file, a name refers to the tenants' view if that exists, and otherwise to the table. To
    replace a view, name its table with the schema, which is ``(current_schemas(false))[2]``.
    """
    conn = execute_sql()
    schema = _schema_being_migrated()
    without_roles.unhide_tables(conn, schema)
    views = views_of(schema)
    path = fetch_value(conn, "SHOW search_path")
    set_path = "SELECT set_config('search_path', %s, true)"
    conn.execute(set_path, (f"{sql.Identifier(views).as_string()}, {path}",))
    execute_sql(name)
    conn.execute(set_path, (path,))


def _quoted_sql_list(values: Iterable[str]) -> str:
    return ", ".join(f"'{word}'" for word in sorted(values))


def legal_transition_strings() -> list[str]:
    """Return the legal transitions as ``FROM>TO+ROWS``, the form that the trigger compares."""
    return sorted(f"{origin}>{to}+{rows}" for (origin, to), rows in legal_moves().items())


def state_lists() -> bytes:
    """Return the DDL of the function that gives triggers the legal states and transitions.

    A change to ``states.TRANSITIONS`` needs a migration that runs this again; a test checks that.
    """
    template = (resource_path("migrations") / "sql" / "0097_state_lists.sql").read_text("utf-8")
    return template.format(
        moves=_quoted_sql_list(legal_transition_strings()),
        states=_quoted_sql_list(State),
        trail=_quoted_sql_list([*State, *Fact]),
        held=_quoted_sql_list(UNDER_LEASE),
        unfinished=_quoted_sql_list(WAITING | UNDER_LEASE),
    ).encode()
