"""Turns the compression of payloads on or off, on every node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from psycopg import Connection

from fencepost.errors import ConflictError
from fencepost.operations.context import OperationContext
from fencepost.store.fleet import Node, membership, read_fleet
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
        _on_every_node(ctx, check_schema_compatible)
        if compress:
            _on_every_node(ctx, compression.check_no_old_workers)
            # Moves and the relay take payloads to other nodes, so all are ready before one begins.
            _on_every_node(ctx, compression.shut_out_old_programs)
        compression.save_choice(owner, compress=compress)
        write_audit_entry(owner, actor=actor, action=action, target="-")
    _on_every_node(ctx, partial(compression.save_choice, compress=compress))


def _on_every_node(ctx: OperationContext, work: Callable[[Connection[Any]], None]) -> None:
    """Unlike ``run_on_each_node``, raise if a node is away."""
    nodes: Sequence[Node | None] = ctx.fleet.nodes or (None,)
    for node in nodes:
        with ctx.using_node(node), ctx.transaction() as conn:
            work(conn)
