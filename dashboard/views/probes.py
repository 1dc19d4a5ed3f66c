"""Health checks for load balancers and uptime checkers, and metrics for Prometheus."""

from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from typing import Any, Final, Literal, TypedDict

import psycopg
from flask import Blueprint, Response, g
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from sqlalchemy import func, select

from fencepost.dashboard.access import disclosure
from fencepost.dashboard.auth import requires_no_login, requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection, translating_db_errors
from fencepost.dashboard.db.models import Delivery, db, delivery_state_in
from fencepost.dashboard.runtime import process_services
from fencepost.deliveries.reasons import REASON_BY_CODE, reason_for_code
from fencepost.deliveries.states import State
from fencepost.errors import FencepostError
from fencepost.health import diagnosis as rules
from fencepost.health import incidents
from fencepost.health.routes import RouteName
from fencepost.health.stoppage import Stoppage
from fencepost.relay.sources import MAX_EXACT_BACKLOG_COUNT, MAX_READ_AGE_SECONDS, SourceState
from fencepost.stats.figures import DeliveryMetrics, TimeWindow
from fencepost.store.health import diagnoses, notices
from fencepost.store.health.alerts import count_recent_dead_letters
from fencepost.store.health.status import DatabaseStatus
from fencepost.store.history.deliveries import QUICK_COUNT_CAP
from fencepost.store.history.retention import read_retention_lag
from fencepost.store.installation import checks
from fencepost.store.schema_version import check_schema_compatible
from fencepost.store.sending.settlements import read_missing_encryption_keys
from fencepost.store.statistics import backlog, dead_groups, endpoints
from fencepost.store.statistics.figures import (
    read_all_time_counters,
    read_counters_and_histograms,
    read_rolled_up_until,
)

blueprint = Blueprint("health", __name__)

LATENCY_METRICS_WINDOW: Final = timedelta(minutes=5)  # the time that latency percentiles cover
_LABEL_BY_PHASE: Final = {"paused": "held"}

COUNTER_HELP_TEXTS: Final = {
    "received": "Deliveries created.",
    "attempts": "Requests sent.",
    "retries": "Attempts after a delivery's first.",
    "delivered": "Successful deliveries.",
    "failed": "Failed attempts and claims.",
    "lease_expiries": "Expired leases that were reclaimed.",
    "dead": "Deliveries moved to the DLQ, excluding discards.",
    "replayed": "Deliveries replayed by operators.",
    "discarded": "Deliveries discarded by operators or workers.",
    "fenced": "Late writes refused by fencing.",
}
"""The help text of each Prometheus counter, by its attribute of ``DeliveryMetrics``."""

SOURCE_GAUGE_HELP_TEXTS: Final = {
    "source_up": f"1 if a worker reads the source, last within {MAX_READ_AGE_SECONDS} seconds,"
    " or it is paused, otherwise 0.",
    "source_paused": "1 if the source is paused, otherwise 0.",
    "source_backlog": "Rows that waited at the last read, estimated above"
    f" {MAX_EXACT_BACKLOG_COUNT:,}.",
    "source_lag_seconds": "The longest that a row may have waited in the source's outbox.",
    "source_refused_rows": "Refused rows that wait for a retry or a discard.",
    "source_warnings": "Warnings about the source's table, which its page shows.",
}
"""Help texts of the gauges that each source has."""


class ProbeResult(TypedDict):
    """The check passed."""

    status: Literal["ok"]


class Unready(TypedDict):
    """The service is not ready."""

    status: Literal["unavailable"]
    reason: str


class Stopped(TypedDict):
    """Events are not leaving, for a reason on the sender's side."""

    status: Literal["stopped"]
    code: Stoppage


@blueprint.get("/healthz")
@requires_no_login
def healthz() -> ProbeResult:
    """Check that the process is running."""
    return {"status": "ok"}


@blueprint.get("/readyz")
@requires_no_login
def readyz() -> ProbeResult | tuple[Unready, Literal[503]]:
    """Check that the database is reachable and has the required schema."""
    try:
        with translating_db_errors():
            check_schema_compatible(current_request_connection())
    except FencepostError as error:
        return {"status": "unavailable", "reason": disclosure.disclosable_error_message(error)}, 503
    return {"status": "ok"}


@blueprint.get("/statusz")
@requires_no_login
def statusz() -> ProbeResult | tuple[Stopped, Literal[503]]:
    """Check that events are leaving, for an uptime checker. The result is up to 10 seconds old."""
    if code := process_services().stoppage.get(_read_stoppage):
        return {"status": "stopped", "code": code}, 503
    return {"status": "ok"}


