"""``/overview``: system status, key metrics, charts and open alerts."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from hashlib import sha256
from typing import Any, Final, cast
from uuid import UUID

from flask import Blueprint, Response, g, redirect, request, url_for
from sqlalchemy import func, select
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import also_in_portal, requires_no_login, requires_role
from fencepost.dashboard.charts.panels import CHART_TEMPLATE_CONTEXT, PeriodCharts
from fencepost.dashboard.charts.tiles import Tiles, read_tiles
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.db.models import Delivery, Subscription, Tenant, count_rows, db
from fencepost.dashboard.ui import names
from fencepost.dashboard.ui.errors import home_page_path
from fencepost.dashboard.ui.htmx import (
    coalesce_identical_requests,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.layout import NavigationBarData
from fencepost.dashboard.ui.lists import name_destinations
from fencepost.dashboard.ui.names import subscription_names_by_id
from fencepost.dashboard.ui.periods import StatisticsPageParams, known_since, read_period
from fencepost.dashboard.ui.rows import DeliveryListRows
from fencepost.deliveries.explanation import FENCED_OUT_LABEL
from fencepost.health.alerts import Alert, AlertKind
from fencepost.health.diagnosis import HealthDiagnosis, UnhealthySubscriptions
from fencepost.health.failing_types import find_failing_types
from fencepost.health.incidents import HealthStatus, Incident
from fencepost.health.status import InstallationStatus
from fencepost.health.verdict import Verdict
from fencepost.models import MissingEncryptionKeyBacklog, Worker
from fencepost.operations.status import Part, read_status
from fencepost.stats.figures import (
    DeliveryMetrics,
    TimeWindow,
)
from fencepost.store.health.alerts import read_open_alerts
from fencepost.store.health.diagnoses import survey_subscription_health
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.sending.refused_rows import RefusedRowGroup, read_refused_row_groups
from fencepost.store.sending.settlements import read_missing_encryption_keys
from fencepost.store.statistics.backlog import (
    BacklogCounts,
    FencedWriteCount,
    count_fenced_writes,
    read_backlog,
)
from fencepost.store.statistics.endpoints import read_hosts, tenants_of_subscriptions
from fencepost.store.statistics.failing_types import sample_types
from fencepost.store.statistics.figures import (
    NO_DURATIONS_OR_DLQ_REASONS,
    read_counters_and_histograms,
    read_rollup_checksum,
)
from fencepost.store.statistics.outcomes import read_outcomes
from fencepost.store.statistics.trends import list_overdue_deliveries

blueprint = Blueprint("overview", __name__)

_MAX_OVERDUE_DELIVERY_ROWS: Final = 50
_MAX_LATEST_DELIVERIES: Final = 6
_ONE_MINUTE: Final = timedelta(minutes=1)  # charts advance at this interval
_RECENT_SUCCESS_WINDOW: Final = timedelta(minutes=5)  # a success this recent shows "Delivering"
_MAX_UNHEALTHY_NAMES_SHOWN: Final = 3
_MAX_STALLED_INCIDENTS_READ: Final = 50
_MAX_LISTED_TENANTS: Final = 10
_HIDE_SILENT_WORKER_AFTER: Final = timedelta(hours=1)  # workers silent for longer are hidden


@blueprint.get("/")
@requires_no_login
@also_in_portal
def home() -> BaseResponse:
    """Redirect to the home page."""
    return redirect(request.script_root + home_page_path())


@blueprint.get("/overview")
@requires_role("viewer")
def index() -> Response:
    """Show the overview."""
    period = read_period()
    charts = PeriodCharts(period)
    tiles = _metric_tiles_context(period, charts.period_totals)
    return render_page_or_fragment(
        "overview/index.html",
        **_common_template_context(period),
        **tiles,
        charts=charts,
        **_read_latest_deliveries(period),
    )


@blueprint.get("/overview/waiting")
@requires_role("viewer")
def longest_waiting() -> Response:
    """List the deliveries that have been due the longest, except those that are paused."""
    period = read_period()
    is_live = bool(names.read_enum_query_param("live", ("", "1")))
    sub = period.sub
    tenant = period.effective_tenant
    outbox = None if sub or tenant else read_status(ctx, "oldest_event").oldest_event
    backlog = read_backlog(ctx.conn, sub, tenant=tenant, counts_dead=False)
    rows = list_overdue_deliveries(
        ctx.conn, sub, tenant=tenant, is_live=is_live, limit=_MAX_OVERDUE_DELIVERY_ROWS + 1
    )
    subscription_ids = {row.subscription_id for row in rows}
    if sub:
        subscription_ids.add(sub)
    return render_page_or_fragment(
        "overview/waiting.html",
        period=period,
        is_live=is_live,
        rows=rows[:_MAX_OVERDUE_DELIVERY_ROWS],
        is_cut=len(rows) > _MAX_OVERDUE_DELIVERY_ROWS,
        names=subscription_names_by_id(subscription_ids),
        outbox=outbox,
        standing=backlog,
    )


@blueprint.get("/_f/overview/tiles")
@requires_role("viewer")
@coalesce_identical_requests
def refresh_tiles() -> Response:
    """Refresh the status line, the key metrics and the list of problems."""
    period = read_period()
    context = _metric_tiles_context(period)
    version = context["overview"].tiles_etag_data
    return render_block_or_304(
        "overview/index.html",
        "tiles",
        version=version,
        **_common_template_context(period),
        **context,
    )


@blueprint.get("/_f/overview/charts")
@requires_role("viewer")
@coalesce_identical_requests
def charts() -> Response:
    """Refresh the charts and the percentiles."""
    period = read_period()
    context = _common_template_context(period)
    checksum = read_rollup_checksum(
        ctx.conn, period.window, period.sub, tenant=period.effective_tenant
    )
    charts = PeriodCharts(period)
    version = (
        period.query_params(),
        checksum,
        _intervals_since_epoch(_ONE_MINUTE),
        context["is_empty"],
        charts.incident_ids_and_states,
    )
    return render_block_or_304(
        "overview/index.html", "charts", version=version, charts=charts, **context
    )


@blueprint.get("/_f/overview/tables")
@requires_role("viewer")
@coalesce_identical_requests
def refresh_tables() -> Response:
    """Refresh the latest deliveries."""
    period = read_period()
    latest = _read_latest_deliveries(period)
    return render_block_or_304(
        "overview/index.html",
        "tables",
        version=(period.region_params(), latest["drawn"].version),
        period=period,
        is_empty=not latest["drawn"].deliveries and has_no_deliveries(),
        **latest,
    )


@blueprint.get("/_f/nav")
@requires_role("viewer")
@coalesce_identical_requests
def refresh_dlq_count() -> Response:
    """Refresh the DLQ count in the navigation bar."""
    nav = NavigationBarData()
    return render_block_or_304("layout.html", "nav_count", version=nav.dead_letter_counts, nav=nav)


def _common_template_context(period: StatisticsPageParams) -> dict[str, Any]:
    def overview_url(**overrides: str) -> str:
        return url_for(".index", **period.query_params(**overrides))

    return {
        "period": period,
        "link": overview_url,
        "is_empty": has_no_deliveries(),
        **CHART_TEMPLATE_CONTEXT,
    }


def _metric_tiles_context(
    period: StatisticsPageParams, figures: DeliveryMetrics | None = None
) -> dict[str, Any]:
    query = names.select_subscription_ids(period.effective_tenant)
    return {
        "overview": read_overview(period, g.now, figures),
        "newest": db.session.scalar(query.order_by(Subscription.id.desc()).limit(1)),
        "max_named": _MAX_LISTED_TENANTS,
        "max_listed": _MAX_UNHEALTHY_NAMES_SHOWN,
        "fenced_out": FENCED_OUT_LABEL,
    }


def _read_latest_deliveries(period: StatisticsPageParams) -> dict[str, Any]:
    """Load the newest deliveries, however old, unless a person has picked a period."""
    scope = period.filter_of_list
    rows = ops.deliveries.list_delivery_page(ctx, scope, limit=_MAX_LATEST_DELIVERIES).rows
    return {"drawn": DeliveryListRows(rows), "names": name_destinations(rows, ())}


def _intervals_since_epoch(length: timedelta) -> int:
    """Return a counter that increases once per ``length``."""
    return int(cast("datetime", g.now).timestamp() // length.total_seconds())


# Tiles and status line


@dataclass(frozen=True, slots=True)
class WorkerSummary:
    """The workers that should be running, each with its health."""

    rows: Sequence[Worker]
    last_beat: datetime | None  # the most recent heartbeat of any worker

    @property
    def alive_or_late_count(self) -> int:
        """The number of workers that are alive or late."""
        return sum(each.is_running for each in self.rows)

    @property
    def on_time_heartbeat_count(self) -> int:
        """The number of workers whose heartbeat is on time."""
        return sum(each.health == "alive" for each in self.rows)

    @property
    def unable_to_deliver_by_reason(self) -> Mapping[str, Sequence[Worker]]:
        """Running workers that cannot deliver, grouped by reason."""
        by_reason: defaultdict[str, list[Worker]] = defaultdict(list)
        for each in self.rows:
            if each.is_running and each.trouble:
                by_reason[each.trouble].append(each)
        return by_reason

    @property
    def with_overdue_heartbeat(self) -> Sequence[Worker]:
        """The workers that are late or silent."""
        return [each for each in self.rows if each.health != "alive"]


@dataclass(frozen=True, slots=True)
class SubscriptionCounts:
    """Subscription counts by state, each up to a limit, and the tenants that need attention."""

    total: int
    paused: int
    since: datetime | None  # when the first subscription was added, even if it has been removed
    ids_failing: Sequence[UUID]  # the failing subscriptions, worst first
    worst: Mapping[UUID, str]  # names of the worst few failing subscriptions
    affected: Sequence[str]  # the tenants of the failing subscriptions, worst first
    # Holds up to one more tenant than the page lists, so that the page can say there are more.
    paused_tenants: Sequence[str]
    estimated: int = 0  # estimated number of failing subscriptions among those not examined
    degraded: int = 0

    @property
    def failing_count(self) -> int:
        """The number of failing subscriptions."""
        return len(self.ids_failing) + self.estimated


@dataclass(frozen=True, slots=True)
class Overview:
    """The data for the overview's status line and metric tiles."""

    period: StatisticsPageParams
    now: datetime
    standing: BacklogCounts
    tiles: Tiles
    verdict: Verdict
    unhealthy: Sequence[tuple[UUID, HealthDiagnosis]]  # not explained by us or by their host
    names: Mapping[UUID, str]  # of a subscription of each failing type
    fenced: FencedWriteCount
    workers: WorkerSummary
    census: SubscriptionCounts
    keyless: Sequence[MissingEncryptionKeyBacklog]
    refused: Sequence[RefusedRowGroup]
    alerts: Sequence[AlertSummary]
    open_incidents: int
    # Incidents whose subscription is paused, or has recovered but still misses events, each with
    # that subscription's name. Those that are listed as unhealthy are left out.
    unsettled: Sequence[tuple[str, Incident]] = ()
    # The user is bound to a tenant, so sees no workers, encryption keys or alerts.
    is_bound: bool = False

    @property
    def digest(self) -> str:
        """A hash for ``live.js``, which changes whenever another part of the page may have."""
        facts = (self.standing, self.tiles.figures, self.open_incidents, self.verdict.status.holds)
        return sha256(repr(facts).encode()).hexdigest()[:16]

    @property
    def tiles_etag_data(self) -> object:
        """A value that changes with the tiles' content, but not with every heartbeat."""
        return (
            self.period.region_params(), self.digest, self.tiles.version,
            self.fenced, self.census, self.workers.alive_or_late_count, self.keyless,
            sorted(self.workers.unable_to_deliver_by_reason),
            self.alerts, self.refused,
            [(name, each.id, each.stage) for name, each in self.unsettled],
            [(worker.worker_id, worker.health) for worker in self.workers.rows],
            self.verdict.headline, self.verdict.obstacles, self.verdict.types, self.names,
            self.verdict.host_outages, self.unhealthy[:_MAX_UNHEALTHY_NAMES_SHOWN],
            len(self.unhealthy),
        )  # fmt: skip


