"""Reads what a source's catalog says about its outbox table."""

from collections.abc import Callable, Collection
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.relay.inspection.access import ANONYMOUS_ROLES
from fencepost.relay.inspection.facts import MAX_NAMES, Column, Grant, Hazard, Policy, Table
from fencepost.store.queries import load_named_statements

_SQL: Final = load_named_statements("relay/inspection.sql")

RunStatement = Callable[..., list[Any]]


def read_write_mode(run: RunStatement) -> tuple[bool, bool]:
    """Return whether the server is a standby, and whether the login's transactions only read."""
    ((is_standby, is_read_only),) = run(_SQL.read_write_mode)
    return is_standby, is_read_only


def read_table(run: RunStatement, schema: str, *, with_all_roles: bool) -> Table | None:
    """Return the table's facts, or None if it is missing. Anonymous roles are always included."""
    found = _fetch(run, _SQL.read_table, schema=schema)
    if not found:
        return None
    oid = found[0]["oid"]
    anonymous = list(ANONYMOUS_ROLES)
    names = None if with_all_roles else anonymous
    hazards = _fetch(run, _SQL.list_hazards, oid=oid, anonymous=anonymous)
    return Table(
        **found[0],
        schema=schema,
        columns={row["name"]: Column(**row) for row in _fetch(run, _SQL.list_columns, oid=oid)},
        policies=[Policy(**row) for row in _fetch(run, _SQL.list_policies, oid=oid)],
        hazards=[Hazard(**row) for row in hazards],
        grants=[Grant(**row) for row in _fetch(run, _SQL.list_grants, oid=oid, names=names)],
    )


def list_other_schemas(run: RunStatement, table: Table, relayed: Collection[str]) -> list[str]:
    """Return the first few schemas that have an outbox table too, and are not ``relayed``."""
    params = {"oid": table.oid, "relayed": list(relayed), "limit": MAX_NAMES + 1}
    return sorted(row["name"] for row in _fetch(run, _SQL.list_other_schemas, **params))


def list_relayed_schemas(conn: Connection[Any], source_id: UUID) -> list[str]:
    """Return the schemas of all sources at this source's address, from Fencepost's database."""
    return [schema for (schema,) in conn.execute(_SQL.list_relayed_schemas, {"id": source_id})]


def _fetch(run: RunStatement, statement: str, **params: object) -> list[dict[str, Any]]:
    return [row for (row,) in run(f"SELECT to_json(found) FROM ({statement}) found", **params)]
