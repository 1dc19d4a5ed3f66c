"""Connections of their own, for the use cases that only commands offer."""

from typing import Any

from psycopg import Connection

from fencepost import logs
from fencepost.settings import Settings
from fencepost.store.connections import (
    DatabaseRole,
    connect,
)
from fencepost.store.fleet import Node


def open_cli_connection(settings: Settings, role: DatabaseRole) -> Connection[Any]:
    """Connect to a running database as ``role``, in autocommit mode."""
    if settings.database_url is None:
        raise ValueError("a session needs a database URL")
    logs.set_log_format(settings.log_format)
    return connect(settings.database_url, role=role, schema=settings.schema, name="fencepost cli")


def settings_for_node(settings: Settings, node: Node) -> Settings:
    """Return the settings with another node's address, and the same login."""
    if node.is_here or settings.database_url is None:
        return settings
    return settings.with_database_url(node.url(settings.database_url))