def read_overview(
    period: StatisticsPageParams, now: datetime, figures: DeliveryMetrics | None = None
) -> Overview:
    """Load the overview's tiles. Pass the period's ``figures`` if they are already loaded."""
    sub = period.sub
    tenant = period.effective_tenant
    is_bound = g.actor.tenant is not None
    conn = ctx.conn
    # In the view of one tenant or subscription, skip missing encryption keys and the rows that
    # workers skip after a database error: the subscriptions' health shows both.
    is_filtered = bool(sub or tenant)
    missing_keys = () if is_filtered else read_missing_encryption_keys(conn)
    refused = () if is_filtered else read_refused_row_groups(conn)
    alerts = () if is_bound else read_open_alerts(conn)
    recent = read_counters_and_histograms(
        conn,
        TimeWindow(now - _RECENT_SUCCESS_WINDOW, now),
        sub,
        of=NO_DURATIONS_OR_DLQ_REASONS,
        tenant=tenant,
    )
    unhealthy = survey_subscription_health(conn, tenant=tenant, sub=sub)
    counts = count_subscriptions(tenant, unhealthy, sub)
    standing = read_backlog(conn, sub, tenant=tenant)
    unfiltered: list[Part] = [] if is_filtered else ["oldest_event"]
    status = read_status(ctx, "workers", "holds", "routes", "sources", *unfiltered)
    verdict = Verdict(
        now=now,
        total=counts.total,
        paused=counts.paused,
        survey=unhealthy,
        hosts=read_hosts(ctx.conn, counts.ids_failing),
        types=find_failing_types(sample_types(ctx.conn, sub, tenant=tenant)),
        has_delivered=recent.delivered > 0,
        is_sending=standing.in_flight > 0,
        has_deliveries_on_hold=standing.on_hold > 0,
        has_paused_deliveries=standing.paused > 0,
        has_backlog=standing.total > 0,
        oldest_due_at=standing.oldest_due_at,
        is_filtered=is_filtered,
        lacks_key=bool(missing_keys),
        is_bound=is_bound,
        status=status,
    )
    of_hosts = {id_ for ids in verdict.host_outages.values() for id_ in ids}
    others = [(id_, each) for id_, each in verdict.customers.items() if id_ not in of_hosts]
    listed = dict(others[:_MAX_UNHEALTHY_NAMES_SHOWN])
    shown_ids = of_hosts | listed.keys()
    return Overview(
        period=period,
        now=now,
        standing=standing,
        tiles=read_tiles(
            period, standing, counts.since, figures, is_obstructed=bool(verdict.urgent)
        ),
        verdict=verdict,
        unhealthy=others,
        names=subscription_names_by_id(
            {each.subscription_ids[0] for each in verdict.types}, with_tenants=not tenant
        ),
        fenced=count_fenced_writes(ctx.conn, sub, tenant=tenant),
        workers=_summarize_workers(status),
        census=counts,
        keyless=missing_keys,
        refused=refused,
        alerts=summarize_alerts(
            each
            for each in alerts
            if _is_in_view(each, period) and not _is_repetition(each, verdict, shown_ids)
        ),
        open_incidents=ops.incidents.count_open_incidents(ctx),
        unsettled=_paused_or_unreplayed_incidents(period, listed.values()),
        is_bound=is_bound,
    )


