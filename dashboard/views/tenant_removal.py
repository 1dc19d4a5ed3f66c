"""Removing a tenant from its page."""

from collections.abc import Mapping

from flask import Response, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.actions import REMOVE_TENANT_BUTTON
from fencepost.dashboard.ui.htmx import redirect_after_post, render_page_or_fragment
from fencepost.dashboard.views.tenants import blueprint
from fencepost.models import Tenant


@blueprint.get("/tenants/<tenant:tenant>/confirm/remove")
@requires_role("admin")
def confirm_removal(tenant: str) -> Response:
    """Say what a tenant's removal loses, and ask for its id."""
    return _ask(ops.tenants.read_tenant(ctx, tenant), {})


@blueprint.post("/tenants/<tenant:tenant>/remove")
@requires_role("admin")
def remove(tenant: str) -> BaseResponse:
    """Remove a tenant. A form that is sent again does nothing, even if the id has been reused."""
    current = ops.tenants.read_tenant(ctx, tenant)
    if current.removed_at is None:
        added = _describe_when_added(current)
        if request.form.get("added", added) != added:
            return _ask(current, {"added": "This tenant was added after you opened the form."})
        if request.form.get("confirm", "").strip() != tenant.strip():
            return _ask(current, {"confirm": "This is not its id, so nothing was removed."})
        ops.tenants.remove_and_erase_tenant(ctx, tenant)
    return redirect_after_post(url_for(".show", tenant=tenant))


def _describe_when_added(tenant: Tenant) -> str:
    """Return what tells a tenant from an earlier one with the same id."""
    return str(tenant.created_at.timestamp()) if tenant.created_at else ""


def _ask(tenant: Tenant, faults: Mapping[str, str]) -> Response:
    return render_page_or_fragment(
        "tenants/remove.html",
        status=422 if faults else 200,
        tenant=tenant,
        action=REMOVE_TENANT_BUTTON,
        loss=ops.losses.describe_tenant_removal(ctx, tenant.id),
        added=_describe_when_added(tenant),
        faults=faults,
    )
