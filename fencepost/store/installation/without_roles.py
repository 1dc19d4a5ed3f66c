"""An installation whose one login can neither create nor use our roles, and owns everything.

No right then keeps a bound request from the tables that have no tenants' view. So in the schema of
those views, which comes first in the request's search path, an empty composite type has the name
of each such table. A query of it fails. One more type marks the installation: see ``single_login``
in ``conditions.sql``.

Nothing but our code keeps such a request from changing rows that it may only read, or from calling
an operator's function.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from psycopg import Connection, sql

from fencepost.store.connections import views_of
from fencepost.store.installation.objects import SchemaObject
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column

_SQL: Final = load_named_statements("installation/objects.sql")
_MARK: Final = "fencepost_without_roles"


def mark(conn: Connection[Any], schema: str) -> None:
    """Record that the installation belongs to the current user, and has no roles."""
    _create_types(conn, schema, {_MARK} - _list_types(conn, schema))


def unmark(conn: Connection[Any], schema: str) -> None:
    """Drop the mark and the types that hide tables."""
    _drop_types(conn, schema, _list_types(conn, schema))


def list_unhidden_tables(
    conn: Connection[Any], schema: str, objects: Sequence[SchemaObject]
) -> set[str]:
    """Return the tables, views and sequences that a bound request could read whole."""
    relations = [each for each in objects if each.is_relation and not each.has_roles]
    views = {each.name for each in relations if each.is_for_tenants}
    return {each.name for each in relations} - views - _list_types(conn, schema)


def hide_tables(conn: Connection[Any], schema: str, objects: Sequence[SchemaObject]) -> None:
    """Hide from bound requests whatever has no view."""
    _create_types(conn, schema, list_unhidden_tables(conn, schema, objects))


def unhide_tables(conn: Connection[Any], schema: str) -> None:
    """Free the tables' names, for a transaction that defines views and then hides the rest."""
    _drop_types(conn, schema, _list_types(conn, schema) - {_MARK})


def _list_types(conn: Connection[Any], schema: str) -> set[str]:
    return set(fetch_column(conn, _SQL.list_empty_types, {"views": views_of(schema)}))


def _create_types(conn: Connection[Any], schema: str, names: Iterable[str]) -> None:
    for name in sorted(names):
        conn.execute(sql.SQL("CREATE TYPE {} AS ()").format(sql.Identifier(views_of(schema), name)))


def _drop_types(conn: Connection[Any], schema: str, names: Iterable[str]) -> None:
    if types := [sql.Identifier(views_of(schema), name) for name in sorted(names)]:
        conn.execute(sql.SQL("DROP TYPE {}").format(sql.SQL(", ").join(types)))
