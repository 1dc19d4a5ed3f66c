"""``/subscriptions``: the list, each subscription's page, and the result of a test."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, g, request, url_for
from sqlalchemy import ColumnElement, Select, select

from fencepost import models
from fencepost import operations as ops
from fencepost.dashboard.auth import also_in_portal, requires_role
from fencepost.dashboard.charts.panels import CHART_TEMPLATE_CONTEXT, PeriodCharts
from fencepost.dashboard.charts.success import read_success_charts
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db import fleet
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.db.models import Subscription as SubscriptionRow
from fencepost.dashboard.db.models import Tenant, count_rows, db, equals_any_id
from fencepost.dashboard.runtime import is_portal_request, process_services
from fencepost.dashboard.ui import actions, picker
from fencepost.dashboard.ui.event_log import LOG_PREVIEW_ROWS, load_log_template_context
from fencepost.dashboard.ui.exchange import prepare_body_for_display, response_decoding_hints
from fencepost.dashboard.ui.htmx import (
    coalesce_identical_requests,
    is_htmx_fragment_request,
    render_block_or_304,
    render_list_and_push_url,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.names import (
    parse_event_and_switch_node,
    parse_path_id,
    read_enum_query_param,
    select_subscription_ids,
)
from fencepost.dashboard.ui.periods import StatisticsPageParams, read_period
from fencepost.dashboard.ui.presentation import format_time_to_minute
from fencepost.dashboard.ui.revealing import (
    describe_last_attempt,
    endpoint_url_if_admin,
    read_failure_hint,
    read_last_subscription_failure,
    read_response_if_permitted,
)
from fencepost.dashboard.ui.rows import DeliveryListRows
from fencepost.deliveries import customer_wording, filters
from fencepost.deliveries.filters import AuditLogFilter, DeliveryFilter
from fencepost.deliveries.pagination import Page
from fencepost.deliveries.retry import RETRY_PRESETS, RetryPolicy
from fencepost.deliveries.states import Fact, State
from fencepost.errors import NotFoundError
from fencepost.events import TENANT_WILDCARD, type_test_event_is_sent_as
from fencepost.health.diagnosis import HealthDiagnosis, UnhealthySubscriptions
from fencepost.health.failing_types import find_failing_types
from fencepost.health.incidents import HealthStatus
from fencepost.models import MAX_ROWS_COUNTED, Delivery, Subscription
from fencepost.stats.figures import (
    DURATION_KINDS_IN_SEGMENT,
    END_TO_END_DURATION_NAME,
    DeliveryMetrics,
    Percentiles,
)
from fencepost.store.configuration import subscriptions
from fencepost.store.configuration.subscriptions import has_valid_old_secrets
from fencepost.store.configuration.tenants import get_tenant
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.history import deliveries
from fencepost.store.history.events import get_event
from fencepost.store.history.timelines import read_detailed_delivery
from fencepost.store.installation.checks import is_any_worker_alive
from fencepost.store.sending.workers import read_endpoint_slowdowns
from fencepost.store.statistics import backlog, endpoints
from fencepost.store.statistics.failing_types import sample_types
from fencepost.store.statistics.figures import (
    NO_DURATIONS_OR_DLQ_REASONS,
    read_metrics_by_subscription,
    read_rollup_checksum,
)
from fencepost.store.statistics.trends import read_backlog_trend
from fencepost.subscriptions.urls import url_warnings

blueprint = Blueprint("subscriptions", __name__)

_PAGE_CURSOR_SCOPE: Final = "subscriptions"
_DETAIL_PAGE_TEMPLATE: Final = "subscriptions/show.html"
DETAIL_PAGE_TABS: Final = ("activity", "deliveries", "settings")
_MAX_UNPAGED_SUBSCRIPTIONS: Final = (
    100  # subscriptions listed in the sort orders that are not paged
)
SORT_ORDERS: Final = ("failing", "waiting", "name", "retry_rate", "p95", "dlq")
STATE_FILTER_CHOICES: Final = ("failing", "recovering", "degraded", "paused")
NEWEST_FIRST_SORT: Final = "newest"  # the only order that supports pagination
# Sorting by a metric considers only this many subscriptions, taken in name order, plus those that
# are least healthy or have the most deliveries due.
_MAX_METRIC_SORT_CANDIDATES: Final = 1_000
_MAX_RECENT_DELIVERIES: Final = 20
_MAX_RECENT_INCIDENTS: Final = 5
_MAX_SCHEDULE_ATTEMPTS_SHOWN: Final = 12
_OVERDUE_DELIVERY_THRESHOLD: Final = timedelta(seconds=5)
_TEST_EVENT_LATE_AFTER: Final = timedelta(minutes=1)


@blueprint.get("/subscriptions")
@requires_role("viewer")
@also_in_portal
def index() -> Response:
    """List the top subscriptions by a metric, or page through all of them by age."""
    if is_portal_request():
        context = _portal_list_context() | load_log_template_context(
            LOG_PREVIEW_ROWS, is_paged=False
        )
    else:
        context = _operator_list_context()
    return render_list_and_push_url("subscriptions/list.html", url=context["here"], **context)


@blueprint.get("/_f/subscriptions")
@requires_role("viewer")
@also_in_portal
@coalesce_identical_requests
def list_region() -> Response:
    """Refresh the table of subscriptions."""
    context = _portal_list_context() if is_portal_request() else _operator_list_context()
    version = (context["table"], context["here"])
    return render_block_or_304("subscriptions/list.html", "rows", version=version, **context)


@blueprint.get("/subscriptions/<subscription_id>")
@requires_role("viewer")
@also_in_portal
def show(subscription_id: str) -> Response:
    """Show one subscription."""
    page_context = _detail_page_context(subscription_id)
    id_ = page_context["id"]
    period = page_context["period"]
    context = (
        page_context
        | read_health_and_backlog_context(id_)
        | read_detail_tab_context(id_, period, page_context["tab"])
    )
    return render_list_and_push_url(
        _DETAIL_PAGE_TEMPLATE, url=page_context["link"](), charts=PeriodCharts(period), **context
    )


@blueprint.get("/_f/subscriptions/<subscription_id>/state")
@requires_role("viewer")
@also_in_portal
@coalesce_identical_requests
def state_region(subscription_id: str) -> Response:
    """Refresh a subscription's settings, status and backlog."""
    page_context = _detail_page_context(subscription_id)
    context = read_health_and_backlog_context(page_context["id"])
    version = (context, page_context["params"])
    return render_block_or_304(
        _DETAIL_PAGE_TEMPLATE, "state", version=version, **page_context | context
    )


