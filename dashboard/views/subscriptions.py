"""``/subscriptions``: the operators' list of subscriptions, and the portal's list of endpoints."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from flask import Blueprint, Response, g, request, url_for

from fencepost import operations as ops
from fencepost.dashboard.auth import also_in_portal, requires_role
from fencepost.dashboard.charts.panels import CHART_TEMPLATE_CONTEXT
from fencepost.dashboard.charts.success import read_success_charts
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import is_portal_request, process_services
from fencepost.dashboard.ui.event_log import load_log_template_context
from fencepost.dashboard.ui.htmx import (
    coalesce_identical_requests,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.log_filter import LogFilter
from fencepost.dashboard.ui.names import read_enum_query_param
from fencepost.dashboard.ui.periods import read_period
from fencepost.dashboard.ui.subscription_table import (
    MAX_UNPAGED_SUBSCRIPTIONS,
    SubscriptionTable,
    read_subscription_table,
    read_table_rows,
)
from fencepost.deliveries import filters
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.pagination import Page
from fencepost.errors import InvalidInputError
from fencepost.models import Subscription
from fencepost.store.configuration import subscriptions
from fencepost.store.configuration.tenants import get_tenant
from fencepost.store.history.deliveries import count_many_in_time
from fencepost.store.statistics import endpoints

blueprint = Blueprint("subscriptions", __name__)

_PAGE_CURSOR_SCOPE: Final = "subscriptions"
SORT_ORDERS: Final = ("failing", "waiting", "name", "retry_rate", "p95", "dlq")
STATE_FILTER_CHOICES: Final = ("failing", "recovering", "degraded", "paused")
NEWEST_FIRST_SORT: Final = "newest"  # the only order that supports pagination


@blueprint.get("/subscriptions")
@requires_role("viewer")
@also_in_portal
def index() -> Response:
    """List the top subscriptions by a metric, or page through all of them by age."""
    context = _read_list_context()
    if is_portal_request():
        context |= load_log_template_context(
            LogFilter(DeliveryFilter(is_bound=True)), is_short=True
        )
    return render_page_or_fragment("subscriptions/list.html", **context)


@blueprint.get("/_f/subscriptions")
@requires_role("viewer")
@also_in_portal
@coalesce_identical_requests
def list_region() -> Response:
    """Refresh the table of subscriptions."""
    context = _read_list_context()
    version = (context["table"], context["here"], context["allowance"])
    return render_block_or_304("subscriptions/list.html", "rows", version=version, **context)


def _read_list_context() -> dict[str, Any]:
    context = _portal_list_context() if is_portal_request() else _operator_list_context()
    return context | {"allowance": ops.plans.read_allowance(ctx)}


def _operator_list_context() -> dict[str, Any]:
    """Load the template context for the operators' list of subscriptions."""
    period = read_period(allow_every=True)
    sort = read_enum_query_param("sort", (*SORT_ORDERS, NEWEST_FIRST_SORT))
    state = read_enum_query_param("state", ("", *STATE_FILTER_CHOICES)) or None
    name = filters.parse_search_text("q", request.args.get("q", "").strip() or None)
    metadata = request.args.get("metadata") or None
    # The "newest" order can filter only by tenant, so fall back to sorting by name.
    if sort == NEWEST_FIRST_SORT and (name or metadata or state or period.sub):
        sort = "name"

    def list_url(**overrides: str | None) -> str:
        params = {
            "seg": None,
            "q": name,
            "metadata": metadata,
            "state": state,
            "sort": None if sort == "failing" else sort,
        }
        return url_for(".index", **period.query_params(**params | overrides))

    context: dict[str, Any] = {
        "period": period, "link": list_url, "sort": sort, "state": state, "here": list_url(),
        "region": list_url(auto=period.region_params().get("auto")),
        "q": name, "metadata": metadata, "prev": None, "next": None, **CHART_TEMPLATE_CONTEXT,
    }  # fmt: skip
    try:
        wanted = ops.subscriptions.read_metadata_filter(ctx, [metadata] if metadata else [])
    except InvalidInputError:  # it may be half typed, and the empty list says how to write it
        return context | {"table": SubscriptionTable([], 0, sort)}
    if sort != NEWEST_FIRST_SORT:
        table = read_subscription_table(
            period,
            sort=sort,
            state=state,
            name=name,
            metadata=wanted,
            limit=MAX_UNPAGED_SUBSCRIPTIONS,
        )
        return context | {"table": table}
    page, links = _paginate_subscriptions(period.tenant, list_url)
    rows = read_table_rows([row.id for row in page.rows], period, None)
    return context | links | {"table": SubscriptionTable(rows, len(page.rows), NEWEST_FIRST_SORT)}


def _portal_list_context() -> dict[str, Any]:
    """Load the template context for the portal's list of endpoints."""
    page, links = _paginate_subscriptions(g.actor.tenant, partial(url_for, ".index"))
    ids = [row.id for row in page.rows]
    statuses = endpoints.read_subscription_health(ctx.conn, ids)
    healths = ops.health.read_subscription_health(ctx, ids)
    success = read_success_charts(ids)
    lacks, cap = count_many_in_time(
        ctx.conn,
        lambda cap: ops.accounts.count_lacking_deliveries(ctx, ids, maximum=cap),
        lambda accounts: max((each.with_apart.touched for each in accounts.values()), default=0),
    )
    is_paused = any(each.tenant_paused_at for each in statuses.values())
    return links | {
        "table": [
            (row, statuses[row.id], healths.get(row.id), success[row.id], lacks[row.id])
            for row in page.rows
        ],
        "maximum": cap,
        "paused_reason": is_paused and get_tenant(ctx.conn, g.actor.tenant).pause_explanation,
    }


def _paginate_subscriptions(
    tenant: str | None, link: Callable[..., str]
) -> tuple[Page[Subscription], dict[str, Any]]:
    """Return the requested page, newest first, and the links to it and its neighbours."""
    cursors = process_services().cursor_codec()
    after = request.args.get("after") or None
    before = request.args.get("before") or None
    page = subscriptions.list_subscriptions(
        ctx.conn,
        after=cursors.decode(after, scope=_PAGE_CURSOR_SCOPE, field="after"),
        before=cursors.decode(before, scope=_PAGE_CURSOR_SCOPE, field="before"),
        tenant=tenant,
    )
    encode = partial(cursors.encode, scope=_PAGE_CURSOR_SCOPE)
    return page, {
        "here": link(after=after, before=before),
        "next": link(after=encode(page.next)) if page.next else None,
        "prev": link(before=encode(page.prev)) if page.prev else None,
    }
