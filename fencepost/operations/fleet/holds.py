"""Spreading holds. They are written to each node, so they need no owner."""

from collections.abc import Collection
from typing import Any

from psycopg import Connection

from fencepost.deliveries.holds import Hold
from fencepost.operations.context import OperationContext
from fencepost.store.fleet import Node
from fencepost.store.sending import holds


def save_on_nodes(ctx: OperationContext, hold: Hold) -> list[str]:
    """Store a hold or its release on every node. Return the nodes that were not reached."""

    def save(conn: Connection[Any]) -> Node | None:
        holds.save_hold(conn, hold)
        return ctx.current_node

    return name_other_nodes(ctx, ctx.transact_on_each_node(save)) if ctx.fleet else []


def list_missed_releases(ctx: OperationContext) -> list[Hold]:
    """List the holds that stand on the current node, but were released on another."""
    standing = [hold.id for hold in holds.list_holds(ctx.conn)]
    known = holds.merge_holds(ctx.run_on_each_node(lambda conn: holds.list_holds(conn, standing)))
    return [hold for hold in known if hold.released_at]


def name_other_nodes(ctx: OperationContext, nodes: Collection[Node | None]) -> list[str]:
    """Return the names of the fleet's nodes that are not among these."""
    names = {node.name for node in nodes if node}
    return [node.name for node in ctx.fleet if node.name not in names]