@blueprint.get("/_f/subscriptions/<subscription_id>/charts")
@requires_role("viewer")
@coalesce_identical_requests
def charts_region(subscription_id: str) -> Response:
    """Refresh the charts."""
    page_context = _detail_page_context(subscription_id)
    id_ = page_context["id"]
    period = page_context["period"]
    subscription = subscriptions.get_subscription(
        current_request_connection(), id_, with_removed=True
    )
    checksum = ops.statistics.QueryBatch(ctx, period.effective_tenant).add_query(
        read_rollup_checksum, period.step_aligned_window, id_, tenant=period.effective_tenant
    )()
    charts = PeriodCharts(period)
    version = (
        checksum,
        format_time_to_minute(g.now),
        period.query_params(),
        charts.incident_ids_and_states,
    )
    return render_block_or_304(
        _DETAIL_PAGE_TEMPLATE,
        "charts",
        version=version,
        subscription=subscription,
        charts=charts,
        **page_context,
    )


@blueprint.get("/_f/subscriptions/<subscription_id>/lists")
@requires_role("viewer")
@also_in_portal
@coalesce_identical_requests
def lists_region(subscription_id: str) -> Response:
    """Refresh the responses, dead letters and newest deliveries."""
    page_context = _detail_page_context(subscription_id)
    context = read_detail_tab_context(
        page_context["id"], page_context["period"], page_context["tab"]
    )
    newest = [(row.id, row.seq) for row in context.get("rows", ())]
    stages = [(each.id, each.stage, each.cause) for each in context.get("incidents", ())]
    version = (
        context.get("answers"),
        context.get("groups"),
        newest,
        stages,
        page_context["params"],
    )
    return render_block_or_304(
        _DETAIL_PAGE_TEMPLATE, "lists", version=version, **page_context | context
    )


