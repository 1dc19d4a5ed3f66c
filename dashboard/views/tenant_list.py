"""``/tenants``: each tenant's health and deliveries in a period, as a page and as CSV."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from flask import Response, g, request, url_for
from sqlalchemy import ColumnElement

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.charts.deliveries import DeliveryCharts
from fencepost.dashboard.charts.success_tile import is_listed_rate_in_doubt
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.models import Subscription, db
from fencepost.dashboard.ui.export import csv_download_response
from fencepost.dashboard.ui.htmx import render_page_or_fragment
from fencepost.dashboard.ui.layout import rows_per_page
from fencepost.dashboard.ui.names import read_enum_query_param, select_subscription_ids
from fencepost.dashboard.ui.periods import StatisticsPageParams, list_months, read_period
from fencepost.dashboard.views.tenants import DEFAULT_TENANT_PERIOD, blueprint
from fencepost.deliveries import filters
from fencepost.health.incidents import HealthStatus
from fencepost.models import MAX_ROWS_COUNTED, MAX_ROWS_SAMPLED
from fencepost.spreadsheets import format_csv_lines
from fencepost.stats.reports import TenantReport
from fencepost.store.configuration import tenants
from fencepost.store.statistics import backlog, endpoints
from fencepost.store.statistics.outcomes import TenantOrder

_MAX_PAGE: Final = 1_000_000
_SORT_LABELS: Final = {
    "failing": "Failing first",
    "name": "Name",
    "deliveries": "Most deliveries",
    "success_rate": "Lowest success rate",
    "waiting": "Most due",
}
_ORDER_BY_SORT: Final[Mapping[str, TenantOrder]] = {
    "deliveries": "deliveries",
    "success_rate": "success_rate",
}


@blueprint.get("/tenants")
@requires_role("viewer")
def index() -> Response:
    """Page through the tenants, in any order and for any search."""
    period = read_period(automatic=DEFAULT_TENANT_PERIOD)
    search_text, sort = _read_search_and_sort()
    limit = rows_per_page()
    page = max(1, min(request.args.get("page", 1, type=int), _MAX_PAGE))
    waiting, waiting_cap = _count_due_deliveries()
    report = _read_report(period, waiting, offset=(page - 1) * limit, limit=limit + 1)
    rows = report.rows[:limit]
    ids = [row.tenant for row in rows]
    records = tenants.get_tenants(ctx.conn, ids)
    charts = DeliveryCharts(report)

    def link(endpoint: str = "tenants.index", /, **overrides: Any) -> str:  # noqa: ANN401
        params: dict[str, Any] = {"find": search_text, "sort": request.args.get("sort") or None}
        return url_for(endpoint, **params | period.period_params() | overrides)

    return render_page_or_fragment(
        "tenants/list.html",
        period=period,
        months=list_months(),
        report=report,
        rows=rows,
        records={each.id: each for each in records},
        healths=ops.health.read_tenant_health(ctx, records),
        streaks=_read_failure_streaks(ids),
        waiting=waiting,
        waiting_cap=waiting_cap,
        is_rate_in_doubt=is_listed_rate_in_doubt,
        charts=charts,
        paths=charts.draw_small([row.tenant for row in rows if row.outcomes.deliveries]),
        wanted=search_text,
        sort=sort,
        sorts=_SORT_LABELS,
        page=page,
        has_next=len(report.rows) > limit,
        link=link,
    )


@blueprint.get("/reports/tenants/export.csv")
@requires_role("viewer")
def export() -> Response:
    """Download all pages of the list."""
    waiting, _ = _count_due_deliveries()
    report = _read_report(read_period(automatic=DEFAULT_TENANT_PERIOD), waiting)
    name = f"tenants-{report.window.since:%Y-%m-%d}-to-{report.window.until:%Y-%m-%d}"
    return csv_download_response([format_csv_lines(report.as_spreadsheet())], name=name)


def _read_search_and_sort() -> tuple[str | None, str]:
    search_text = filters.parse_search_text("find", request.args.get("find", "").strip() or None)
    return search_text, read_enum_query_param("sort", tuple(_SORT_LABELS))


def _read_report(
    period: StatisticsPageParams,
    waiting: Counter[str],
    *,
    offset: int = 0,
    limit: int | None = None,
) -> TenantReport:
    search_text, sort = _read_search_and_sort()
    first: Sequence[str] = ()
    if sort == "waiting":
        first = [id_ for id_, _ in waiting.most_common()]
    elif sort == "failing":
        first = [search_text] if search_text else _list_failing_tenants()
    return ops.reports.report_on_tenants(
        ctx,
        period.window,
        order=_ORDER_BY_SORT.get(sort, "name"),
        first=first,
        text=search_text,
        offset=offset,
        limit=limit,
    )


def _list_failing_tenants() -> Sequence[str]:
    """Return the tenants that the overview names as affected, the worst first."""
    unhealthy = ops.health.find_unhealthy_subscriptions(ctx, g.actor.tenant)
    failing = unhealthy.ids_with_health(HealthStatus.FAILING)
    return endpoints.tenants_of_subscriptions(ctx.conn, failing)


def _read_failure_streaks(ids: Collection[str]) -> Mapping[str, Sequence[endpoints.FailureStreak]]:
    owners = _tenants_by_subscription_id(Subscription.tenant.in_(ids))
    streaks: dict[str, list[endpoints.FailureStreak]] = {id_: [] for id_ in ids}
    for id_, streak in endpoints.read_failure_streaks(ctx.conn, owners).items():
        streaks[owners[id_]].append(streak)
    return streaks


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
