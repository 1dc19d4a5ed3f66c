"""The rule for a new tenant's id. ``fencepost_address_fault`` applies it to publishing."""

from typing import Any

from psycopg import Connection

from fencepost.errors import InvalidInputError
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value

_SQL = load_named_statements("configuration/tenant_ids.sql")


def refuse_new_id_with_spaces(conn: Connection[Any], tenant: str | None) -> None:
    """Raise InvalidInputError if an id has a space around it, unless its tenant exists."""
    if tenant is None or tenant == tenant.strip():
        return
    if not fetch_value(conn, _SQL.is_existing_tenant, {"id": tenant}):
        raise InvalidInputError("tenant", "tenant must not begin or end with a space")
