"""Reading the audit log."""

from dataclasses import replace

from fencepost.deliveries.filters import AuditLogFilter
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.models import AuditEntry
from fencepost.operations.context import OperationContext
from fencepost.store.history.audit import list_actions


def list_audit_entries(
    ctx: OperationContext,
    scope: AuditLogFilter,
    *,
    limit: int = 50,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[AuditEntry]:
    """Return a page of entries, newest first."""
    page = list_actions(ctx.conn, scope, limit=limit, after=after, before=before)
    return Page([_entry_as_shown_to_caller(ctx, row) for row in page.rows], page.next, page.prev)


def _entry_as_shown_to_caller(ctx: OperationContext, row: AuditEntry) -> AuditEntry:
    """Return an audit entry as the caller may see it.

    A tenant gets the time in microseconds as the id, since real ids reveal other tenants' activity.
    """
    if row.action == "mail.test" and row.params and not ctx.caller.may_see_alert_addresses:
        params = {name: value for name, value in row.params.items() if name != "recipient"}
        row = replace(row, params=params)
    if ctx.caller.tenant is None:
        return row
    return replace(row, id=round(row.created_at.timestamp() * 1e6))
