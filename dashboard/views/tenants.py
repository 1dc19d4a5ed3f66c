"""``/tenants``: the list, each tenant's page, and the forms that change it."""

from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, g, request, url_for
from sqlalchemy import ColumnElement
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.charts.panels import CHART_TEMPLATE_CONTEXT
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.db.models import Subscription, db
from fencepost.dashboard.runtime import process_services, public_base_url
from fencepost.dashboard.ui import actions
from fencepost.dashboard.ui.confirming import read_shown
from fencepost.dashboard.ui.dead_groups import arrange_groups_by_cause, read_displayed_group_hashes
from fencepost.dashboard.ui.filters import narrow_to_dead_letters
from fencepost.dashboard.ui.htmx import (
    redirect_after_post,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.layout import rows_per_page
from fencepost.dashboard.ui.names import read_enum_query_param, select_subscription_ids
from fencepost.dashboard.ui.periods import read_period
from fencepost.dashboard.ui.stale_forms import original_value_hashes, refuse_stale_form
from fencepost.dashboard.ui.subscription_table import read_subscription_table
from fencepost.dashboard.ui.typed_numbers import parse_typed_number
from fencepost.deliveries import filters
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.pagination import Page
from fencepost.errors import InvalidInputError, NotFoundError
from fencepost.health.incidents import HealthStatus
from fencepost.models import MAX_ROWS_COUNTED, MAX_ROWS_SAMPLED, Tenant
from fencepost.operations.accounts import MoreThanShownError
from fencepost.store.configuration import tenants
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.rows import read_database_time
from fencepost.store.statistics import backlog, endpoints

blueprint = Blueprint("tenants", __name__)

_PAGE_CURSOR_SCOPE: Final = "tenants"
_MAX_SUBSCRIPTIONS_SHOWN: Final = 20
_LIMIT_FIELD_LABELS: Final = {
    "rate_limit_per_second": "Requests per second",
    "max_in_flight": "Max. in flight",
    "max_endpoints": "Max. endpoints",
}


@blueprint.get("/tenants")
@requires_role("viewer")
def index() -> Response:
    """Page through tenants by id, failing ones first, or search them, or rank their backlogs."""
    cursors = process_services().cursor_codec()
    limit = rows_per_page()
    search_text = filters.parse_search_text("find", request.args.get("find", "").strip() or None)
    sort = read_enum_query_param("sort", ("failing", "name", "waiting"))
    waiting, waiting_cap = _count_due_deliveries()
    page: Page[Tenant]
    is_truncated = False
    if search_text or g.actor.tenant or sort == "waiting":
        busiest_ids = [id_ for id_, _ in waiting.most_common()] if sort == "waiting" else []
        matches = _search_tenants(search_text or g.actor.tenant, busiest_ids, limit + 1)
        page = Page(matches[:limit], None, None)
        is_truncated = len(matches) > limit
    else:
        page = tenants.list_tenants(
            current_request_connection(),
            limit=limit,
            after=cursors.decode(
                request.args.get("after") or None, scope=_PAGE_CURSOR_SCOPE, field="after"
            ),
            before=cursors.decode(
                request.args.get("before") or None, scope=_PAGE_CURSOR_SCOPE, field="before"
            ),
        )
        if not (page.next or page.prev):
            by_name = sorted(page.rows, key=lambda row: (row.name or row.id).casefold())
            page = Page(by_name, None, None)
    rows = list(page.rows)
    if sort == "failing" and page.next and not page.prev:
        rows += _list_tenants_in_incidents(but={row.id for row in rows}, limit=limit)
    healths = ops.health.read_tenant_health(ctx, rows)
    if sort == "failing" and not search_text:
        failing = {id_ for id_, each in healths.items() if each.health is HealthStatus.FAILING}
        rows = [row for row in rows if row.id in failing] + [
            row for row in page.rows if row.id not in failing
        ]
    owners = _tenants_by_subscription_id(Subscription.tenant.in_([row.id for row in rows]))
    streaks: dict[str, list[endpoints.FailureStreak]] = {row.id: [] for row in rows}
    for id_, streak in endpoints.read_failure_streaks(ctx.conn, owners).items():
        streaks[owners[id_]].append(streak)
    return render_page_or_fragment(
        "tenants/list.html",
        rows=rows,
        wanted=search_text,
        sort=sort,
        is_cut=is_truncated,
        waiting=waiting,
        waiting_cap=waiting_cap,
        streaks=streaks,
        healths=healths,
        next=cursors.encode(page.next, scope=_PAGE_CURSOR_SCOPE),
        prev=cursors.encode(page.prev, scope=_PAGE_CURSOR_SCOPE),
    )


def _list_tenants_in_incidents(*, but: Collection[str], limit: int) -> Sequence[Tenant]:
    """Return tenants of later pages that may be failing, so that the first page can show them."""
    unsettled = ops.incidents.list_incident_page(ctx, IncidentFilter(only="unsettled"), limit=limit)
    ids = sorted({each.tenant for each in unsettled.rows if each.tenant and each.tenant not in but})
    found = tenants.search_tenants(ctx.conn, "", first=ids, limit=len(ids)) if ids else ()
    return [each for each in found if each.id in ids]


def _search_tenants(part: str | None, first: Sequence[str], limit: int) -> Sequence[Tenant]:
    """Return the tenants with ``part`` in their id or name, with an exact id first."""
    matches = tenants.search_tenants(
        current_request_connection(), part or "", first=first, limit=limit
    )
    with suppress(NotFoundError, InvalidInputError):
        exact = ops.tenants.read_tenant(ctx, part or "")
        return [exact, *(each for each in matches if each.id != exact.id)]
    return matches


def _count_due_deliveries() -> tuple[Counter[str], int]:
    """Count the due deliveries of each tenant's own subscriptions. Also return the counts' cap."""
    due = backlog.count_due_by_subscription(ctx.conn, tenant=g.actor.tenant)
    counts = {each.id: each.count for each in due}
    waiting: Counter[str] = Counter()
    for id_, tenant in _tenants_by_subscription_id(
        Subscription.id.in_(list(counts)[:MAX_ROWS_SAMPLED])
    ).items():
        waiting[tenant] += counts[id_]
    return waiting, next((each.cap for each in due if each.count > each.cap), MAX_ROWS_COUNTED)


def _tenants_by_subscription_id(condition: ColumnElement[bool]) -> dict[UUID, str]:
    """Return the tenant of each matching subscription that has one."""
    query = select_subscription_ids(None).add_columns(Subscription.tenant).where(condition)
    return {row.id: row.tenant for row in db.session.execute(query) if row.tenant}


@blueprint.get("/tenants/<tenant:tenant>")
@requires_role("viewer")
def show(tenant: str) -> Response:
    """Show one tenant."""
    return render_page_or_fragment(
        "tenants/show.html", **_read_tenant_page_context(tenant), **CHART_TEMPLATE_CONTEXT
    )


@blueprint.get("/_f/tenants/<tenant:tenant>")
@requires_role("viewer")
def refresh_page(tenant: str) -> Response:
    """Refresh a tenant's page. It contains forms, so it is rendered separately for each user."""
    context = _read_tenant_page_context(tenant)
    version = {**context, "period": None}
    return render_block_or_304(
        "tenants/show.html", "state", version=version, **context, **CHART_TEMPLATE_CONTEXT
    )


def _read_tenant_page_context(id_: str) -> dict[str, Any]:
    tenant = ops.tenants.read_tenant(ctx, id_)
    period = replace(read_period(tenant=id_), sub=None)
    current_backlog = backlog.read_backlog(ctx.conn, tenant=id_)
    dlq_filter = narrow_to_dead_letters(DeliveryFilter(tenant=(id_,)))
    grouped = ops.dead_letters.group_by_subscription(
        ctx, dlq_filter, maximum=_MAX_SUBSCRIPTIONS_SHOWN
    )
    table = read_subscription_table(period, limit=_MAX_SUBSCRIPTIONS_SHOWN)
    return {
        "tenant": tenant,
        "period": period,
        # Of these figures, the page shows only ``last_success_at`` and ``failing_since``.
        "activity": tenants.read_health_and_erasure(ctx.conn, tenant, current_backlog),
        "diagnosis": ops.health.read_tenant_health(ctx, [tenant]).get(id_),
        "standing": current_backlog,
        "table": table,
        "healths": {row.id: row.diagnosis.health for row in table.rows if row.diagnosis},
        "dead": dlq_filter.to_params(),
        "grouped": grouped,
        "sections": arrange_groups_by_cause(
            grouped, (), dlq_filter, before=read_displayed_group_hashes()
        ),
        "actions": actions.buttons_for_tenant(tenant, g.actor),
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
