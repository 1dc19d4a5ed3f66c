"""Runs a query and returns its rows, and asks a session about itself."""

from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, LiteralString, cast

from psycopg import Connection, sql
from psycopg.rows import kwargs_row, scalar_row

from fencepost.store.queries import load_named_statements

_SQL = load_named_statements("rows.sql")
type _SqlQuery = LiteralString | bytes | sql.SQL | sql.Composed
type _SqlParams = Mapping[str, Any] | None
as_dict: Callable[..., dict[str, Any]] = dict


def fetch_one[RowT](
    conn: Connection[Any],
    make: Callable[..., RowT],
    query: _SqlQuery,
    params: _SqlParams = None,
    *,
    binary: bool = False,
    prepare: bool | None = None,
) -> RowT | None:
    """Return the first row as ``fetch_all`` would, or None."""
    with conn.cursor(row_factory=kwargs_row(make), binary=binary) as cur:
        return cur.execute(query, params, prepare=prepare).fetchone()


def fetch_all[RowT](
    conn: Connection[Any],
    make: Callable[..., RowT],
    query: _SqlQuery,
    params: _SqlParams = None,
    *,
    binary: bool = False,
    prepare: bool | None = None,
) -> list[RowT]:
    """Return all rows. ``make``, a class or ``as_dict``, gets each row's columns by name."""
    with conn.cursor(row_factory=kwargs_row(make), binary=binary) as cur:
        return cur.execute(query, params, prepare=prepare).fetchall()


def fetch_column(conn: Connection[Any], query: _SqlQuery, params: _SqlParams = None) -> list[Any]:
    """Return the first column of all rows."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return cur.execute(query, params).fetchall()


def fetch_value(conn: Connection[Any], query: _SqlQuery, params: _SqlParams = None) -> Any | None:  # noqa: ANN401
    """Return the first column of the first row, or None."""
    return next(iter(fetch_column(conn, query, params)), None)


def read_database_time(conn: Connection[Any]) -> datetime:
    """Return the database's current time."""
    return cast("datetime", fetch_value(conn, _SQL.read_database_time))


def is_bound_to_tenant(conn: Connection[Any]) -> bool:
    """Return whether this transaction sees only one tenant's views."""
    return bool(fetch_value(conn, _SQL.is_bound_to_tenant))


def force_index_order(conn: Connection[Any]) -> None:
    """Have this transaction read indexes in order, for queues that outgrow their statistics."""
    conn.execute(_SQL.force_index_order)