def _read_stoppage() -> Stoppage | None:
    try:
        with translating_db_errors():
            return DatabaseStatus(current_request_connection()).stoppage
    except FencepostError, psycopg.Error:
        return "database"


@blueprint.get("/metrics")
@requires_role("viewer")
def metrics() -> Response:
    """Return metrics in the Prometheus text format."""
    registry = CollectorRegistry()
    registry.register(MetricsCollector())
    return Response(generate_latest(registry), content_type=CONTENT_TYPE_LATEST)


class MetricsCollector(Collector):
    """Reads metrics from the database on each scrape, so that all processes agree."""

    def collect(self) -> Iterable[Metric]:
        """Yield all metrics. This takes tens of milliseconds of database time."""
        conn = current_request_connection()
        totals = read_all_time_counters(conn)
        for name, description in COUNTER_HELP_TEXTS.items():
            yield CounterMetricFamily(f"fencepost_{name}", description, value=getattr(totals, name))
        status = DatabaseStatus(conn)
        yield from _backlog_and_worker_gauges(status)
        yield from _outage_gauges(status)
        yield from _source_gauges(status)
        yield _certificate_expiry_gauge()
        yield _make_gauge(
            "tokens_expiring",
            "Operators' API tokens that are in use, and expire soon or just have.",
            len(status.expiring_tokens),
        )
        yield from _subscription_health_gauges(diagnoses.survey_subscription_health(conn))
        yield _latency_percentile_gauge(
            read_counters_and_histograms(conn, TimeWindow(g.now - LATENCY_METRICS_WINDOW, g.now))
        )
        yield _make_gauge(
            "live_streams", "Open streams of this process.", process_services().hub.stream_count
        )


def _outage_gauges(status: DatabaseStatus) -> Iterator[Metric]:
    down = endpoints.count_down_endpoints(status.conn)
    yield _make_gauge("endpoints_down", "Endpoints that are down and get only probes.", down)
    yield _make_gauge("holds", "Holds on sending that have not been released.", len(status.holds))
    age = max((status.age_of(each.started_at) for each in status.holds), default=0)
    yield _make_gauge("oldest_hold_seconds", "Age of the oldest hold.", age)
    failing = {each.name for each in status.routes if each.failing_since}
    yield _make_labelled_gauge(
        "route_failing",
        "1 if nearly all hosts fail on this route of ours, otherwise 0.",
        "route",
        {name: name in failing for name in RouteName},
    )


def _source_gauges(status: DatabaseStatus) -> Iterator[Metric]:
    families = {
        name: GaugeMetricFamily(f"fencepost_{name}", description, labels=["source"])
        for name, description in SOURCE_GAUGE_HELP_TEXTS.items()
    }
    for source in status.sources:
        values = {
            "source_up": source.is_up,
            "source_paused": source.state is SourceState.PAUSED,
            "source_backlog": source.backlog or 0,
            "source_lag_seconds": source.lag_seconds,
            "source_refused_rows": source.refused,
            "source_warnings": len(source.warnings),
        }
        for name, value in values.items():
            families[name].add_metric([source.name], value)
    yield from families.values()


def _make_gauge(name: str, description: str, value: float) -> GaugeMetricFamily:
    # Clamp to zero, because an age is negative if the database clock was set back.
    return GaugeMetricFamily(f"fencepost_{name}", description, value=max(0.0, value))


def _make_labelled_gauge(
    name: str, description: str, label: str, values: Mapping[Any, float]
) -> GaugeMetricFamily:
    family = GaugeMetricFamily(f"fencepost_{name}", description, labels=[label])
    for key, value in values.items():
        family.add_metric([str(key)], value)
    return family


