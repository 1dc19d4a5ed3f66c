"""``/subscriptions/<id>``: one subscription's page, and the result of its test."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from flask import Response, g, request, url_for

from fencepost import models
from fencepost import operations as ops
from fencepost.dashboard.auth import also_in_portal, requires_role
from fencepost.dashboard.charts.panels import CHART_TEMPLATE_CONTEXT, PeriodCharts
from fencepost.dashboard.charts.retries import read_retry_causes
from fencepost.dashboard.charts.success import read_success_charts
from fencepost.dashboard.charts.tiles import read_tiles
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui import actions
from fencepost.dashboard.ui.event_log import load_log_template_context
from fencepost.dashboard.ui.exchange import prepare_body_for_display, response_decoding_hints
from fencepost.dashboard.ui.htmx import (
    coalesce_identical_requests,
    is_htmx_fragment_request,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.log_filter import LogFilter
from fencepost.dashboard.ui.names import (
    parse_path_id,
    read_enum_query_param,
)
from fencepost.dashboard.ui.pauses import describe_stop
from fencepost.dashboard.ui.periods import StatisticsPageParams, read_period
from fencepost.dashboard.ui.presentation import format_time_to_minute
from fencepost.dashboard.ui.replay_choice import ANY_TIME
from fencepost.dashboard.ui.revealing import (
    describe_last_attempt,
    endpoint_url_if_admin,
    read_failure_hint,
    read_last_subscription_failure,
    read_response_if_permitted,
)
from fencepost.dashboard.ui.rows import DeliveryListRows
from fencepost.dashboard.ui.scope import read_scope
from fencepost.dashboard.views.subscriptions import blueprint
from fencepost.deliveries import customer_wording
from fencepost.deliveries.filters import DeliveryFilter, to_absolute_time
from fencepost.deliveries.limits import list_sending_limits
from fencepost.deliveries.reasons import Whose
from fencepost.deliveries.retry import RetryPolicy
from fencepost.deliveries.states import Fact, State
from fencepost.errors import NotFoundError
from fencepost.events import TENANT_WILDCARD, type_test_event_is_sent_as
from fencepost.health.failing_types import find_failing_types
from fencepost.health.incidents import HealthStatus
from fencepost.models import Delivery, Subscription
from fencepost.stats.figures import HOUR, TimeWindow
from fencepost.store.configuration import subscriptions
from fencepost.store.configuration.secrets import (
    has_valid_old_secrets,
    list_public_keys,
    read_old_secrets_expiry,
)
from fencepost.store.configuration.tenants import get_tenant
from fencepost.store.configuration.typos import unknown_event_type_warnings
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.history import deliveries
from fencepost.store.history.timelines import read_detailed_delivery
from fencepost.store.installation.checks import is_any_worker_alive
from fencepost.store.sending.workers import read_endpoint_slowdowns
from fencepost.store.statistics import backlog, endpoints
from fencepost.store.statistics.failing_types import sample_types
from fencepost.store.statistics.figures import read_rollup_checksum
from fencepost.store.statistics.trends import read_backlog_trend
from fencepost.subscriptions.urls import url_warnings

_DETAIL_PAGE_TEMPLATE: Final = "subscriptions/show.html"
DETAIL_PAGE_TABS: Final = ("activity", "deliveries", "settings")
_MAX_RECENT_DELIVERIES: Final = 20
_MAX_RECENT_INCIDENTS: Final = 5
_MAX_SCHEDULE_ATTEMPTS_SHOWN: Final = 12
_OVERDUE_DELIVERY_THRESHOLD: Final = timedelta(seconds=5)
_TEST_EVENT_LATE_AFTER: Final = timedelta(minutes=1)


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
    if is_portal_request():
        log = LogFilter(DeliveryFilter(sub=(id_,), is_bound=True))
        context |= load_log_template_context(log, is_short=True)
    charts = PeriodCharts(period)
    if page_context["tab"] == "activity":
        context["tiles"] = read_tiles(
            period, context["standing"], context["subscription"].created_at, charts.period_totals
        )
    return render_page_or_fragment(_DETAIL_PAGE_TEMPLATE, charts=charts, **context)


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
    """Refresh the tiles and charts."""
    page_context = _detail_page_context(subscription_id)
    id_ = page_context["id"]
    period = page_context["period"]
    subscription = subscriptions.get_subscription(ctx.conn, id_, with_removed=True)
    checksum = read_rollup_checksum(ctx.conn, period.window, id_, tenant=period.effective_tenant)
    standing = backlog.read_backlog(ctx.conn, id_, tenant=g.actor.tenant)
    charts = PeriodCharts(period)
    tiles = read_tiles(period, standing, subscription.created_at)
    version = (
        checksum,
        tiles.version,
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
        tiles=tiles,
        **page_context,
    )


@blueprint.get("/_f/subscriptions/<subscription_id>/lists")
@requires_role("viewer")
@also_in_portal
@coalesce_identical_requests
def lists_region(subscription_id: str) -> Response:
    """Refresh the responses, incidents and newest deliveries."""
    page_context = _detail_page_context(subscription_id)
    context = read_detail_tab_context(
        page_context["id"], page_context["period"], page_context["tab"]
    )
    newest = context["drawn"].version if "drawn" in context else None
    stages = [(each.id, each.stage, each.cause) for each in context.get("incidents", ())]
    version = (
        context.get("answers"),
        context.get("retries"),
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
        scope = {"sub": read_scope().get("sub"), "tab": None if tab == DETAIL_PAGE_TABS[0] else tab}
        return period.query_params(**scope | overrides)

    def detail_page_url(**overrides: str | None) -> str:
        if overrides.get("tab") == DETAIL_PAGE_TABS[0]:
            overrides["tab"] = None
        params: dict[str, Any] = {"from": None} | query_params(**overrides)
        return url_for(".show", subscription_id=id_, **params)

    context = {"id": id_, "period": period, "tab": tab, "tabs": DETAIL_PAGE_TABS}
    params = query_params(auto=period.region_params().get("auto"))
    return context | {"params": params, "link": detail_page_url, **CHART_TEMPLATE_CONTEXT}


def read_health_and_backlog_context(id_: UUID) -> dict[str, Any]:
    """Load a subscription's settings, status and backlog."""
    conn = ctx.conn
    subscription = subscriptions.get_subscription(conn, id_, with_removed=True)
    tenant = subscription.tenant
    owner = get_tenant(conn, tenant) if tenant and tenant != TENANT_WILDCARD else None
    health = endpoints.read_subscription_health(conn, [id_])[id_]
    slowdown = read_endpoint_slowdowns(conn, [id_]).get(id_)
    failures = endpoints.read_last_failures(conn, [id_])
    current_backlog = backlog.read_backlog(
        conn, id_, tenant=g.actor.tenant, counts_dead=not is_portal_request()
    )
    diagnosis = ops.health.read_subscription_health(ctx, [id_]).get(id_)
    is_limited = _is_delayed_by_limits(subscription, owner, current_backlog.oldest_due_at)
    backlog_in_words = ""
    if slowdown or is_limited:
        trend = read_backlog_trend(ctx.conn, id_, tenant=g.actor.tenant)
        backlog_in_words = trend.size_and_trend_sentence
    whole_url = endpoint_url_if_admin(id_)
    has_key_pair = subscription.signature_scheme == "ed25519"
    why_stays_off = ops.plans.read_allowance(ctx).why_not_turn_on(subscription)
    return {
        "subscription": subscription,
        "why_stays_off": why_stays_off,
        "owner": owner,
        "is_limited": is_limited,
        "health": health,
        "last_success_at": endpoints.read_failure_streaks(conn, [id_])[id_].last_success_at,
        "slowdown": slowdown,
        "backlog_in_words": backlog_in_words,
        "whole_url": whole_url,
        "url_warnings": url_warnings(whole_url),
        "stop_text": describe_stop(subscription, health.paused_at),
        "diagnosis": diagnosis,
        "is_failing": diagnosis is not None and diagnosis.health is HealthStatus.FAILING,
        "failure": read_last_subscription_failure(
            id_, diagnosis.whose if diagnosis else Whose.THEIRS
        ),
        "last_error": next((each.error for each in failures.values()), None),
        "failing_types": find_failing_types(sample_types(conn, id_, tenant=g.actor.tenant)),
        "standing": current_backlog,
        "release": _read_fixable_wait_reason(subscription),
        "public_keys": list_public_keys(conn, id_) if has_key_pair else [],
        "strip": compute_retry_schedule(subscription),
        "unknown_types": unknown_event_type_warnings(conn, subscription.event_types),
        "success": read_success_charts([id_])[id_] if is_portal_request() else None,
        "overlap_end": read_old_secrets_expiry(conn, id_),
        "actions": actions.buttons_for_subscription(
            subscription,
            g.actor,
            has_old_secrets=has_valid_old_secrets(conn, id_),
            stays_off=bool(why_stays_off),
        ),
    }


