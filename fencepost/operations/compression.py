"""Turns the compression of payloads on or off, on every node."""

from typing import Any

from psycopg import Connection

from fencepost.errors import ConflictError
from fencepost.operations.context import OperationContext
from fencepost.store.fleet import membership, read_fleet
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.publishing import compression
from fencepost.store.schema import check_schema_compatible


def set_compression(ctx: OperationContext, *, compress: bool) -> None:
    """Store the choice. This needs the owner role and every node, and is safe to repeat."""
    action = "compression.on" if compress else "compression.off"
    ctx.switch_to_owner_node()
    with ctx.audited_transaction(action) as (owner, actor):
        membership.keep_members(owner)
        if {node.id for node in read_fleet(owner)} != {node.id for node in ctx.fleet}:
            raise ConflictError("a node has just joined or left; try again")
        nodes = _connect_to_every_node(ctx)
        for conn in nodes:
            check_schema_compatible(conn)
        compression.save_choice(owner, compress=compress)
        write_audit_entry(owner, actor=actor, action=action, target="-")
    for conn in nodes:
        with conn.transaction():
            compression.save_choice(conn, compress=compress)


def _connect_to_every_node(ctx: OperationContext) -> list[Connection[Any]]:
    """Unlike ``run_on_each_node``, raise if a node is away."""
    conns = []
    for node in ctx.fleet:
        with ctx.using_node(node):
            conns.append(ctx.conn)
    return conns or [ctx.conn]