def _detail_page_context(subscription_id: str) -> dict[str, Any]:
    """Return the context that all regions of a subscription's page share."""
    id_ = parse_path_id(subscription_id, "subscription")
    period = read_period(id_)
    # The portal has no tabs.
    tab = None if is_portal_request() else read_enum_query_param("tab", DETAIL_PAGE_TABS)

    def query_params(**overrides: str | None) -> dict[str, Any]:
        all_params = period.query_params(**{"sub": None, "tab": tab, **overrides})
        return {
            name: value
            for name, value in all_params.items()
            if (name, value) != ("tab", DETAIL_PAGE_TABS[0])
        }

    def detail_page_url(**overrides: str | None) -> str:
        return url_for(".show", subscription_id=id_, **query_params(**overrides))

    context = {"id": id_, "period": period, "tab": tab, "tabs": DETAIL_PAGE_TABS}
    return context | {"params": query_params(), "link": detail_page_url, **CHART_TEMPLATE_CONTEXT}


def _operator_list_context() -> dict[str, Any]:
    """Load the template context for the operators' list of subscriptions."""
    period = read_period(allow_every=True)
    sort = read_enum_query_param("sort", (*SORT_ORDERS, NEWEST_FIRST_SORT))
    state = read_enum_query_param("state", ("", *STATE_FILTER_CHOICES)) or None
    name = filters.parse_search_text("q", request.args.get("q", "").strip() or None)
    # The "newest" order cannot filter by name or state, so fall back to sorting by name.
    if sort == NEWEST_FIRST_SORT and (name or state):
        sort = "name"

    def list_url(**overrides: str | None) -> str:
        params = {
            "seg": None,
            "q": name,
            "state": state,
            "sort": None if sort == "failing" else sort,
        }
        return url_for(".index", **period.query_params(**params | overrides))

    context: dict[str, Any] = {
        "period": period, "link": list_url, "sort": sort, "state": state, "here": list_url(),
        "q": name, "prev": None, "next": None, **CHART_TEMPLATE_CONTEXT,
    }  # fmt: skip
    if sort != NEWEST_FIRST_SORT:
        table = read_subscription_table(
            period, sort=sort, state=state, name=name, limit=_MAX_UNPAGED_SUBSCRIPTIONS
        )
        return context | {"table": table}
    page, links = _paginate_subscriptions(period.tenant, list_url)
    rows = _read_table_rows([row.id for row in page.rows], period, None)
    return context | links | {"table": SubscriptionTable(rows, len(page.rows), NEWEST_FIRST_SORT)}


def _portal_list_context() -> dict[str, Any]:
    """Load the template context for the portal's list of endpoints."""
    page, links = _paginate_subscriptions(g.actor.tenant, partial(url_for, ".index"))
    ids = [row.id for row in page.rows]
    statuses = _fill_in_missing_health(
        ops.statistics.query_nodes_and_merge(ctx, endpoints.read_subscription_health, ids), ids
    )
    healths = ops.health.read_subscription_health(ctx, ids)
    success = read_success_charts(ids)
    lacks = ops.accounts.count_lacking_deliveries(
        ctx, ids, g.actor.tenant, maximum=backlog.COUNT_CAP_PER_SUBSCRIPTION
    )
    is_paused = any(each.tenant_paused_at for each in statuses.values())
    return links | {
        "table": [
            (row, statuses[row.id], healths.get(row.id), success[row.id], lacks[row.id])
            for row in page.rows
        ],
        "maximum": backlog.COUNT_CAP_PER_SUBSCRIPTION,
        "paused_reason": is_paused
        and get_tenant(current_request_connection(), g.actor.tenant).paused_reason,
        "why_full": ops.subscriptions.message_if_at_endpoint_limit(ctx),
    }


def _fill_in_missing_health(
    healths: Mapping[UUID, endpoints.SubscriptionHealth], ids: Sequence[UUID]
) -> Mapping[UUID, endpoints.SubscriptionHealth]:
    """Add the status of subscriptions that have not yet been replicated to their tenant's node."""
    missing = [id_ for id_ in ids if id_ not in healths]
    if not missing:
        return healths
    return {**healths, **endpoints.read_subscription_health(current_request_connection(), missing)}


