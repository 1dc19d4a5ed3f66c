"""The benchmark part with endpoints that are down.

Endpoints have the schedule ``three-days``. Requests and arrivals are counted at the receiver.
``crowd`` and ``hanging`` run in real time. The others have one worker on a moved clock, which
understates three costs, for any release:

- What falls due within a step is sent in batches. That saves most for a release that retries most.
- Background jobs poll once a step, rather than every few seconds. The CPU "without events" is that
  of as many steps on the empty database, scaled from an hour of them, and is part of the total.
- Checkpoints and autovacuum keep real time, so the WAL has fewer full pages.
"""

import math
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from psycopg import Connection

from fencepost.bench import machine
from fencepost.bench.clock import MovedClock, worker_on_moved_clock
from fencepost.bench.customers import subscribe_tenants
from fencepost.bench.database import BenchmarkDatabase, running_workers, temporary_database
from fencepost.bench.measure import DeliveriesStalledError
from fencepost.bench.plan import DEFAULT_EVENTS_PER_SECOND, BenchmarkPlan
from fencepost.bench.receivers import RecordingReceiver, recording_receiver
from fencepost.bench.responder import FAILURE_RESPONSE_HEAD
from fencepost.bench.results import LatencyPercentiles
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value

_DEAD_LABELS: Final = {
    "requests_per_event": "requests per event",
    "fewest_requests": "fewest requests for an event",
    "shortest_hours": "shortest time to a last request, hours",
    "wal_mb": "WAL, MB",
    "postgres_seconds": "PostgreSQL's CPU, s",
    "idle_postgres_seconds": "PostgreSQL's CPU without events, s",
}
_CROWD_LABELS: Final = {
    "alone_ms": "the others' p99 alone, ms",
    "outage_ms": "their p99 in the whole outage, ms",
    "last_quarter_ms": "their p99 in its last quarter, ms",
    "requests_per_event": "requests per failing event",
}
FIGURE_LABELS: Final = {
    "dead": _DEAD_LABELS,
    "not-found": _DEAD_LABELS,
    "back": {
        "first_seconds": "until the first has arrived, s",
        "p50_seconds": "until 50% have arrived, s",
        "p99_seconds": "until 99% have arrived, s",
        "last_seconds": "until all have arrived, s",
    },
    "crowd": _CROWD_LABELS,
    "hanging": _CROWD_LABELS,
}

_SQL: Final = load_named_statements("bench.sql")
_NOT_FOUND_HEAD: Final = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n"
_HOUR: Final = 3600
_ONSET_SECONDS: Final = 180
_ONSET_STEP_DIVISOR: Final = 30
_DOWN_ENDPOINTS: Final = 5000
_OUTAGE_WINDOWS: Final = 4

Figures = dict[str, float]


def measure_outage(
    scenario: str, plan: BenchmarkPlan, *, say: Callable[[str], None], python: str = sys.executable
) -> Figures:
    """Run a scenario on a database of its own, and verify the data."""
    measures: dict[str, Callable[[BenchmarkDatabase, BenchmarkPlan], Figures]] = {
        "dead": _measure_dead,
        "not-found": partial(_measure_dead, failure_head=_NOT_FOUND_HEAD),
        "back": _measure_back,
        "crowd": _measure_crowd,
        "hanging": partial(_measure_crowd, hangs=True),
    }
    say(f"Measuring the outage scenario `{scenario}`.")
    with temporary_database(plan, say=say, python=python) as db:
        figures = measures[scenario](db, plan)
        db.run_fencepost_cli("verify", "--all")
    return figures


def _measure_dead(
    db: BenchmarkDatabase, plan: BenchmarkPlan, failure_head: bytes = FAILURE_RESPONSE_HEAD
) -> Figures:
    """Publish for an hour to an endpoint that never returns, until every event is given up."""
    with _one_endpoint_down(db, plan) as outage:
        outage.receiver.failure_head = failure_head
        conn = outage.conn
        server = machine.postmaster_pid(next(conn.execute(_SQL.read_postgres_info))[0])

        def cpu_seconds() -> float:
            return machine.cpu_seconds_with_children(server) if server else 0.0

        idle_steps = math.ceil(_HOUR / plan.step)
        for _ in range(idle_steps):  # prepares the statements
            outage.clock.step(plan.step)
        before_idle = cpu_seconds()
        for _ in range(idle_steps):
            outage.clock.step(plan.step)
        cpu_before = cpu_seconds()
        wal_before = next(conn.execute(_SQL.read_wal_position))[0]
        outage.run(72 * _HOUR, per_second=plan.deliveries / _HOUR, limit=plan.deliveries)
        while fetch_value(conn, _SQL.has_unfinished_deliveries):
            outage.step(plan.step)
        cpu = cpu_seconds() - cpu_before
        wal = next(conn.execute(_SQL.read_wal_position))[0] - wal_before
        idle_cpu = (cpu_before - before_idle) * outage.steps / idle_steps
    receiver = outage.receiver
    spans = [receiver.last_at.get(n, at) - at for n, at in enumerate(outage.published_at)]
    figures = {
        "requests_per_event": receiver.requests.total() / plan.deliveries,
        "fewest_requests": min(receiver.requests[n] for n in range(plan.deliveries)),
        "shortest_hours": min(spans) / _HOUR,
        "wal_mb": float(wal) / 1e6,
    }
    if server:
        figures |= {"postgres_seconds": cpu, "idle_postgres_seconds": idle_cpu}
    return figures


