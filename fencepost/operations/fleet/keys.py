"""Keeping the listing and rotation of keys complete in a fleet."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from psycopg import Connection

from fencepost.errors import ConflictError
from fencepost.operations.context import OperationContext
from fencepost.operations.fleet.nodes import open_fleet_connections
from fencepost.store.fleet import REPLICATION_TIMEOUT_SECONDS, write_replication_mark
from fencepost.store.fleet.nodes import NodeConnections, read_resident_tenants


@contextmanager
def connect_to_all_databases(
    ctx: OperationContext,
) -> Iterator[tuple[Sequence[Connection[Any]], Callable[[], None]]]:
    """Switch to the owner, and yield a connection to every database, the owner's first.

    Also yields a function that waits until all of them have the owner's changes. Raises if a tenant
    moves, since its rows could then be missed on both nodes.
    """
    with open_fleet_connections(ctx.conn, ctx.settings, "owner") as nodes:
        ctx.switch_to_owner_node()
        nodes.require_all_reachable("it may need any of the keys")
        before = _read_node_tenant_pairs(nodes)
        yield (
            list(nodes.conns.values()) or [ctx.conn],
            partial(_wait_for_replication, ctx.conn, nodes),
        )
        if moved := before - _read_node_tenant_pairs(nodes):
            raise ConflictError(f"tenant {min(moved)[1]!r} has moved meanwhile; run this again")


def _read_node_tenant_pairs(connections: NodeConnections) -> set[tuple[str, str]]:
    homes = set()
    for name, conn in connections.conns.items():
        for resident in read_resident_tenants(conn):
            if resident.is_moving:
                raise ConflictError(
                    f"tenant {resident.tenant!r} is moving; run this after its move"
                )
            if resident.state == "here":
                homes.add((name, resident.tenant))
    return homes


def _wait_for_replication(owner: Connection[Any], connections: NodeConnections) -> None:
    mark = write_replication_mark(owner)
    if not mark:
        return
    if behind := connections.wait_for_replication(mark, seconds=5 * REPLICATION_TIMEOUT_SECONDS):
        raise ConflictError(
            f"changes do not reach node {behind[0]}, so it still needs the old keys;"
            " see: fencepost doctor, then run this again"
        )