def _paginate_subscriptions(
    tenant: str | None, link: Callable[..., str]
) -> tuple[Page[Subscription], dict[str, Any]]:
    """Return the requested page, newest first, and the links to it and its neighbours."""
    cursors = process_services().cursor_codec()
    after = request.args.get("after") or None
    before = request.args.get("before") or None
    page = subscriptions.list_subscriptions(
        current_request_connection(),
        after=cursors.decode(after, scope=_PAGE_CURSOR_SCOPE, field="after"),
        before=cursors.decode(before, scope=_PAGE_CURSOR_SCOPE, field="before"),
        tenant=tenant,
    )
    return page, {
        "here": link(after=after, before=before),
        "next": link(after=cursors.encode(page.next, scope=_PAGE_CURSOR_SCOPE))
        if page.next
        else None,
        "prev": link(before=cursors.encode(page.prev, scope=_PAGE_CURSOR_SCOPE))
        if page.prev
        else None,
    }


# The table of subscriptions


@dataclass(frozen=True, slots=True)
class SubscriptionTableRow:
    """A subscription and its statistics."""

    id: UUID
    name: str
    endpoint_masked: str
    state: str
    tenant: str | None
    certificate_expires_at: datetime | None
    is_failing: bool
    figures: DeliveryMetrics
    per_minute: float  # successful deliveries per minute
    total: Percentiles | None  # percentiles of the end-to-end delivery time
    standing: backlog.SubscriptionBacklog
    failure: endpoints.SubscriptionLastFailure | None  # the subscription's most recent failure
    streak: endpoints.FailureStreak
    away: str | None  # the name of its tenant's node, if that node is unreachable
    diagnosis: HealthDiagnosis | None = None


@dataclass(frozen=True, slots=True)
class SubscriptionTable:
    """The rows to show, out of ``total`` matching subscriptions (capped or estimated)."""

    rows: Sequence[SubscriptionTableRow]
    total: int
    sort: str

    @property
    def is_truncated(self) -> bool:
        """Whether some subscriptions are not shown."""
        return len(self.rows) < self.total


def read_subscription_table(
    period: StatisticsPageParams,
    *,
    sort: str = "failing",
    state: str | None = None,
    name: str | None = None,
    limit: int,
    survey: UnhealthySubscriptions | None = None,
    then: Sequence[UUID] = (),
) -> SubscriptionTable:
    """Load the table of subscriptions.

    Pass ``survey`` if it is already loaded. The ids in ``then`` rank after the unhealthy ones.
    """
    if survey is None:
        survey = ops.health.find_unhealthy_subscriptions(ctx, period.effective_tenant, period.sub)
    worst = list(dict.fromkeys([*survey.ids_worst_first(), *then]))
    unexamined = 0
    if state and state != HealthStatus.PAUSED:
        worst = survey.ids_with_health(HealthStatus(state))
        unexamined = 0 if name else survey.estimates[state]
    query = _select_ids_by_list_filter(period, state, name, worst)
    if sort == "waiting":
        worst = [
            each.id
            for each in ops.statistics.query_nodes_and_merge(
                ctx, backlog.count_due_by_subscription, tenant=g.actor.tenant
            )
        ]
    # Cutting ``worst`` to ``limit`` is safe only when no list filter can remove any of them later.
    if sort == "failing" and not name and state != HealthStatus.PAUSED:
        worst = worst[:limit]
    if sort in {"failing", "waiting", "name"}:
        candidate_ids, total = _candidate_ids_and_match_count(
            query, limit, worst[:_MAX_METRIC_SORT_CANDIDATES]
        )
    else:
        candidate_ids, total = _candidate_ids_and_match_count(
            query, _MAX_METRIC_SORT_CANDIDATES, worst[:_MAX_UNPAGED_SUBSCRIPTIONS]
        )
    ids = _sort_ids_by_metric(candidate_ids, sort, worst, period)[:limit]
    return SubscriptionTable(_read_table_rows(ids, period, survey), total + unexamined, sort)


def _select_ids_by_list_filter(
    period: StatisticsPageParams, state: str | None, name: str | None, ids_in_state: Sequence[UUID]
) -> Select[Any]:
    query = select_subscription_ids(period.effective_tenant)
    if name:
        query = query.where(SubscriptionRow.name.icontains(name, autoescape=True))
    if period.sub is not None:
        query = query.where(SubscriptionRow.id == period.sub)
    if state == "paused":
        query = query.where(_is_paused_sql_condition())
    elif state:
        query = query.where(equals_any_id(SubscriptionRow.id, ids_in_state[: MAX_ROWS_COUNTED + 1]))
    return query


