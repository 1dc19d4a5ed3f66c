"""Keeps a command from creating a second tenant whose id is the first one's name."""

from typing import Any

from psycopg import Connection

from fencepost.errors import InvalidInputError
from fencepost.events import TENANT_WILDCARD, check_tenant_id
from fencepost.store.configuration.tenant_names import find_tenants_named
from fencepost.store.configuration.tenants import is_known_tenant


def refuse_name_as_id(conn: Connection[Any], tenant: str | None) -> None:
    """Raise InvalidInputError if no tenant has this id, but one has it as its name."""
    if tenant is None or tenant == TENANT_WILDCARD:
        return
    namesakes = find_tenants_named(conn, check_tenant_id(tenant), limit=1)
    if namesakes and not is_known_tenant(conn, tenant):
        raise InvalidInputError(
            "tenant",
            f"{tenant!r} is the name of tenant {namesakes[0]!r}. Give that id,"
            " or first create another tenant with `fencepost tenant add`.",
        )
