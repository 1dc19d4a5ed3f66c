"""Removing Fencepost from a database."""

from typing import Any

from psycopg import Connection

from fencepost.errors import SchemaError
from fencepost.settings import Settings
from fencepost.store.connections import take_role
from fencepost.store.installation import ddl, uninstall
from fencepost.store.installation.grants import list_misowned_objects
from fencepost.store.installation.migration_lock import connect_with_migration_lock
from fencepost.store.installation.objects import SchemaObject, list_installed_objects
from fencepost.store.schema_version import (
    MISSING_GRANTS_MESSAGE,
    check_schema_compatible,
    head_revision,
)


def list_objects_to_drop(conn: Connection[Any], schema: str) -> list[SchemaObject]:
    """Return the installed objects, or raise if the installation cannot be removed."""
    check_schema_compatible(conn)
    objects = list_installed_objects(conn, schema, head_revision())
    if list_misowned_objects(objects):
        raise SchemaError(MISSING_GRANTS_MESSAGE)
    return objects


def drop_installation(settings: Settings, schema: str, *, is_forced: bool) -> list[str]:
    """Drop the objects, then the schemas and roles. Return a sentence for each that stays."""
    url = settings.database_url or ""
    with connect_with_migration_lock(url, schema, ddl.TOTAL_LOCK_RETRY_TIME) as conn:
        take_role(conn, "owner", schema)
        objects = list_objects_to_drop(conn, schema)
        uninstall.drop_installed_objects(conn, schema, objects, is_forced=is_forced)
        roles = objects[0].roles if objects[0].has_roles else None
        return uninstall.drop_schemas_and_roles(conn, schema, roles)