def _backlog_and_worker_gauges(status: DatabaseStatus) -> Iterator[Metric]:
    conn = status.conn
    counts = backlog.count_or_estimate_backlog(conn)
    yield _make_labelled_gauge(
        "deliveries",
        f"Deliveries by phase, estimated above {backlog.MAX_EXACT_BACKLOG_SIZE:,}.",
        "doing",
        {
            _LABEL_BY_PHASE.get(phase, phase): getattr(counts, phase)
            for phase in backlog.BACKLOG_COUNT_FIELDS
        },
    )
    yield _make_gauge(
        "outbox_events",
        f"Events that await fan-out, counted up to {backlog.MAX_EXACT_BACKLOG_SIZE:,}.",
        counts.in_outbox,
    )
    yield _make_gauge(
        "dead_letters", "Deliveries in the DLQ that are not discarded.", _count_dead_letters()
    )
    yield _make_gauge(
        "recent_dead_letters",
        f"Dead letters of the last hour that await a replay, up to {QUICK_COUNT_CAP:,}.",
        count_recent_dead_letters(current_request_connection(), QUICK_COUNT_CAP)[0],
    )
    yield _make_gauge(
        "oldest_due_seconds",
        "How long the oldest due delivery has waited, unless for a pause or a customer's limit.",
        status.age_of(counts.oldest_late_at),
    )  # fmt: skip
    yield _make_gauge(
        "outbox_oldest_seconds", "How long the oldest event has waited for fan-out.",
        status.oldest_event_age,
    )  # fmt: skip
    yield _make_gauge(
        "deliveries_without_key", "Deliveries waiting for a key that no worker has.",
        sum(each.count for each in read_missing_encryption_keys(conn)),
    )  # fmt: skip
    alive = status.running_workers
    yield _make_gauge("workers", "Workers with a recent heartbeat.", len(alive))
    yield _make_gauge(
        "clock_skew_seconds", "The largest difference between a worker's clock and the database's.",
        max((each.clock_skew for each in alive), default=0),
    )  # fmt: skip
    yield _make_gauge(
        "oldest_transaction_seconds",
        "Age of the oldest open transaction, which keeps dead rows from being vacuumed.",
        checks.oldest_transaction_age(conn),
    )
    age = status.age_of(read_rolled_up_until(conn))
    yield _make_gauge("figures_behind_seconds", "Age of the totals.", age)
    yield _make_gauge(
        "retention_behind_seconds",
        "How far the deletion of old events is behind. Up to an hour is normal.",
        read_retention_lag(conn, timedelta(days=ctx.settings.retention_days)).total_seconds(),
    )


def _subscription_health_gauges(survey: rules.UnhealthySubscriptions) -> Iterator[Metric]:
    totals = diagnoses.count_total_and_paused(current_request_connection())
    counts = survey.counts_by_health_and_reason()
    healths = {health: counts.pop(health, 0) for health in incidents.HealthStatus}
    healths[incidents.HealthStatus.PAUSED] = totals.paused + totals.tenant_paused
    healths[incidents.HealthStatus.HEALTHY] = max(0, totals.total - sum(healths.values()))
    counts.update(paused=totals.paused, tenant_paused=totals.tenant_paused)
    yield _make_labelled_gauge("subscriptions", "Subscriptions by health.", "health", healths)
    family = GaugeMetricFamily(
        "fencepost_subscriptions_affected",
        "Subscriptions whose deliveries fail or wait, by reason, its owner, and its alert.",
        labels=["reason", "whose", "alert"],
    )
    for reason in map(reason_for_code, dict.fromkeys([*REASON_BY_CODE, *counts])):
        family.add_metric([reason.code, reason.whose, reason.alert], counts[reason.code])
    yield family


def _certificate_expiry_gauge() -> Metric:
    return _make_labelled_gauge(
        "certificates_expiring",
        "Client certificates that expire within so many days, or have expired.",
        "days",
        notices.count_expiring_certs(current_request_connection()),
    )


def _count_dead_letters() -> int:
    """Count dead letters. For a large DLQ, use a worker's recent count if there is one."""
    count, as_of = dead_groups.count_dead_letters(current_request_connection())
    if as_of is None and count > dead_groups.DLQ_SIZE_CACHE_THRESHOLD:
        query = select(func.count()).where(
            delivery_state_in(State.DLQ), Delivery.discarded_at.is_(None)
        )
        return db.session.scalar(query) or 0
    return count


def _latency_percentile_gauge(recent_figures: DeliveryMetrics) -> Metric:
    family = GaugeMetricFamily(
        "fencepost_segment_seconds",
        "How long deliveries spent in each segment, over the last five minutes.",
        labels=["segment", "quantile"],
    )
    for percentiles in recent_figures.percentiles_by_timeline_segment():
        for quantile, ms in (
            ("0.5", percentiles.p50_ms),
            ("0.95", percentiles.p95_ms),
            ("0.99", percentiles.p99_ms),
        ):
            family.add_metric([str(percentiles.kind), quantile], ms / 1000)
    return family
