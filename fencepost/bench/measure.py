"""Runs the parts of the benchmark, sampling CPU time and memory along the way."""

import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.rows import dict_row

from fencepost.bench import load, machine, results
from fencepost.bench.api import run_api_benchmarks
from fencepost.bench.bulk import measure_bulk_interfaces
from fencepost.bench.database import (
    BenchmarkDatabase,
    RunningSubprocesses,
    running_workers,
    temporary_database,
)
from fencepost.bench.limits import run_limit_benchmarks
from fencepost.bench.load import running_producer
from fencepost.bench.overload import measure_overload
from fencepost.bench.plan import DEFAULT_BENCHMARKS, HEALTHY_SUBSCRIPTION_PREFIX, BenchmarkPlan
from fencepost.bench.publishing import measure_publishing
from fencepost.bench.receivers import RunningReceivers, WebhookCounter, running_receivers
from fencepost.bench.relay import run_relay_benchmark
from fencepost.bench.results import (
    BenchmarkResults,
    DrainBenchmarkResults,
    ProgressAndCpuSample,
    ProgressSampleSeries,
    SteadyRateResults,
)
from fencepost.bench.traffic import run_tenant_traffic_benchmarks
from fencepost.bench.transaction import measure_transactional_publish
from fencepost.errors import FencepostError
from fencepost.store.history.verify import ProgressBarFactory, verify_database
from fencepost.store.queries import load_named_statements as load_sql
from fencepost.store.rows import read_database_time

_SQL: Final = load_sql("bench.sql")
_RESOURCE_SAMPLE_SECONDS: Final = 0.1
_STALL_TIMEOUT_SECONDS: Final = 90.0  # a run fails if no webhook arrives for this long

WORKER_CPU_SAMPLE_KEY: Final = "worker"
POSTGRES_CPU_SAMPLE_KEY: Final = "store"
RECEIVER_CPU_SAMPLE_KEY: Final = "receiver"


def run_benchmark(
    plan: BenchmarkPlan, *, say: Callable[[str], None], watch: ProgressBarFactory
) -> BenchmarkResults:
    """Run the plan with a temporary database and receivers."""
    with temporary_database(plan, say=say) as db, running_receivers(plan, db.folder) as receivers:
        rate = receivers.alone_per_second
        say(f"The receiver ({receivers.kind}) answers {rate:,.0f} requests/s when alone.")
        return _run_parts(db, plan, receivers, watch)


def _run_parts(
    db: BenchmarkDatabase,
    plan: BenchmarkPlan,
    receivers: RunningReceivers,
    watch: ProgressBarFactory,
) -> BenchmarkResults:
    subscriptions = load.create_subscriptions(db, plan, receivers)
    with db.connect("owner") as conn:
        server = next(conn.cursor(row_factory=dict_row).execute(_SQL.read_postgres_info))
        server.pop("now")
        run = _BenchmarkRun(
            db,
            plan,
            receivers,
            watch,
            subscriptions,
            conn,
            machine.postmaster_pid(server.pop("pid")),
        )
        run.create_backlog()
        # ``verify_database`` checks only rows from this time on. That skips the backlog that
        # --sleeping creates, whose deliveries have no payloads.
        began = read_database_time(conn)
        drained, published, steady, peak_rss_mb = run.run_default_benchmarks()
        one_endpoint = run.measure_one_endpoint_drain() if "one-endpoint" in plan.parts else None
        call_results = run_limit_benchmarks(db, plan, receivers)
        call_results |= run_api_benchmarks(db, plan, receivers)
        call_results |= run_tenant_traffic_benchmarks(db, plan)
        overload = measure_overload(db, plan) if "overload" in plan.parts else None
        relayed = None
        if "relay" in plan.parts:
            commit_results, relayed = run_relay_benchmark(db, plan)
            call_results |= commit_results
        labelled = {}
        if "bulk" in plan.parts:
            labelled["bulk"] = measure_bulk_interfaces(db, plan, receivers)
        producers = None
        # These run last, because they leave events in the outbox.
        if "transaction" in plan.parts:
            commit_results, producers = measure_transactional_publish(db, plan)
            call_results |= commit_results
        if "publish" in plan.parts:
            labelled["publish"] = measure_publishing(db, plan)
        return BenchmarkResults(
            labelled=labelled,
            plan=plan,
            drained=drained,
            published_to_delivered_per_second=published,
            steady=steady,
            one_endpoint=one_endpoint,
            called=call_results,
            producers=producers,
            relayed=relayed,
            overload=overload,
            worker_rss_mb=peak_rss_mb,
            receiver=receivers.kind,
            receiver_per_second=receivers.alone_per_second,
            server=server,
            broken=verify_database(conn, since=began).rows,
            timeline=results.read_timeline_for_spot_check(conn, plan, random.SystemRandom()),
        )