def _is_delayed_by_limits(
    subscription: Subscription, owner: models.Tenant | None, oldest_due_at: datetime | None
) -> bool:
    """Return whether ordering or a limit can explain why deliveries are late while workers run."""
    if oldest_due_at is None or g.now - oldest_due_at <= _OVERDUE_DELIVERY_THRESHOLD:
        return False
    shared_limit = owner and (owner.rate_limit_per_second or owner.max_in_flight)
    has_limits = bool(subscription.ordered or list_sending_limits(subscription) or shared_limit)
    return has_limits and is_any_worker_alive(ctx.conn)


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
    """Load what a tab lists: the responses and incidents, or the newest deliveries."""
    list_filter = DeliveryFilter(sub=(id_,))
    subscription = subscriptions.get_subscription(ctx.conn, id_, with_removed=True)
    context: dict[str, Any] = {"subscription": subscription}
    if tab == "settings":
        return context
    if tab != "deliveries":
        recent = ops.incidents.list_incident_page(
            ctx, IncidentFilter(sub=id_), limit=_MAX_RECENT_INCIDENTS
        )
        context["incidents"] = recent.rows
    if is_portal_request():
        return context | {"retries": read_retry_causes(period.filter_of_figure("retried"))}
    if tab != "activity":
        rows = ops.deliveries.list_delivery_page(
            ctx, list_filter, limit=_MAX_RECENT_DELIVERIES
        ).rows
        return context | {"rows": rows, "drawn": DeliveryListRows(rows)}
    created = period.filter_of_list
    window = TimeWindow(
        to_absolute_time(created.since or ANY_TIME, g.now),
        to_absolute_time(created.until or g.now + HOUR, g.now),
    )
    answers = endpoints.count_by_http_status(ctx.conn, id_, window)
    size = sum(each.count for each in answers)
    return context | {
        "answers": answers,
        "newest": size if size == endpoints.HTTP_STATUS_SAMPLE_SIZE else None,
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
    details = read_detailed_delivery(ctx.conn, waiting.id, limit=2)
    for row in details.timeline.rows[-2:]:
        reason = str((row.detail or {}).get("reason"))
        if row.state == Fact.RELEASED and reason in customer_wording.TEXT_AND_FIX_BY_RELEASE_REASON:
            return DeliveryWaitReason(waiting.id, reason, row.error_message)
    return None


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
    policy = RetryPolicy.of(subscription, subscription.max_attempts)
    horizon = policy.horizon
    attempts = [RetryScheduleEntry(1, None, timedelta(0))]
    at = earliest = timedelta(0)
    for number in range(2, policy.max_attempts + 1):
        if horizon is not None and earliest >= horizon:
            break
        step = policy.delay_before_jitter(number - 1)
        earliest += step * policy.jitter_range[0]
        at += step * policy.jitter_range[1]
        attempts.append(RetryScheduleEntry(number, step, at))
    ends_after = horizon or at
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
    sub = subscriptions.get_subscription(ctx.conn, parse_path_id(subscription_id, "subscription"))
    event = ops.deliveries.get_event(ctx, parse_path_id(event_id, "event"))
    rows = deliveries.list_event_deliveries(ctx.conn, event.id)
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
        context["why_stays_off"] = ops.plans.read_allowance(ctx).why_not_turn_on(sub)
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
    if endpoints.read_subscription_health(ctx.conn, [sub.id])[sub.id].tenant_paused_at:
        return "tenant"
    if not is_any_worker_alive(ctx.conn):
        return "stopped"
    if wait_reason:
        return wait_reason
    return "late" if g.now - published_at > _TEST_EVENT_LATE_AFTER else ""
