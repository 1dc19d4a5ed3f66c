"""Tenants: their status, limits, pauses, portal links and removal."""

from typing import Any

from flask import g, request

from fencepost import operations as ops
from fencepost import shapes
from fencepost.dashboard.api.requests import accepts_json_body, accepts_query_parameters
from fencepost.dashboard.api.responses import (
    AcceptedResponse,
    CreatedResponse,
    ListResponse,
    NoContentResponse,
    decode_pagination_cursors,
    location_header,
    paginated_response,
)
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_role, resolve_acting_tenant
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import request_transaction
from fencepost.dashboard.runtime import public_base_url
from fencepost.deliveries.pagination import Page
from fencepost.models import Tenant
from fencepost.shapes.convert import (
    detailed_tenant_json,
    json_from_attributes,
    tenant_json,
    tenant_report_json,
    waiting_deliveries_json,
)
from fencepost.store.configuration import tenants
from fencepost.text import quote_tenant_for_url_path


@blueprint.get("/tenants")
@requires_role("viewer")
@accepts_query_parameters(shapes.Window)
def list_tenants() -> ListResponse[shapes.Tenant]:
    """List tenants by id, without removed ones."""
    window = decode_pagination_cursors("tenants")
    with request_transaction() as conn:
        if own_tenant := resolve_acting_tenant(None):
            page = Page([tenants.get_tenant(conn, own_tenant)], None, None)
        else:
            page = tenants.list_tenants(
                conn, limit=window.limit, after=window.after, before=window.before
            )
    healths = ops.health.read_tenant_health(ctx, page.rows)
    return paginated_response(
        page, lambda row: tenant_json(row, healths.get(row.id)), scope="tenants"
    )


@blueprint.get("/reports/tenants")
@requires_role("viewer")
@accepts_query_parameters(shapes.ReportQuery)
def report_on_tenants() -> shapes.TenantReport:
    """Get every tenant's deliveries and success rate in a calendar month.

    A delivery counts in the month in which it was created, so a later retry or replay can still
    raise that month's rate. A token with scopes needs `tenants`.
    """
    return tenant_report_json(ops.reports.report_on_month(ctx, request.args.get("month")))


@blueprint.post("/tenants")
@requires_role("admin")
@accepts_json_body(shapes.NewTenant)
def create_tenant(body: dict[str, Any]) -> CreatedResponse[shapes.Tenant]:
    """Create a tenant, or set the given fields if it exists.

    Only a removed tenant needs this before it can have events and subscriptions.
    """
    tenant = body.pop("tenant")
    created = ops.tenants.create_or_update_tenant(ctx, tenant, body)
    return (
        _tenant_response(created),
        201,
        location_header(f"/api/v1/tenants/{quote_tenant_for_url_path(tenant)}"),
    )


@blueprint.get("/tenants/<tenant:tenant>")
@requires_role("viewer")
def read_tenant(tenant: str) -> shapes.DetailedTenant:
    """Get a tenant with its backlog and failures or, if it was removed, the erasure's progress."""
    record = ops.tenants.read_tenant(ctx, tenant)
    activity = ops.tenants.read_health_and_erasure(ctx, record)
    return detailed_tenant_json(
        record, activity, ops.health.read_tenant_health(ctx, [record]).get(record.id)
    )


@blueprint.patch("/tenants/<tenant:tenant>")
@requires_role("admin")
@accepts_json_body(shapes.TenantChange)
def update_tenant(tenant: str, body: dict[str, Any]) -> shapes.Tenant:
    """Change a tenant's name, contacts, features or limits.

    The tenant need not have an event or a subscription yet.
    """
    return _tenant_response(ops.tenants.update_tenant(ctx, tenant, body))


@blueprint.delete("/tenants/<tenant:tenant>")
@requires_role("admin")
@accepts_json_body()
def remove_tenant(tenant: str, body: dict[str, Any]) -> AcceptedResponse[shapes.Tenant]:
    """Remove a tenant and permanently erase its data.

    Its tokens, sessions and subscriptions end now, and later events are refused. Workers finish the
    erasure, after any deliveries to `*`; `state` then becomes `removed`.
    """
    del body
    return tenant_json(ops.tenants.remove_and_erase_tenant(ctx, tenant)), 202


@blueprint.post("/tenants/<tenant:tenant>/pause")
@requires_role("operator")
@accepts_json_body(shapes.Reason)
def pause_tenant(tenant: str, body: dict[str, Any]) -> shapes.Tenant:
    """Pause a tenant. Its own deliveries wait until it is resumed; those to `*` go on."""
    return _tenant_response(ops.pauses.pause_tenant(ctx, tenant, reason=body.get("reason")))


@blueprint.post("/tenants/<tenant:tenant>/resume")
@requires_role("operator")
@accepts_json_body(shapes.Resuming)
def resume_tenant(tenant: str, body: dict[str, Any]) -> shapes.Tenant:
    """Resume a paused tenant, as a subscription is resumed."""
    return _tenant_response(
        ops.pauses.resume_tenant(ctx, tenant, discard=body.get("waiting") == "discard")
    )


@blueprint.post("/tenants/<tenant:tenant>/portal-link")
@requires_role("admin")
@accepts_json_body(shapes.PortalTerms)
def create_portal_link(tenant: str, body: dict[str, Any]) -> shapes.PortalLink:
    """Create a link that logs in to the tenant's portal once.

    Redirect your customer to it, or show it in a frame. Outside a frame, only the button on its
    page uses it up. A token with scopes needs `portal-links`.
    """
    link = ops.tenants.make_portal_link(
        ctx, tenant, body, base_url=public_base_url(), parent=g.actor.token
    )
    return json_from_attributes(shapes.PortalLink, link)


@blueprint.post("/tenants/<tenant:tenant>/end-sessions")
@requires_role("admin")
@accepts_json_body(shapes.PortalUser)
def end_portal_sessions(tenant: str, body: dict[str, Any]) -> shapes.Tenant | NoContentResponse:
    """End the portal sessions and unused links of a tenant, or of one of its users.

    Call this when a person logs out of your application. A token that has the scope `portal-links`
    but not `tenants` gets an empty response, whether or not the tenant exists.
    """
    user = body.get("user")
    if g.actor.scopes is not None and "tenants" not in g.actor.scopes:
        ops.tenants.end_portal_sessions(ctx, tenant, user=user, must_exist=False)
        return "", 204
    ops.tenants.end_portal_sessions(ctx, tenant, user=user)
    return _tenant_response(ops.tenants.read_tenant(ctx, tenant))


def _tenant_response(tenant: Tenant) -> shapes.Tenant:
    document = tenant_json(tenant, ops.health.read_tenant_health(ctx, [tenant]).get(tenant.id))
    if tenant.state == "paused":
        paused = ops.pauses.count_paused_by_tenant(ctx, tenant.id)
        document["waiting"] = waiting_deliveries_json(paused)
    return document
