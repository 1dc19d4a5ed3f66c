"""Connections of their own, for the use cases that only commands offer."""

from typing import Any

from psycopg import Connection

from fencepost import logs
from fencepost.settings import Settings
from fencepost.store.connections import DatabaseRole, connect


def open_cli_connection(settings: Settings, role: DatabaseRole) -> Connection[Any]:
    """Connect to a running database as ``role``, in autocommit mode."""
    if settings.database_url is None:
        raise ValueError("a session needs a database URL")
    logs.set_log_format(settings.log_format)
    return connect(settings.database_url, role=role, schema=settings.schema, name="fencepost cli")