@dataclass(frozen=True, slots=True)
class _BenchmarkRun:
    db: BenchmarkDatabase
    plan: BenchmarkPlan
    to: RunningReceivers
    watch: ProgressBarFactory
    subscriptions: dict[str, UUID]
    conn: Connection[Any]
    server: int | None

    @property
    def _deliveries_to_drain(self) -> int:
        return self.plan.deliveries if "drain" in self.plan.parts else 0

    @property
    def _has_due_backlog(self) -> bool:
        return bool(self.plan.backlog) and not self.plan.is_sleeping

    @property
    def _healthy_ids(self) -> list[UUID]:
        return [
            id_
            for name, id_ in self.subscriptions.items()
            if name.startswith(HEALTHY_SUBSCRIPTION_PREFIX)
        ]

    def create_backlog(self) -> None:
        """Create the backlog before any worker starts."""
        if self._deliveries_to_drain:
            with self.watch("Creating deliveries", self._deliveries_to_drain) as show:
                load.add_due_deliveries(self.db, self.plan, self._deliveries_to_drain, show=show)
        if self.plan.backlog:
            with self.watch("Creating the extra backlog", self.plan.backlog) as show:
                if self.plan.is_sleeping:
                    load.add_deliveries_due_tomorrow(self.db, self.plan.backlog, show=show)
                else:
                    start = self._deliveries_to_drain
                    load.add_due_deliveries(
                        self.db, self.plan, self.plan.backlog, start=start, show=show
                    )

    def measure_one_endpoint_drain(self) -> DrainBenchmarkResults | None:
        """Create a backlog for a single subscription, and drain it with new workers."""
        plan = replace(self.plan, parts=("drain",), subscriptions=1, backlog=0)
        run = replace(self, plan=plan)
        run.create_backlog()
        return run.run_default_benchmarks()[0]

    def run_default_benchmarks(
        self,
    ) -> tuple[DrainBenchmarkResults | None, float | None, SteadyRateResults | None, float | None]:
        """Start the workers, run the parts in order, and stop the workers."""
        if set(self.plan.parts).isdisjoint(DEFAULT_BENCHMARKS):
            return None, None, None, None
        drained = None
        published = None
        steady = None
        since = read_database_time(self.conn)
        sampler = ResourceSampler(self.to, self.server)
        with running_workers(self.db, self.plan.workers) as pool:
            if self._deliveries_to_drain:
                series = self._await_deliveries(
                    "Draining",
                    self.plan.count_healthy_deliveries(self._deliveries_to_drain),
                    pool,
                    sampler,
                )
                drained = self._compute_drain_results(series, since)
            # Skip this if --backlog made due deliveries: new events would queue behind them.
            if "published" in self.plan.parts and not self._has_due_backlog:
                published = self._measure_end_to_end_rate(pool)
            if "steady" in self.plan.parts and not self._has_due_backlog:
                drain_rate = drained.per_second if drained else None
                best_rate = published or drain_rate or 0.0
                steady = self._measure_steady_rate(pool, self.plan.rate or best_rate / 2)
            return drained, published, steady, pool.largest_rss_mb(peak=True)

    def _compute_drain_results(
        self, series: ProgressSampleSeries, since: object
    ) -> DrainBenchmarkResults:
        steady_series = series.without_warm_up_and_cool_down()
        return DrainBenchmarkResults(
            per_second=results.drain_deliveries_per_second(self.conn, since)
            or series.requests_per_second,
            worker_cpu_us=steady_series.cpu_us_per_request(WORKER_CPU_SAMPLE_KEY),
            postgres_cpu_us=steady_series.cpu_us_per_request(POSTGRES_CPU_SAMPLE_KEY),
            receiver_cpu_us=steady_series.cpu_us_per_request(RECEIVER_CPU_SAMPLE_KEY),
            memory_mb={
                share: memory
                for share in range(10, 101, 10)
                if (memory := series.first_sample_at_progress(share / 100).memory_mb) is not None
            },
        )

    def _measure_end_to_end_rate(self, pool: RunningSubprocesses) -> float | None:
        since = read_database_time(self.conn)
        count = max(1, self.plan.deliveries // 2)
        self._publish_and_await_deliveries("Publishing and delivering", count, None, pool)
        return results.end_to_end_events_per_second(self.conn, since)

    def _measure_steady_rate(self, pool: RunningSubprocesses, rate: float) -> SteadyRateResults:
        since = read_database_time(self.conn)
        count = max(1, int(rate * self.plan.seconds))
        self._publish_and_await_deliveries("Delivering at a steady rate", count, rate, pool)
        latencies = results.queue_and_ingest_latency(self.conn, since, self._healthy_ids)
        wait, ingest = latencies or (None, None)
        return SteadyRateResults(rate=rate, queue_wait_ms=wait, ingest_ms=ingest)

    def _publish_and_await_deliveries(
        self, label: str, count: int, rate: float | None, pool: RunningSubprocesses
    ) -> None:
        start = self._deliveries_to_drain
        sampler = ResourceSampler(self.to, self.server, pool)
        with running_producer(self.db, self.plan, count, start=start, rate=rate) as producer:
            self._await_deliveries(
                label,
                self.plan.count_healthy_deliveries(count, start=start),
                pool,
                sampler,
                producer,
            )

    def _await_deliveries(
        self,
        label: str,
        expected: int,
        pool: RunningSubprocesses,
        sampler: ResourceSampler,
        producer: RunningSubprocesses | None = None,
    ) -> ProgressSampleSeries:
        """Wait until ``expected`` requests have arrived and their outcomes are recorded."""
        ticker = threading.Event()
        last_progress = sampler.samples[0]
        with self.watch(label, expected) as show:
            while True:
                pool.raise_if_any_exited()
                if producer is not None:
                    producer.raise_if_any_exited(unless_with=0)
                sample = sampler.take_sample(pool)
                show(min(sample.done, expected))
                # A due --backlog outlasts the run, so its deliveries never all finish.
                if sample.done >= expected and (
                    self._has_due_backlog or self._are_deliveries_finished()
                ):
                    return ProgressSampleSeries(sampler.samples, expected)
                if sample.done > last_progress.done:
                    last_progress = sample
                if sample.at - last_progress.at > _STALL_TIMEOUT_SECONDS:
                    raise DeliveriesStalledError(f"{label}: stalled at {sample.done} of {expected}")
                ticker.wait(_RESOURCE_SAMPLE_SECONDS)

    def _are_deliveries_finished(self) -> bool:
        return self.conn.execute(
            _SQL.count_unfinished_deliveries, {"ids": self._healthy_ids}
        ).fetchone() == (0,)


class DeliveriesStalledError(FencepostError):
    """Deliveries remain, but no more requests are arriving."""


class ResourceSampler:
    """Samples CPU time, memory and the webhook count during one part of the benchmark."""

    def __init__(
        self, to: RunningReceivers, server: int | None, pool: RunningSubprocesses | None = None
    ) -> None:
        self.to = to
        self.server = server  # the postmaster's pid, if it is local
        self.samples: list[ProgressAndCpuSample] = []
        self._arrivals = WebhookCounter(to)
        self.take_sample(pool)

    def take_sample(self, pool: RunningSubprocesses | None) -> ProgressAndCpuSample:
        """Record and return a sample. ``pool`` has the workers, or is None until they start."""
        cpu = {RECEIVER_CPU_SAMPLE_KEY: self.to.cpu_seconds()}
        if self.server is not None:
            cpu[POSTGRES_CPU_SAMPLE_KEY] = machine.cpu_seconds_with_children(self.server)
        if machine.has_proc_filesystem():
            cpu[WORKER_CPU_SAMPLE_KEY] = 0.0 if pool is None else pool.cpu_seconds()
        memory = None if pool is None else pool.largest_rss_mb()
        now = time.monotonic()
        self.samples.append(
            ProgressAndCpuSample(at=now, done=self._arrivals(), cpu=cpu, memory_mb=memory)
        )
        return self.samples[-1]
