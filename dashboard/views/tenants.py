"""The forms that pause a tenant, set its limits and give access to its portal."""

from datetime import datetime, timedelta
from typing import Final

from flask import Blueprint, Response, g, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import public_base_url
from fencepost.dashboard.ui import actions
from fencepost.dashboard.ui.confirming import read_shown
from fencepost.dashboard.ui.htmx import (
    redirect_after_post,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.stale_forms import original_value_hashes, refuse_stale_form
from fencepost.dashboard.ui.typed_numbers import parse_typed_number
from fencepost.errors import InvalidInputError
from fencepost.models import Tenant
from fencepost.operations.accounts import MoreThanShownError
from fencepost.store.configuration import tenants
from fencepost.store.rows import read_database_time

blueprint = Blueprint("tenants", __name__)

DEFAULT_TENANT_PERIOD: Final = timedelta(days=30)
"""Tenants and a tenant's page share it, so that both show the same figures."""
_LIMIT_FIELD_LABELS: Final = {
    "rate_limit_per_second": "Requests per second",
    "max_in_flight": "Max. in flight",
    "max_endpoints": "Max. endpoints",
}


@blueprint.get("/tenants/<tenant:tenant>/confirm/<any(pause, resume):name>")
@requires_role("operator")
def confirm_pause_or_resume(tenant: str, name: str) -> Response:
    """Ask for confirmation before pausing or resuming a tenant."""
    return _render_action_confirmation(tenant, name)


@blueprint.post("/tenants/<tenant:tenant>/<any(pause, resume):name>")
@requires_role("operator")
def pause_or_resume(tenant: str, name: str) -> BaseResponse:
    """Pause or resume a tenant."""
    reason = request.form.get("reason", "").strip() or None
    try:
        if name == "resume":
            discard = request.form.get("waiting") == "discard"
            ops.pauses.resume_tenant(ctx, tenant, discard=discard, shown=read_shown())
        else:
            ops.pauses.pause_tenant(ctx, tenant, reason=reason)
    except MoreThanShownError:
        return _render_action_confirmation(tenant, name, until=read_database_time(ctx.conn))
    except InvalidInputError as error:
        return _render_action_confirmation(tenant, name, fault=error)
    return redirect_after_post(url_for(".show", tenant=tenant))


@blueprint.get("/tenants/<tenant:tenant>/confirm/update")
@requires_role("admin")
def edit(tenant: str) -> Response:
    """Show the form for a tenant's limits."""
    return _render_action_confirmation(tenant, "update")


@blueprint.post("/tenants/<tenant:tenant>/update")
@requires_role("admin")
def save_limits(tenant: str) -> BaseResponse:
    """Set a tenant's limits. An empty field removes its limit."""
    limits = {
        name: parse_typed_number(text.strip()) if text.strip() else None
        for name, text in request.form.items()
        if name in _LIMIT_FIELD_LABELS
    }

    def refuse_if_stale(locked: Tenant) -> None:
        refuse_stale_form(_tenant_limits_as_form_values(locked))

    try:
        ops.tenants.update_tenant(ctx, tenant, limits, check=refuse_if_stale)
    except InvalidInputError as error:
        return _render_action_confirmation(tenant, "update", fault=error)
    return redirect_after_post(url_for(".show", tenant=tenant))


@blueprint.get("/tenants/<tenant:tenant>/confirm/portal")
@requires_role("admin")
def portal_access_dialog(tenant: str) -> Response:
    """Offer to create a portal link, or to end the tenant's sessions."""
    return render_page_or_fragment(
        "tenants/portal.html", tenant=tenants.get_tenant(current_request_connection(), tenant).id
    )


@blueprint.post("/tenants/<tenant:tenant>/portal-link")
@requires_role("admin")
def create_portal_link(tenant: str) -> Response:
    """Create a portal link and show it once."""
    terms = {"read_only": "read_only" in request.form}
    link = ops.tenants.make_portal_link(
        ctx, tenant, terms, base_url=public_base_url(), parent=g.actor.token
    )
    return render_page_or_fragment("tenants/portal.html", tenant=tenant, link=link)


@blueprint.post("/tenants/<tenant:tenant>/end-sessions")
@requires_role("admin")
def end_sessions(tenant: str) -> Response:
    """End the tenant's portal sessions and unused links."""
    ended = ops.tenants.end_portal_sessions(ctx, tenant)
    return render_page_or_fragment("tenants/portal.html", tenant=tenant, ended=ended)


@blueprint.post("/tenants/<tenant:tenant>/stop-mail")
@requires_role("admin")
def remove_portal_contact(tenant: str) -> BaseResponse:
    """Stop the e-mail to somebody who asked for it in the portal."""
    change = {"remove_portal_contacts": [request.form.get("address")]}
    ops.tenants.update_tenant(ctx, tenants.get_tenant(ctx.conn, tenant).id, change)
    return redirect_after_post(url_for(".show", tenant=tenant))


def _tenant_limits_as_form_values(tenant: Tenant) -> dict[str, str]:
    values = {}
    for name in _LIMIT_FIELD_LABELS:
        limit = getattr(tenant, name)
        values[name] = "" if limit is None else f"{limit:.9g}"
    return values


def _render_action_confirmation(
    id_: str, name: str, *, fault: InvalidInputError | None = None, until: datetime | None = None
) -> Response:
    """Render the question. With ``until``, it asks again about the events from before then."""
    tenant = tenants.get_tenant(current_request_connection(), id_)
    saved = _tenant_limits_as_form_values(tenant)
    waiting = None
    if name == "resume":
        waiting = ops.pauses.count_paused_by_tenant(ctx, tenant.id, until)
    return render_page_or_fragment(
        "tenants/confirm.html",
        waiting=waiting,
        until=until,
        status=422 if fault or until else 200,
        tenant=tenant,
        saved=saved,
        was=original_value_hashes(saved),
        action=next(each for each in actions.TENANT_ACTION_BUTTONS if each.name == name),
        limits=_LIMIT_FIELD_LABELS if name == "update" else {},
        default_max_endpoints=ctx.settings.tenant_max_endpoints,
        faults={fault.field: str(fault)} if fault else {},
    )
