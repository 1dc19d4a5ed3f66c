"""Turns the compression of payloads on or off."""

from fencepost.operations.context import OperationContext
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.publishing import compression
from fencepost.store.schema_version import check_schema_compatible


def set_compression(ctx: OperationContext, *, compress: bool) -> None:
    """Store the choice. This needs the owner role, and is safe to repeat."""
    action = "compression.on" if compress else "compression.off"
    with ctx.audited_transaction(action) as (conn, actor):
        check_schema_compatible(conn)
        compression.save_choice(conn, compress=compress)
        write_audit_entry(conn, actor=actor, action=action, target="-")