def _paused_or_unreplayed_incidents(
    period: StatisticsPageParams, listed: Iterable[HealthDiagnosis]
) -> Sequence[tuple[str, Incident]]:
    """Return the newest incidents that are paused, then those that recovered but miss events."""
    scope = IncidentFilter(sub=period.sub, tenant=period.effective_tenant, only="stalled")
    stalled = ops.incidents.list_incident_page(ctx, scope, limit=_MAX_STALLED_INCIDENTS_READ).rows
    shown_ids = {each.incident_id for each in listed}
    unlisted = [incident for incident in stalled if incident.id not in shown_ids]
    unlisted.sort(key=lambda incident: not incident.paused_at)
    name_by_id = subscription_names_by_id(
        {incident.subscription_id for incident in unlisted},
        with_tenants=not period.effective_tenant,
    )
    return [
        (name_by_id[incident.subscription_id], incident)
        for incident in unlisted
        if incident.subscription_id in name_by_id
    ]


def has_no_deliveries() -> bool:
    """Return whether there are no deliveries at all, not even in the daily counts."""
    newest = select(Delivery.id).order_by(Delivery.id.desc()).limit(1)
    if db.session.scalar(newest) is not None:
        return False
    ever = TimeWindow(known_since().counts, g.now)
    return not read_outcomes(ctx.conn, ever, tenant=g.actor.tenant).deliveries