def _is_paused_sql_condition() -> ColumnElement[bool]:
    """Return the condition that a subscription or its tenant is paused."""
    paused = select(Tenant.id).where(Tenant.paused_reason.is_not(None), Tenant.removed_at.is_(None))
    return (SubscriptionRow.state == "paused") | SubscriptionRow.tenant.in_(paused)


def _candidate_ids_and_match_count(
    query: Select[Any], maximum: int, worst: Sequence[UUID]
) -> tuple[Sequence[UUID], int]:
    """Return the first matching ids by name plus those among ``worst``, and the total count."""
    by_name = query.order_by(SubscriptionRow.name, SubscriptionRow.id)
    ids = list(db.session.scalars(by_name.limit(maximum)))
    if len(ids) < maximum:
        return ids, len(ids)
    ids += db.session.scalars(by_name.where(equals_any_id(SubscriptionRow.id, worst)))
    return list(dict.fromkeys(ids)), count_rows(query)


def _sort_ids_by_metric(
    ids: Sequence[UUID], sort: str, worst: Sequence[UUID], period: StatisticsPageParams
) -> Sequence[UUID]:
    """Sort ids that are in name order by a metric: worst first, missing values last."""
    scores: Mapping[UUID, float | None]
    match sort:
        case "failing" | "waiting":
            scores = {id_: len(worst) - rank for rank, id_ in enumerate(worst)}
        case "retry_rate":
            figures = ops.statistics.query_nodes_and_merge(
                ctx,
                read_metrics_by_subscription,
                period.window,
                ids,
                of=NO_DURATIONS_OR_DLQ_REASONS,
                tenant=period.effective_tenant,
            )
            scores = {id_: each.retry_rate for id_, each in figures.items()}
        case "p95":
            figures = ops.statistics.query_nodes_and_merge(
                ctx,
                read_metrics_by_subscription,
                period.window,
                ids,
                of=DURATION_KINDS_IN_SEGMENT[END_TO_END_DURATION_NAME],
                tenant=period.effective_tenant,
            )
            totals = {
                id_: each.percentiles_of_segment(END_TO_END_DURATION_NAME)
                for id_, each in figures.items()
            }
            scores = {id_: total.p95_ms for id_, total in totals.items() if total}
        case "dlq":
            backlogs = ops.statistics.query_nodes_and_merge(
                ctx, backlog.read_subscription_backlogs, ids, tenant=g.actor.tenant
            )
            scores = {id_: each.dead for id_, each in backlogs.items()}
        case _:
            return ids

    def sort_key(id_: UUID) -> float:
        score = scores.get(id_)
        return 1.0 if score is None else -score

    return sorted(ids, key=sort_key)


def _read_table_rows(
    ids: Sequence[UUID], period: StatisticsPageParams, survey: UnhealthySubscriptions | None
) -> Sequence[SubscriptionTableRow]:
    reads = ops.statistics.QueryBatch(ctx)
    pending_reads = (
        reads.add_query(
            read_metrics_by_subscription,
            period.window,
            ids,
            of=DURATION_KINDS_IN_SEGMENT[END_TO_END_DURATION_NAME],
            tenant=period.effective_tenant,
        ),
        reads.add_query(backlog.read_subscription_backlogs, ids, tenant=g.actor.tenant),
        reads.add_query(endpoints.read_last_failures, ids),
        reads.add_query(endpoints.read_failure_streaks, ids),
    )
    figures = pending_reads[0]()
    backlogs = pending_reads[1]()
    failures = pending_reads[2]()
    streaks = pending_reads[3]()
    query = select(
        SubscriptionRow.id,
        SubscriptionRow.name,
        SubscriptionRow.endpoint_masked,
        SubscriptionRow.state,
        SubscriptionRow.tenant,
        SubscriptionRow.certificate_expires_at,
        SubscriptionRow.created_at,
    ).where(equals_any_id(SubscriptionRow.id, ids))
    row_by_id = {row.id: row for row in db.session.execute(query)}
    away = ops.tenants.find_unreachable_tenants(ctx, {row.tenant for row in row_by_id.values()})
    diagnoses = survey.found if survey else {}
    healths = {
        id_: diagnoses[id_]
        for id_ in row_by_id
        if id_ in diagnoses and row_by_id[id_].tenant not in away
    }
    undiagnosed_ids = [id_ for id_ in ids if id_ not in healths]
    healths |= ops.health.read_subscription_health(
        ctx, undiagnosed_ids, may_wait=not survey or bool(survey.estimates)
    )
    return [
        SubscriptionTableRow(
            *row_by_id[subscription_id][:6],
            is_failing=subscription_id in healths
            and healths[subscription_id].health is HealthStatus.FAILING,
            figures=figures[subscription_id],
            per_minute=figures[subscription_id].delivered
            / period.length_in_minutes(row_by_id[subscription_id].created_at),
            total=figures[subscription_id].percentiles_of_segment(END_TO_END_DURATION_NAME),
            standing=backlogs[subscription_id],
            failure=failures.get(subscription_id),
            streak=streaks[subscription_id],
            away=away.get(row_by_id[subscription_id].tenant),
            diagnosis=healths.get(subscription_id),
        )
        for subscription_id in ids
        if subscription_id in row_by_id
    ]


