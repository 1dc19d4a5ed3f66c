"""Listing events."""

from dataclasses import replace

from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.errors import ForbiddenError
from fencepost.operations.context import OperationContext
from fencepost.store.history.event_log import EventListFilter, LoggedEvent, list_events


def list_event_page(
    ctx: OperationContext,
    scope: EventListFilter,
    *,
    limit: int,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[LoggedEvent]:
    """Return a page of the event log, newest first. A tenant-bound caller sees only its events."""
    if ctx.caller.scopes is not None and "deliveries" not in ctx.caller.scopes:
        raise ForbiddenError("To list events, the token needs the scope deliveries too.")
    scope = replace(scope, tenant=ctx.caller.tenant_to_act_for(scope.tenant))
    return list_events(ctx.conn, ctx.keyring, scope, limit=limit, after=after, before=before)
