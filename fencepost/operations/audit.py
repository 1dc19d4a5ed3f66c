"""Reading the audit log."""

from dataclasses import dataclass, replace

from fencepost.deliveries.filters import AuditLogFilter
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.errors import InvalidInputError
from fencepost.models import AuditEntry
from fencepost.operations.context import OperationContext
from fencepost.operations.fleet.audit import list_entries_of_all_nodes
from fencepost.store.history.audit import list_actions


@dataclass(frozen=True, slots=True)
class NodeAuditEntry:
    """An audit entry. ``node`` is None on a single database and for a tenant-bound caller."""

    row: AuditEntry
    node: str | None = None


def list_audit_entries(
    ctx: OperationContext,
    scope: AuditLogFilter,
    *,
    limit: int = 50,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[NodeAuditEntry]:
    """Return a page of entries, newest first. Raises InvalidInputError."""
    cursor = before or after
    if cursor is not None and isinstance(cursor.id, str) != bool(ctx.fleet):
        field = "before" if before else "after"
        raise InvalidInputError(field, f"nodes have joined or left since; leave {field} out")
    if ctx.fleet:
        merged = list_entries_of_all_nodes(
            ctx, scope, cursor, limit=limit, is_backwards=bool(before)
        )
        rows = [_entry_as_shown_to_caller(ctx, row, node) for row, node in merged.rows]
        return Page(rows, merged.next, merged.prev)
    page = list_actions(ctx.conn, scope, limit=limit, after=after, before=before)
    return Page([_entry_as_shown_to_caller(ctx, row) for row in page.rows], page.next, page.prev)


def _entry_as_shown_to_caller(
    ctx: OperationContext, row: AuditEntry, node: str | None = None
) -> NodeAuditEntry:
    """Wrap an audit entry for the caller.

    A tenant gets the time in microseconds as the id, since real ids reveal other tenants' activity.
    """
    if row.action == "mail.test" and row.params and not ctx.caller.may_see_alert_addresses:
        params = {name: value for name, value in row.params.items() if name != "recipient"}
        row = replace(row, params=params)
    if ctx.caller.tenant is None:
        return NodeAuditEntry(row, node)
    return NodeAuditEntry(replace(row, id=round(row.created_at.timestamp() * 1e6)))
