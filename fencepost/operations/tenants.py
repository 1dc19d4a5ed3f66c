"""Changing and reading tenants, and their portal access."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from psycopg import Connection

from fencepost.models import ApiToken, Tenant, TenantHealthStats
from fencepost.operations.context import OperationContext
from fencepost.store.access import identities
from fencepost.store.access.logins import PortalGuest
from fencepost.store.configuration import tenants
from fencepost.store.relay import erasures


def create_or_update_tenant(
    ctx: OperationContext, id_: str, limits: Mapping[str, object]
) -> Tenant:
    """Create a tenant, or set the given limits if it exists.

    Raises ConflictError if the tenant was removed and workers are still finding events to erase.
    """
    with ctx.audited_transaction("tenant.create", id_, request_params=limits) as (conn, actor):
        return tenants.create_tenant(conn, id_, limits, actor=actor)


def update_tenant(
    ctx: OperationContext,
    id_: str,
    changes: Mapping[str, object],
    *,
    check: Callable[[Tenant], None] | None = None,
) -> Tenant:
    """Change a tenant's settings. ``check`` first gets the stored tenant, which is locked."""
    with ctx.audited_transaction("tenant.update", id_, request_params=changes) as (conn, actor):
        if check:
            check(tenants.lock_unremoved_tenant(conn, id_))
        return tenants.update_tenant(conn, id_, changes, actor=actor)


def make_portal_link(
    ctx: OperationContext,
    id_: str,
    terms: Mapping[str, Any],
    *,
    base_url: str,
    parent: ApiToken | None = None,
) -> identities.PortalLink:
    """Create a link that logs in to the portal once. It does not outlast the token ``parent``."""
    origins = ctx.settings.portal_origins
    asked = {name: terms.get(name) for name in ("read_only", "user")}  # without people's names
    with ctx.audited_transaction("tenant.portal_link", id_, request_params=asked) as (conn, actor):
        return identities.make_portal_link(
            conn, id_, base_url=base_url, origins=origins, actor=actor, parent=parent, **terms
        )


def set_portal_contact(ctx: OperationContext, guest: PortalGuest, *, is_wanted: bool) -> None:
    """Start or stop the tenant's e-mail to the address in a guest's link."""
    with ctx.audited_transaction("tenant.mail", guest.tenant) as (conn, actor):
        tenants.set_portal_contact(conn, guest, is_wanted=is_wanted, actor=actor)


def end_portal_sessions(
    ctx: OperationContext, id_: str, *, user: str | None = None, must_exist: bool = True
) -> int:
    """End a tenant's or its user's sessions and unused links. Return how many ended."""
    asked = {"user": user}
    with ctx.audited_transaction("tenant.end_sessions", id_, request_params=asked) as (conn, actor):
        if must_exist:
            tenants.get_tenant(conn, id_)
        return identities.end_portal_sessions(conn, id_, user=user, actor=actor)


def remove_and_erase_tenant(ctx: OperationContext, id_: str, *, batches: int = 1) -> Tenant:
    """Remove a tenant, and erase the first ``batches`` of its data. Workers erase the rest."""
    with ctx.audited_transaction("tenant.remove", id_) as (conn, actor):
        tenants.remove_tenant(conn, id_, actor=actor)
    for _ in range(batches):
        with ctx.transaction() as conn:
            if not tenants.erase_tenant_data_batch(conn, id_):
                break
    return read_tenant(ctx, id_)


def list_all_tenants(conn: Connection[Any], *, with_removed: bool) -> list[Tenant]:
    """List the tenants of every page, by id."""
    page = tenants.list_tenants(conn, limit=1000, with_removed=with_removed)
    rows = list(page.rows)
    while page.next is not None:
        page = tenants.list_tenants(conn, limit=1000, after=page.next, with_removed=with_removed)
        rows += page.rows
    return rows


def read_tenant(ctx: OperationContext, id_: str) -> Tenant:
    """Return a tenant. See ``with_erasure_status``."""
    return with_erasure_status(ctx, tenants.get_tenant(ctx.conn, id_))


def with_erasure_status(ctx: OperationContext, tenant: Tenant) -> Tenant:
    """Return the tenant, with ``erased_at`` set only if no source has its data either."""
    if tenant.removed_at is None:
        return tenant
    if ctx.caller.tenant is not None:  # a bound caller may not see sources
        return replace(tenant, erased_at=None, awaited_sources=())
    if awaited := erasures.list_awaited_sources(ctx.conn, tenant.id):
        return replace(tenant, erased_at=None, awaited_sources=awaited)
    return tenant


def read_health_and_erasure(ctx: OperationContext, tenant: Tenant) -> TenantHealthStats:
    """Return a tenant's endpoint statistics and, if it was removed, the progress of erasure."""
    return tenants.read_health_and_erasure(ctx.conn, tenant)