# The page of one subscription


def read_health_and_backlog_context(id_: UUID) -> dict[str, Any]:
    """Load a subscription's settings, status and backlog."""
    conn = current_request_connection()
    subscription = subscriptions.get_subscription(conn, id_, with_removed=True)
    reads = ops.statistics.QueryBatch(ctx)
    tenant = subscription.tenant
    owner = get_tenant(conn, tenant) if tenant and tenant != TENANT_WILDCARD else None
    healths = reads.add_query(endpoints.read_subscription_health, [id_])
    streaks = reads.add_query(endpoints.read_failure_streaks, [id_])
    slowdowns = reads.add_query(read_endpoint_slowdowns, [id_])
    failures = reads.add_query(endpoints.read_last_failures, [id_])
    types = reads.add_query(sample_types, id_, tenant=g.actor.tenant)
    current_backlog = reads.add_query(
        backlog.read_backlog, id_, tenant=g.actor.tenant, counts_dead=not is_portal_request()
    )()
    health = _fill_in_missing_health(healths(), [id_])[id_]
    slowdown = slowdowns().get(id_)
    diagnosis = ops.health.read_subscription_health(ctx, [id_]).get(id_)
    is_limited = _is_held_up_by_limits(subscription, owner, current_backlog.oldest_due_at)
    backlog_in_words = ""
    if slowdown or is_limited:
        trend = ops.statistics.query_nodes_and_merge(
            ctx, read_backlog_trend, id_, tenant=g.actor.tenant
        )
        backlog_in_words = trend.size_and_trend_sentence
    whole_url = endpoint_url_if_admin(id_)
    has_key_pair = subscription.signature_scheme == "ed25519"
    return {
        "subscription": subscription,
        "owner": owner,
        "is_limited": is_limited,
        "health": health,
        "last_success_at": streaks()[id_].last_success_at,
        "slowdown": slowdown,
        "backlog_in_words": backlog_in_words,
        "whole_url": whole_url,
        "url_warnings": url_warnings(whole_url),
        "paused_by": _find_pausing_actor(health) if subscription.state == "paused" else None,
        "knows_pauser": not fleet.fleet_nodes()
        or fleet.fleet_nodes().owner.name not in fleet.sorted_omitted_node_names(),
        "away": ops.tenants.find_unreachable_tenants(ctx, [tenant]).get(tenant),
        "diagnosis": diagnosis,
        "is_failing": diagnosis is not None and diagnosis.health is HealthStatus.FAILING,
        "failure": read_last_subscription_failure(id_),
        "last_error": next((each.error for each in failures().values()), None),
        "failing_types": find_failing_types(types()),
        "standing": current_backlog,
        "release": _read_fixable_wait_reason(subscription),
        "public_keys": subscriptions.list_public_keys(conn, id_) if has_key_pair else [],
        "strip": compute_retry_schedule(subscription),
        "unknown_types": picker.unknown_pattern_warnings(subscription.event_types),
        "success": read_success_charts([id_])[id_] if is_portal_request() else None,
        "overlap_end": subscriptions.read_old_secrets_expiry(conn, id_),
        "actions": actions.buttons_for_subscription(
            subscription, g.actor.role, has_old_secrets=has_valid_old_secrets(conn, id_)
        ),
    }


