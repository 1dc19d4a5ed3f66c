"""The benchmark parts that empty one subscription's backlog in order, or under a small limit.

They use only the command line and SQL's publishing, so they can also measure another release.
"""

import time
from collections.abc import Mapping
from itertools import batched
from typing import Any, Final

from psycopg import Connection

from fencepost.bench import machine
from fencepost.bench.api import cpu_seconds_by_program
from fencepost.bench.customers import subscribe_tenants
from fencepost.bench.database import BenchmarkDatabase, RunningSubprocesses, running_workers
from fencepost.bench.plan import LIMIT_BENCHMARKS, BenchmarkPlan
from fencepost.bench.receivers import RunningReceivers, WebhookCounter
from fencepost.bench.results import PublishBenchmarkResults
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value

_SQL: Final = load_named_statements("bench.sql")
_EVENTS_PER_BATCH: Final = 1000
_OPTIONS_BY_PART: Final[Mapping[str, Mapping[str, object]]] = {
    "unlimited": {},
    "ordered": {"ordered": True},
    "limited": {"max_in_flight": 4},
}


def run_limit_benchmarks(
    db: BenchmarkDatabase, plan: BenchmarkPlan, receivers: RunningReceivers
) -> dict[str, PublishBenchmarkResults]:
    """Run the plan's parts with limits, and ``unlimited`` beside them. No worker may be running."""
    parts = [part for part in LIMIT_BENCHMARKS if part in plan.parts]
    if not parts:
        return {}
    results = {}
    with running_workers(db, plan.workers) as workers, db.connect("owner") as conn:
        for part in ("unlimited", *parts):
            subscribe_tenants(db, {part: receivers.endpoint_url(part)}, **_OPTIONS_BY_PART[part])
            # The pause keeps the fan-out's CPU apart, and later a backlog that is left over.
            db.run_fencepost_cli("tenant", "pause", part)
            add_backlog(conn, plan, part, workers)
            arrivals = WebhookCounter(receivers)
            before = cpu_seconds_by_program(conn, workers, {})
            db.run_fencepost_cli("tenant", "resume", part)
            seconds = _await_webhooks(plan, arrivals, workers)
            sent = arrivals()
            after = cpu_seconds_by_program(conn, workers, {})
            db.run_fencepost_cli("tenant", "pause", part)
            after.pop("caller", None)
            results[part] = PublishBenchmarkResults(
                events=sent,
                per_second=sent / seconds,
                latency_ms=None,
                cpu_seconds_per_1000=machine.cpu_seconds_per_1000_events(before, after, sent),
            )
    return results


def add_backlog(
    conn: Connection[Any], plan: BenchmarkPlan, tenant: str, workers: RunningSubprocesses
) -> None:
    """Publish the plan's number of events for a tenant, and wait for their fan-out."""
    for numbers in batched(range(plan.deliveries), _EVENTS_PER_BATCH, strict=False):
        payloads = [plan.event_payload(number) for number in numbers]
        conn.execute(_SQL.publish_payloads, {"tenant": tenant, "payloads": payloads})
    workers.wait_until(
        "the fan-out",
        lambda: not fetch_value(conn, _SQL.has_waiting_events),
        timeout=60 + plan.deliveries / 100,
    )


def _await_webhooks(
    plan: BenchmarkPlan, arrivals: WebhookCounter, workers: RunningSubprocesses
) -> float:
    """Wait until the backlog is sent or the time is up. Return the seconds since its first."""
    workers.wait_until("the first webhook", lambda: arrivals() > 0)
    began = time.monotonic()
    workers.wait_until(
        "the webhooks",
        lambda: arrivals() >= plan.deliveries or time.monotonic() > began + plan.seconds,
        timeout=60 + plan.seconds,
    )
    return time.monotonic() - began
