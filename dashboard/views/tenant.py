"""``/tenants/<id>``: one tenant's state, traffic, endpoints and failures."""

from dataclasses import replace
from typing import Any, Final

from flask import Response, g

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.charts.deliveries import DeliveryCharts
from fencepost.dashboard.charts.panels import CHART_TEMPLATE_CONTEXT
from fencepost.dashboard.charts.retries import read_retry_causes
from fencepost.dashboard.charts.success_tile import is_rate_in_doubt
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui import actions
from fencepost.dashboard.ui.dead_groups import arrange_groups_by_cause, read_displayed_group_hashes
from fencepost.dashboard.ui.filters import narrow_to_dead_letters
from fencepost.dashboard.ui.htmx import render_block_or_304, render_page_or_fragment
from fencepost.dashboard.ui.periods import list_months, read_period
from fencepost.dashboard.ui.subscription_table import read_subscription_table
from fencepost.dashboard.views.tenants import DEFAULT_TENANT_PERIOD, blueprint
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.store.configuration import tenants
from fencepost.store.statistics import backlog
from fencepost.store.statistics.outcomes import read_outcomes

_TEMPLATE: Final = "tenants/show.html"
_MAX_SUBSCRIPTIONS_SHOWN: Final = 20


@blueprint.get("/tenants/<tenant:tenant>")
@requires_role("viewer")
def show(tenant: str) -> Response:
    """Show one tenant."""
    shared = _read_shared_context(tenant)
    context = shared | _read_state(shared) | _read_activity(shared) | CHART_TEMPLATE_CONTEXT
    return render_page_or_fragment(_TEMPLATE, months=list_months(), **context)


@blueprint.get("/_f/tenants/<tenant:tenant>")
@requires_role("viewer")
def refresh_state(tenant: str) -> Response:
    """Refresh the top of the page. It contains forms, so it is rendered for each user."""
    shared = _read_shared_context(tenant)
    return _render_region("state", shared | _read_state(shared))


@blueprint.get("/_f/tenants/<tenant:tenant>/activity")
@requires_role("viewer")
def refresh_activity(tenant: str) -> Response:
    """Refresh the traffic, the endpoints and the failures."""
    shared = _read_shared_context(tenant)
    return _render_region("activity", shared | _read_activity(shared))


def _render_region(block: str, context: dict[str, Any]) -> Response:
    moving = {"period": None, "charts": None, "chart": None}  # they change with every request
    return render_block_or_304(
        _TEMPLATE, block, version=context | moving, **context, **CHART_TEMPLATE_CONTEXT
    )


def _read_shared_context(id_: str) -> dict[str, Any]:
    tenant = ops.tenants.read_tenant(ctx, id_)
    period = replace(read_period(tenant=id_, automatic=DEFAULT_TENANT_PERIOD), sub=None)
    table = read_subscription_table(period, limit=_MAX_SUBSCRIPTIONS_SHOWN)
    return {"tenant": tenant, "period": period, "table": table}


def _read_state(shared: dict[str, Any]) -> dict[str, Any]:
    tenant = shared["tenant"]
    standing = backlog.read_backlog(ctx.conn, tenant=tenant.id)
    return {
        # Of these figures, the page shows only ``last_success_at`` and ``failing_since``.
        "activity": tenants.read_health_and_erasure(ctx.conn, tenant, standing),
        "diagnosis": ops.health.read_tenant_health(ctx, [tenant]).get(tenant.id),
        "standing": standing,
        "replayable": backlog.count_replayable_dead_letters(ctx.conn, tenant.id),
        "actions": actions.buttons_for_tenant(tenant, g.actor),
    }


def _read_activity(shared: dict[str, Any]) -> dict[str, Any]:
    id_, period = shared["tenant"].id, shared["period"]
    charts = DeliveryCharts(ops.reports.read_counted_period(ctx, period.window))
    outcomes = read_outcomes(ctx.conn, period.window, tenant=id_)
    chart, links = charts.draw_large(id_) if outcomes.deliveries else (None, None)
    chosen = DeliveryFilter(tenant=(id_,))
    dead = narrow_to_dead_letters(chosen)
    grouped, causes = ops.dead_letters.read_groups_and_causes(ctx, chosen)
    sections = arrange_groups_by_cause(
        grouped, causes.rows, dead, before=read_displayed_group_hashes()
    )
    healths = ops.health.read_subscription_health(
        ctx, {row.subscription_id for row in grouped.rows}
    )
    standing = backlog.read_backlog(ctx.conn, tenant=id_, counts_dead=False)
    diagnoses = [row.diagnosis for row in shared["table"].rows if row.diagnosis]
    is_obstructed = any(problem.reason.is_ours for each in diagnoses for problem in each.problems)
    return {
        "charts": charts,
        "explanation": charts.explanation,
        "outcomes": outcomes,
        "is_in_doubt": is_rate_in_doubt(period, outcomes, standing, is_obstructed=is_obstructed),
        "chart": chart,
        "links": links,
        "failures": charts.list_causes(id_, outcomes.failed) if outcomes.failed else None,
        "retries": read_retry_causes(period.filter_of_figure("retried")),
        "healths": {sub: each.health for sub, each in healths.items()},
        "chosen": chosen,
        "dead": dead,
        "retrying": replace(chosen, state=(State.RETRIED,)),
        "grouped": grouped,
        "sections": sections,
    }