def _is_held_up_by_limits(
    subscription: Subscription, owner: models.Tenant | None, oldest_due_at: datetime | None
) -> bool:
    """Return whether ordering or a limit can explain why deliveries are late while workers run."""
    if oldest_due_at is None or g.now - oldest_due_at <= _OVERDUE_DELIVERY_THRESHOLD:
        return False
    has_limits = subscription.ordered or any(
        each.rate_limit_per_second or each.max_in_flight
        for each in (subscription, owner or subscription)
    )
    return (
        has_limits
        and ops.statistics.QueryBatch(ctx, subscription.tenant).add_query(is_any_worker_alive)()
    )


def _read_fixable_wait_reason(subscription: Subscription) -> DeliveryWaitReason | None:
    """Return why a recent delivery is waiting for an OAuth2 token or an expression, if one is."""
    if not (subscription.oauth2 or subscription.filter or subscription.transform):
        return None
    list_filter = DeliveryFilter(sub=(subscription.id,))
    return _first_retry_wait_reason(
        ops.deliveries.list_delivery_page(ctx, list_filter, limit=_MAX_RECENT_DELIVERIES).rows
    )


def read_detail_tab_context(
    id_: UUID, period: StatisticsPageParams, tab: str | None
) -> dict[str, Any]:
    """Load what a tab lists: the responses and dead letters, or the newest deliveries."""
    list_filter = DeliveryFilter(sub=(id_,))
    context: dict[str, Any] = {
        "subscription": subscriptions.get_subscription(
            current_request_connection(), id_, with_removed=True
        )
    }
    if tab == "settings":
        return context
    if tab != "deliveries":
        recent = ops.incidents.list_incident_page(
            ctx, IncidentFilter(sub=id_), limit=_MAX_RECENT_INCIDENTS
        )
        context["incidents"] = recent.rows
    if tab != "activity":
        rows = ops.deliveries.list_delivery_page(
            ctx, list_filter, limit=_MAX_RECENT_DELIVERIES
        ).rows
        return context | {"rows": rows, "drawn": DeliveryListRows.with_auto_fit_time_axis(rows)}
    samples = ops.statistics.make_node_query_runner(ctx)(
        lambda node: endpoints.count_by_http_status(node, id_, period.window)
    )
    sizes = [sum(each.count for each in sample) for sample in samples]
    return context | {
        "answers": endpoints.HttpStatusCount.merge_from_nodes(samples),
        "newest": sum(sizes) if endpoints.HTTP_STATUS_SAMPLE_SIZE in sizes else None,
        "groups": ops.dead_letters.group_by_subscription(ctx, list_filter),
    }


@dataclass(frozen=True, slots=True)
class DeliveryWaitReason:
    """Why a delivery waits without having failed."""

    delivery_id: UUID
    reason: str  # a key of ``customer_wording.TEXT_AND_FIX_BY_RELEASE_REASON``
    message: str | None


def _first_retry_wait_reason(rows: Sequence[Delivery]) -> DeliveryWaitReason | None:
    """Return why the first retrying delivery waits, if for an OAuth2 token or an expression."""
    waiting = next((row for row in rows if row.current_state is State.RETRIED), None)
    if waiting is None:
        return None
    with fleet.using_node(
        ctx.find_node_where(lambda conn: deliveries.get_delivery(conn, waiting.id))
    ):
        details = read_detailed_delivery(current_request_connection(), waiting.id, limit=2)
    for row in details.timeline.rows[-2:]:
        reason = str((row.detail or {}).get("reason"))
        if row.state == Fact.RELEASED and reason in customer_wording.TEXT_AND_FIX_BY_RELEASE_REASON:
            return DeliveryWaitReason(waiting.id, reason, row.error_message)
    return None


def _find_pausing_actor(health: endpoints.SubscriptionHealth) -> str | None:
    """Return who paused the subscription, from the audit log. A tenant sees only its own pauses."""
    pauses = AuditLogFilter(
        action="subscription.pause", target=str(health.id), outcome="done", since=health.paused_at
    )
    return next(
        (each.row.actor for each in ops.audit.list_audit_entries(ctx, pauses, limit=1).rows), None
    )


@dataclass(frozen=True, slots=True)
class RetryScheduleEntry:
    """An attempt in the retry schedule."""

    number: int
    after: timedelta | None  # the wait before this attempt, without jitter
    at: timedelta  # the latest time of this attempt, relative to the first attempt


