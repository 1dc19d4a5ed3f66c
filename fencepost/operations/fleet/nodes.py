"""Connecting to all nodes of a fleet, and reading their state."""

from contextlib import AbstractContextManager, suppress
from typing import Any, Final

from psycopg import Connection

from fencepost.errors import NodeUnreachableError
from fencepost.operations.connections import open_cli_connection, settings_for_node
from fencepost.operations.context import OperationContext
from fencepost.settings import Settings
from fencepost.store.connections import DatabaseRole
from fencepost.store.fleet import Node, read_fleet
from fencepost.store.fleet.nodes import (
    NodeConnections,
    NodeHealth,
    NodeProblemKind,
    ReplicationSlot,
    SelfReportedNodeStatus,
    open_node_connections,
    read_replication_slots,
    read_status,
)

ADVICE_BY_PROBLEM: Final = {
    NodeProblemKind.AWAY: (
        "The dashboard can neither read its data nor publish for its tenants. Check its server,"
        " and that the dashboard's login can reach its address."
    ),
    NodeProblemKind.SLOT_LOST: (
        "It gets no changes. Repair it by running `fencepost node add` again."
    ),
    NodeProblemKind.STALE: (
        "It holds the webhooks that an edit concerns until that arrives. Check that it can reach"
        " the owner, and look for replication errors in its server's log."
    ),
    NodeProblemKind.MOVE_STALLED: (
        "The tenant may be unable to publish or send. Run `fencepost tenant move` again. Workers"
        " end such a move only if their login has the role fencepost_owner; see their log."
    ),
    NodeProblemKind.NO_WORKERS: (
        "Nothing on it is delivered. Start `fencepost worker` with its address."
    ),
    NodeProblemKind.WAL_RETAINED: (
        "The owner's disk fills until it catches up. Bring it back, or remove it with"
        " `fencepost node remove`."
    ),
}


def open_fleet_connections(
    conn: Connection[Any], settings: Settings, role: DatabaseRole
) -> AbstractContextManager[NodeConnections]:
    """Connect to every node of the fleet that ``conn`` belongs to, for a command."""
    return open_node_connections(
        read_fleet(conn),
        conn,
        lambda node: open_cli_connection(settings_for_node(settings, node), role),
    )


def read_health_of_nodes(ctx: OperationContext) -> list[NodeHealth]:
    """Return each node's state, with the owner first. A single database has no nodes."""
    fleet = ctx.fleet
    statuses: dict[Node | None, SelfReportedNodeStatus] = {}
    slots: dict[str, ReplicationSlot] = {}

    def read_node_status(conn: Connection[Any]) -> None:
        node = ctx.current_node
        statuses[node] = read_status(conn)
        if node == fleet.owner:
            slots.update(read_replication_slots(conn, fleet))

    if fleet:
        with suppress(NodeUnreachableError):
            ctx.run_on_each_node(read_node_status)
    return [NodeHealth(node, statuses.get(node), slots.get(node.name)) for node in fleet]
