"""Health for load balancers, metrics for Prometheus."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Final, Literal, TypedDict

from flask import Blueprint, Response, g
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from sqlalchemy import func, select

from fencepost.dashboard.auth import public, requires
from fencepost.dashboard.database import connection, errors_as_ours
from fencepost.dashboard.models import Delivery, db, is_in
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.models import SILENT_AFTER
from fencepost.deliveries.states import State
from fencepost.errors import FencepostError
from fencepost.stats.figures import Window
from fencepost.store import backlog, health
from fencepost.store.backlog import read_standing
from fencepost.store.figures import read_as_of, read_figures, read_totals
from fencepost.store.schema import check_revision
from fencepost.store.settlements import read_keyless

blueprint = Blueprint("health", __name__)


class Health(TypedDict):
    """All is well."""

    status: Literal["ok"]


class Unready(TypedDict):
    """Not now, and why."""

    status: Literal["unavailable"]
    reason: str


@blueprint.get("/healthz")
@public
def healthz() -> Health:
    """Say that this process answers."""
    return {"status": "ok"}


@blueprint.get("/readyz")
@public
def readyz() -> Health | tuple[Unready, Literal[503]]:
    """Say whether it can work: the database answers and has the schema that is needed."""
    try:
        with errors_as_ours():
            check_revision(connection())
    except FencepostError as error:
        return {"status": "unavailable", "reason": str(error)}, 503
    return {"status": "ok"}


@blueprint.get("/metrics")
@requires("viewer")
def metrics() -> Response:
    """Give totals, and how deliveries stand now, in Prometheus' text format."""
    registry = CollectorRegistry()
    registry.register(Numbers())
    return Response(generate_latest(registry), content_type=CONTENT_TYPE_LATEST)


# What Prometheus reads: totals and states of the whole system, the same from every process.

LATELY: Final = timedelta(minutes=5)
"""What the percentiles are of."""

COUNTERS: Final = {
    "received": "Deliveries made.",
    "attempts": "Requests that left.",
    "retries": "Attempts that were not the first of their delivery.",
    "delivered": "Deliveries that ended well.",
    "failed": "Attempts, and claims, that failed.",
    "lease_expiries": "Leases that were taken back.",
    "dead": "Entries into the DLQ, other than by an operator.",
    "replayed": "Deliveries that operators sent again.",
    "discarded": "Deliveries that operators gave up.",
    "fenced": "Late writes that fencing refused.",
}
"""By the names of ``Figures``."""


class Numbers(Collector):
    """Read at every scrape: what a process keeps by itself is wrong in all others."""

    def collect(self) -> Iterable[Metric]:
        """Give everything, for some ten milliseconds of the database."""
        yield from _totals()
        yield from _standing()
        yield from _percentiles()
        yield _gauge("live_streams", "Open streams of this process.", runtime().hub.viewers)


def _gauge(name: str, told: str, value: float) -> GaugeMetricFamily:
    # An age is below nothing when the database's clock was set back.
    return GaugeMetricFamily(f"fencepost_{name}", told, value=max(0.0, value))


def _totals() -> Iterator[Metric]:
    totals = read_totals(connection())
    for name, told in COUNTERS.items():
        yield CounterMetricFamily(f"fencepost_{name}", told, value=getattr(totals, name))


def _standing() -> Iterator[Metric]:
    conn = connection()
    now, found = g.now, read_standing(conn)
    states = GaugeMetricFamily(
        "fencepost_deliveries", "Deliveries by what they do now; beyond 10,000 not counted on.",
        labels=["doing"],
    )  # fmt: skip
    for doing in ("waiting", "held", "sleeping", "in_flight"):
        states.add_metric([doing], getattr(found, doing))
    yield states
    yield _gauge("dead_letters", "Deliveries in the DLQ that nobody gave up.", _count_dead())
    waited = timedelta() if found.oldest_due_at is None else now - found.oldest_due_at
    yield _gauge(
        "oldest_due_seconds", "How long the delivery waits that waits longest.",
        waited.total_seconds(),
    )  # fmt: skip
    yield _gauge(
        "outbox_oldest_seconds", "How long the oldest event waits to meet its subscriptions.",
        health.oldest_in_outbox(conn) or 0.0,
    )  # fmt: skip
    yield _gauge(
        "deliveries_without_key", "Deliveries that wait for a key which no worker has.",
        sum(each.count for each in read_keyless(conn)),
    )  # fmt: skip
    silence = SILENT_AFTER.total_seconds()
    alive = [each for each in health.read_workers(conn) if each.silent_seconds < silence]
    yield _gauge("workers", "Workers that were heard within a minute.", len(alive))
    yield _gauge(
        "clock_skew_seconds", "The largest difference between a worker's clock and the database's.",
        max((abs(each.clock_ahead or 0) for each in alive), default=0),
    )  # fmt: skip
    yield _gauge(
        "oldest_transaction_seconds",
        "How long the oldest transaction of the database runs: dead rows wait for its end.",
        health.oldest_transaction(conn),
    )
    yield _gauge(
        "figures_behind_seconds", "How old the totals are.",
        (now - read_as_of(conn)).total_seconds(),
    )  # fmt: skip


def _count_dead() -> int:
    """Count few now, and many as a worker did lately; where none did, all of them."""
    count, as_of = backlog.count_dead(connection())
    if as_of is None and count > backlog.FEW:
        every = select(func.count()).where(is_in(State.DLQ), Delivery.discarded_at.is_(None))
        return db.session.scalar(every) or 0
    return count


def _percentiles() -> Iterator[Metric]:
    family = GaugeMetricFamily(
        "fencepost_segment_seconds",
        "How long deliveries spent in each stretch of their way, over the last five minutes.",
        labels=["segment", "quantile"],
    )
    for each in read_figures(connection(), Window(g.now - LATELY, g.now)).percentiles():
        for quantile, ms in (("0.5", each.p50_ms), ("0.95", each.p95_ms), ("0.99", each.p99_ms)):
            family.add_metric([str(each.kind), quantile], ms / 1000)
    yield family