def _summarize_workers(status: InstallationStatus) -> WorkerSummary:
    rows = [each for each in status.workers if _is_expected_to_run(each)]
    last_beat = max((each.beat_at for each in status.workers if each.beat_at), default=None)
    return WorkerSummary(rows, last_beat)


def count_subscriptions(
    tenant: str | None, unhealthy: UnhealthySubscriptions, sub: UUID | None = None
) -> SubscriptionCounts:
    """Count subscriptions by state, limited to ``tenant`` or ``sub`` if given."""
    ids_query = names.select_subscription_ids(tenant)
    created_at_query = select(func.min(Subscription.created_at)).where(
        Subscription.tenant == tenant
    )
    paused_tenants = select(Tenant.id).where(
        Tenant.paused_reason.is_not(None), Tenant.removed_at.is_(None)
    )
    if tenant is not None:
        paused_tenants = paused_tenants.where(Tenant.id == tenant)
    if sub is not None:
        ids_query = ids_query.where(Subscription.id == sub)
        created_at_query = select(Subscription.created_at).where(Subscription.id == sub)
        paused_tenants = paused_tenants.where(
            Tenant.id.in_(ids_query.with_only_columns(Subscription.tenant))
        )
    failing = unhealthy.ids_with_health(HealthStatus.FAILING)
    worst = {id_: unhealthy.found[id_] for id_ in failing[:_MAX_UNHEALTHY_NAMES_SHOWN]}
    # Use a UNION: "is paused" and "its tenant is paused" each have an index, but an OR of the two
    # could use neither.
    paused_query = ids_query.where(Subscription.state == "paused").union(
        ids_query.where(Subscription.tenant.in_(paused_tenants))
    )
    worst_names = {
        id_: each.name if tenant else each.subscription_short_name for id_, each in worst.items()
    }
    return SubscriptionCounts(
        total=count_rows(ids_query),
        paused=count_rows(paused_query),
        since=db.session.scalar(created_at_query)
        if tenant or sub
        else names.first_subscription_added_at(),
        ids_failing=failing,
        worst=worst_names,
        affected=tenants_of_subscriptions(current_request_connection(), failing)
        if tenant is None
        else (),
        paused_tenants=db.session.scalars(
            paused_tenants.order_by(Tenant.id).limit(_MAX_LISTED_TENANTS + 1)
        ).all(),
        estimated=unhealthy.estimates[HealthStatus.FAILING],
        degraded=unhealthy.counts_by_health_and_reason()[HealthStatus.DEGRADED],
    )