@dataclass(frozen=True, slots=True)
class RetrySchedule:
    """A retry schedule. Times are relative to the first attempt."""

    tries: Sequence[RetryScheduleEntry]
    left_out: int  # the number of later attempts that ``tries`` omits
    ends_after: timedelta  # the latest time of the last attempt
    horizon: timedelta | None  # the retry preset's time limit, at which the last attempt is made
    jitter: tuple[float, float]  # the range of factors applied to each wait


def compute_retry_schedule(subscription: Subscription) -> RetrySchedule:
    """Compute the retry schedule, assuming the receiver never asks for a longer wait."""
    policy = RetryPolicy(
        max_attempts=subscription.max_attempts,
        base=timedelta(seconds=subscription.backoff_base_seconds),
        cap=timedelta(seconds=subscription.backoff_cap_seconds),
        preset=subscription.retry_preset,
    )
    horizon = RETRY_PRESETS[policy.preset].horizon if policy.preset else None
    attempts = [RetryScheduleEntry(1, None, timedelta(0))]
    at = timedelta(0)
    for number in range(2, policy.max_attempts + 1):
        step = policy.delay_before_jitter(number - 1)
        at += step * policy.jitter_range[1]
        attempts.append(RetryScheduleEntry(number, step, at))
    ends_after = at if horizon is None else min(at, horizon)
    return RetrySchedule(
        attempts[:_MAX_SCHEDULE_ATTEMPTS_SHOWN],
        max(0, len(attempts) - _MAX_SCHEDULE_ATTEMPTS_SHOWN),
        ends_after,
        horizon,
        policy.jitter_range,
    )


# The result of a test


@blueprint.get("/subscriptions/<subscription_id>/tests/<event_id>")
@requires_role("viewer")
@also_in_portal
def test_result(subscription_id: str, event_id: str) -> Response:
    """Show the response to a test event. The page polls until there is one."""
    sub = subscriptions.get_subscription(
        current_request_connection(), parse_path_id(subscription_id, "subscription")
    )
    id_ = parse_event_and_switch_node(event_id)
    conn = current_request_connection()
    event = get_event(conn, id_)
    rows = deliveries.list_event_deliveries(conn, event.id)
    delivery = next((row for row in rows if row.subscription_id == sub.id), None)
    if delivery is None and event.only_subscription_id != sub.id:
        raise NotFoundError("This endpoint has no such test.")
    context: dict[str, Any] = {
        "subscription": sub,
        "event": event,
        "event_type": type_test_event_is_sent_as(event.event_type) or event.event_type,
        "delivery": delivery,
    }
    if delivery and (delivery.last_status or delivery.last_error or delivery.dead_at):
        context |= _test_delivery_context(delivery)
    else:
        release = _first_retry_wait_reason([delivery]) if delivery else None
        wait_reason = release.reason if release else ""
        delay = _why_test_event_waits(sub, event.created_at, wait_reason)
        if is_htmx_fragment_request() and request.args.get("shown") == delay:
            # The status is unchanged, so send nothing: screen readers would repeat replaced text.
            return Response(status=204)
        context |= {"outcome": "held" if delay else "pending", "delay": delay}
    return render_page_or_fragment("subscriptions/test.html", **context)


def _test_delivery_context(delivery: Delivery) -> dict[str, Any]:
    response, _ = read_response_if_permitted(delivery.id, delivery.attempt_count)
    return {
        "outcome": "delivered" if delivery.current_state is State.DELIVERED else "failed",
        "said": describe_last_attempt(delivery),
        "hint": read_failure_hint(delivery),
        "content": response
        and prepare_body_for_display(response.body, response_decoding_hints(response)),
        "is_cut": response and response.is_truncated,
    }


def _why_test_event_waits(sub: Subscription, published_at: datetime, wait_reason: str) -> str:
    """Return why a test is delayed, or an empty string if its response is expected any moment."""
    if endpoints.read_subscription_health(current_request_connection(), [sub.id])[
        sub.id
    ].tenant_paused_at:
        return "tenant"
    if not is_any_worker_alive(current_request_connection()):
        return "stopped"
    if wait_reason:
        return wait_reason
    return "late" if g.now - published_at > _TEST_EVENT_LATE_AFTER else ""
