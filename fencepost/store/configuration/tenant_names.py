"""Reads tenants' names. Most commands do, so this imports little."""

from collections.abc import Iterable
from typing import Any

from psycopg import Connection

from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column

_SQL = load_named_statements("configuration/tenant_names.sql")


def read_tenant_names(conn: Connection[Any], ids: Iterable[str | None]) -> dict[str, str]:
    """Return the names of those of these tenants that have one."""
    wanted = list({id_ for id_ in ids if id_})
    return dict(conn.execute(_SQL.read_tenant_names, {"ids": wanted}).fetchall()) if wanted else {}


def read_tenant_name(conn: Connection[Any], id_: str | None) -> str | None:
    """Return a tenant's name, if there is a tenant and it has one."""
    return read_tenant_names(conn, [id_]).get(id_ or "")


def find_tenants_named(conn: Connection[Any], name: str, *, limit: int) -> list[str]:
    """Return the ids of the tenants that have this name, in any case."""
    return fetch_column(conn, _SQL.find_tenants_named, {"name": name, "limit": limit})