def _is_expected_to_run(worker: Worker) -> bool:
    is_gone = worker.beat_at is None or g.now - worker.beat_at > _HIDE_SILENT_WORKER_AFTER
    return worker.health != "stopped" and (worker.leases > 0 or not is_gone)


# Alerts


@dataclass(frozen=True, slots=True)
class AlertLink:
    """A link to the page behind an alert. An empty endpoint means there is no link."""

    name: str = ""
    endpoint: str = ""
    params: Mapping[str, str] = field(default_factory=dict)


_PAGE_LINK_BY_ALERT_KIND: Final[Mapping[AlertKind, AlertLink]] = {
    AlertKind.DLQ_GROWING: AlertLink("Dead letters", "dlq.index"),
    AlertKind.RETRIES_HIGH: AlertLink(
        "Causes", "deliveries.index", {"counted": "retried", "from": "-15m"}
    ),
    AlertKind.QUEUE_OLD: AlertLink("Oldest waiting", "overview.longest_waiting", {"live": "1"}),
    AlertKind.SUBSCRIPTION_FAILING: AlertLink("Incidents", "incidents.index", {"unsettled": "1"}),
    AlertKind.SUBSCRIPTION_OFF: AlertLink("Incidents", "incidents.index", {"unsettled": "1"}),
    AlertKind.DELIVERIES_BLOCKED: AlertLink("Subscriptions", "subscriptions.index"),
    AlertKind.JOB_FAILING: AlertLink("Workers", "workers.index"),
    AlertKind.CLOCK_WRONG: AlertLink("Workers", "workers.index"),
    AlertKind.TRANSACTION_OLD: AlertLink(),
    AlertKind.TOKEN_EXPIRING: AlertLink("Settings", "settings.index"),
    **{kind: AlertLink("Sources", "sources.index") for kind in AlertKind if kind.is_about_source},
}
"""The list page for each kind of alert. Pauses and holds have none: the verdict covers them."""


