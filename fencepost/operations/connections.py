"""Connections of their own, for the use cases that only commands offer."""

from __future__ import annotations

from abc import abstractmethod
from contextlib import AbstractContextManager
from typing import Any

from psycopg import Connection

from fencepost import logs
from fencepost.operations.context import OperationContext
from fencepost.settings import Settings
from fencepost.store.connections import (
    DatabaseRole,
    connect,
)
from fencepost.store.fleet import Node, read_fleet
from fencepost.store.fleet.nodes import NodeConnections, open_node_connections


class CommandContext(OperationContext):
    """A command's context. Its connections are in autocommit mode, and stay open until it ends."""

    @abstractmethod
    def connect_to_all_nodes(self) -> NodeConnections:
        """Connect to every node, for the commands that manage the fleet itself."""


def open_cli_connection(settings: Settings, role: DatabaseRole) -> Connection[Any]:
    """Connect to a running database as ``role``, in autocommit mode."""
    if settings.database_url is None:
        raise ValueError("a session needs a database URL")
    logs.set_log_format(settings.log_format)
    return connect(settings.database_url, role=role, schema=settings.schema, name="fencepost cli")


def open_fleet_connections(
    conn: Connection[Any], settings: Settings, role: DatabaseRole
) -> AbstractContextManager[NodeConnections]:
    """Connect to every node of the fleet that ``conn`` belongs to, without a context."""
    return open_node_connections(
        read_fleet(conn),
        conn,
        lambda node: open_cli_connection(settings_for_node(settings, node), role),
    )


def settings_for_node(settings: Settings, node: Node) -> Settings:
    """Return the settings with another node's address, and the same login."""
    if node.is_here or settings.database_url is None:
        return settings
    return settings.with_database_url(node.url(settings.database_url))