def _measure_back(db: BenchmarkDatabase, plan: BenchmarkPlan) -> Figures:
    """Repair an endpoint after eight hours, and time the events that it has missed."""
    with _one_endpoint_down(db, plan) as outage:
        receiver = outage.receiver
        outage.run(8 * _HOUR, per_second=plan.deliveries / (8 * _HOUR))
        missed = range(len(outage.published_at))
        # The last step has just sent a probe, so this is the worst moment to return.
        back_at = outage.clock.now()
        receiver.is_down = False
        while not all(n in receiver.arrived_at for n in missed):
            waited = outage.clock.now() - back_at
            outage.step(min(plan.step, math.ceil(waited / 100)))
    waits = [receiver.arrived_at[n] - back_at for n in missed]
    percentiles = LatencyPercentiles.from_latencies(waits)
    return {
        "first_seconds": min(waits),
        "p50_seconds": percentiles.p50,
        "p99_seconds": percentiles.p99,
        "last_seconds": max(waits),
    }


@dataclass(slots=True)
class _Outage:
    """One endpoint that is down, and events that are published as the moved clock goes on."""

    plan: BenchmarkPlan
    conn: Connection[Any]
    clock: MovedClock
    receiver: RecordingReceiver
    published_at: list[float]
    steps: int = 0
    _began_at: float = 0
    _per_second: float = 0
    _limit: float = 0

    def run(self, seconds: float, *, per_second: float, limit: float = math.inf) -> None:
        """Start publishing. The first steps are short, so that no early retry is skipped."""
        self._began_at = self.clock.now()
        self._per_second = per_second
        self._limit = limit
        short_step = math.ceil(self.plan.step / _ONSET_STEP_DIVISOR)
        while (elapsed := self.clock.now() - self._began_at) < seconds:
            self.step(short_step if elapsed < _ONSET_SECONDS else self.plan.step)

    def step(self, seconds: int) -> None:
        """Publish the events whose time has come, and move the clock."""
        now = self.clock.now()
        elapsed = now - self._began_at
        if elapsed > 96 * _HOUR:
            raise DeliveriesStalledError("outage: events are still outstanding after four days")
        total = math.ceil(min(self._limit, elapsed * self._per_second))
        if numbers := range(len(self.published_at), total):
            _publish(self.conn, self.plan, "down", numbers)
            self.published_at += [now] * len(numbers)
        self.clock.step(seconds)
        self.steps += 1


@contextmanager
def _one_endpoint_down(db: BenchmarkDatabase, plan: BenchmarkPlan) -> Iterator[_Outage]:
    with recording_receiver(is_down=True) as receiver, db.connect("owner") as conn:
        _subscribe(db, {"down": receiver.url})
        with worker_on_moved_clock(db) as clock:
            receiver.clock = clock.now
            yield _Outage(plan, conn, clock, receiver, [])


def _measure_crowd(db: BenchmarkDatabase, plan: BenchmarkPlan, *, hangs: bool = False) -> Figures:
    """Time healthy tenants' events alone, and while many others are down. The clock is real."""
    healthy = [f"well-{n}" for n in range(plan.subscriptions)]
    failing = [f"down-{n}" for n in range(plan.tenants or _DOWN_ENDPOINTS)]
    rate = plan.rate or DEFAULT_EVENTS_PER_SECOND
    window = math.ceil(rate * plan.seconds)
    warm_up = math.ceil(window / 10)
    onset = warm_up + window
    stop = threading.Event()

    def publish_on_time(tenants: Sequence[str], times: Sequence[float]) -> None:
        with db.connect("producer") as conn:
            for n, at in enumerate(times):
                if stop.wait(at - time.monotonic()):
                    return
                _publish(conn, plan, tenants[n % len(tenants)], [n])

    with recording_receiver(is_down=False) as well, recording_receiver(is_down=True) as down:
        down.hangs = hangs
        _subscribe(db, dict.fromkeys(healthy, well.url) | dict.fromkeys(failing, down.url))
        with running_workers(db, plan.workers) as workers, ThreadPoolExecutor() as threads:
            began_at = time.monotonic()
            times = [began_at + n / rate for n in range(onset + _OUTAGE_WINDOWS * window)]
            gap = plan.seconds / len(failing)
            failing_times = [times[onset] + n * gap for n in range(_OUTAGE_WINDOWS * len(failing))]
            publisher = threads.submit(publish_on_time, failing, failing_times)
            try:
                publish_on_time(healthy, times)
                publisher.result()
            finally:
                stop.set()
            workers.wait_until("the healthy events", lambda: len(well.arrived_at) == len(times))
    delays = [1000 * (well.arrived_at[n] - at) for n, at in enumerate(times)]
    return {
        "alone_ms": LatencyPercentiles.from_latencies(delays[warm_up:onset]).p99,
        "outage_ms": LatencyPercentiles.from_latencies(delays[onset:]).p99,
        "last_quarter_ms": LatencyPercentiles.from_latencies(delays[-window:]).p99,
        "requests_per_event": down.requests.total() / len(failing_times),
    }


def _subscribe(db: BenchmarkDatabase, url_by_tenant: Mapping[str, str]) -> None:
    subscribe_tenants(db, url_by_tenant, retry_preset="three-days", event_types=["bench.*"])


def _publish(
    conn: Connection[Any], plan: BenchmarkPlan, tenant: str, numbers: Sequence[int]
) -> None:
    payloads = [plan.event_payload(n) for n in numbers]
    conn.execute(_SQL.publish_payloads, {"tenant": tenant, "payloads": payloads})