@dataclass(frozen=True, slots=True)
class AlertSummary:
    """The first open alert of a kind, and the number of other alerts of that kind."""

    text: str
    others: int
    since: datetime
    link: AlertLink
    is_urgent: bool  # it goes on, and is about more than one subscription


_INSTALLATION_WIDE_ALERT_KINDS: Final = frozenset(
    {
        AlertKind.DLQ_GROWING,
        AlertKind.RETRIES_HIGH,
        AlertKind.QUEUE_OLD,
        AlertKind.DELIVERIES_BLOCKED,
    }
)
_SUBSCRIPTION_ALERT_KINDS: Final = {AlertKind.SUBSCRIPTION_FAILING, AlertKind.SUBSCRIPTION_OFF}
_OBSTACLES_BY_ALERT_KIND: Final = {
    AlertKind.DELIVERIES_BLOCKED: {"route", "other"},
    AlertKind.SOURCE_FAILING: {"source"},
    AlertKind.SOURCE_BEHIND: {"source"},
}


def _is_in_view(alert: Alert, period: StatisticsPageParams) -> bool:
    if alert.kind in _INSTALLATION_WIDE_ALERT_KINDS:
        return not (period.sub or period.effective_tenant)
    if alert.kind not in _SUBSCRIPTION_ALERT_KINDS:
        return True
    is_of_tenant = period.effective_tenant in {None, alert.tenant}
    return is_of_tenant and period.sub in {None, alert.subscription_id}


def _is_repetition(alert: Alert, verdict: Verdict, shown_ids: set[UUID]) -> bool:
    """Return whether another item of "Needs attention" says what this alert does."""
    if alert.kind is AlertKind.SUBSCRIPTION_FAILING:
        return alert.subscription_id in shown_ids
    kinds = _OBSTACLES_BY_ALERT_KIND.get(alert.kind, set())
    return any(each.kind in kinds for each in verdict.obstacles)


def summarize_alerts(alerts: Iterable[Alert]) -> Sequence[AlertSummary]:
    """Merge alerts by kind, since one network outage can fail a thousand subscriptions.

    Alerts that are about to close are left out if others of their kind are still active.
    """
    by_kind: dict[AlertKind, list[Alert]] = {}
    for alert in sorted(alerts, key=lambda alert: alert.is_quiet):
        same_kind = by_kind.setdefault(alert.kind, [])
        if not same_kind or same_kind[0].is_quiet == alert.is_quiet:
            same_kind.append(alert)
    return [
        AlertSummary(
            group[0].summary,
            len(group) - 1,
            group[0].since,
            _link_for_alerts(group),
            is_urgent=not (group[0].is_quiet or kind in _SUBSCRIPTION_ALERT_KINDS),
        )
        for kind, group in by_kind.items()
        if kind in _PAGE_LINK_BY_ALERT_KIND
    ]


def _link_for_alerts(alerts: Sequence[Alert]) -> AlertLink:
    """Link to the incident or subscription of a single alert, and otherwise to a list."""
    first = alerts[0]
    if len(alerts) > 1 or first.subscription_id is None:
        return _PAGE_LINK_BY_ALERT_KIND[first.kind]
    if first.incident_id:
        return AlertLink("Incident", "incidents.show", {"incident_id": str(first.incident_id)})
    params = {"subscription_id": str(first.subscription_id)}
    return AlertLink("Inspect", "subscriptions.show", params)
