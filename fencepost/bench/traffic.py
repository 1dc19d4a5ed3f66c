"""The benchmark parts with many tenants, a host for each, and one HTTP call per event.

Like ``api``, they use only the command line and the API, so they can also measure another release.
"""

import random
import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import accumulate, count
from typing import Final

from fencepost.bench import machine
from fencepost.bench.api import cpu_seconds_by_program
from fencepost.bench.caller import ApiCaller
from fencepost.bench.customers import (
    HTTPS_TRAFFIC_PROFILE,
    CustomerServers,
    TrafficProfile,
    running_customer_servers,
)
from fencepost.bench.database import BenchmarkDatabase, RunningSubprocesses, running_workers_and_api
from fencepost.bench.payloads import numbered_payload
from fencepost.bench.plan import (
    TENANT_TRAFFIC_BENCHMARKS,
    WARM_UP_FRACTION,
    BenchmarkName,
    BenchmarkPlan,
)
from fencepost.bench.receivers import find_unused_port, is_listening
from fencepost.bench.results import LatencyPercentiles, PublishBenchmarkResults

TRAFFIC_PROFILE_BY_BENCHMARK: Final[Mapping[BenchmarkName, TrafficProfile]] = {
    "https": HTTPS_TRAFFIC_PROFILE,
    "long-tail": TrafficProfile(
        tenants=10_000,
        is_tls=True,
        latency=(0.02, 2),
        failing=0.02,
        # The default keep-alive timeouts of nginx, Node and Apache, load balancers, and gunicorn.
        idle_seconds=(75, 5, 60, 2),
        is_zipf=True,
        rate=200,
    ),
    "tenants": TrafficProfile(),
    "tenants-latency": TrafficProfile(rate=100),
}


def run_tenant_traffic_benchmarks(
    db: BenchmarkDatabase, plan: BenchmarkPlan
) -> dict[str, PublishBenchmarkResults]:
    """Run the plan's parts with tenants, each with new processes. No worker may be running."""
    return {
        part: _run_one_traffic_benchmark(db, plan, part)
        for part in TENANT_TRAFFIC_BENCHMARKS
        if part in plan.parts
    }


def _run_one_traffic_benchmark(
    db: BenchmarkDatabase, plan: BenchmarkPlan, part: BenchmarkName
) -> PublishBenchmarkResults:
    traffic = TRAFFIC_PROFILE_BY_BENCHMARK[part]
    if traffic.rate and plan.rate:
        traffic = replace(traffic, rate=plan.rate)
    port = find_unused_port()
    token = db.run_fencepost_cli("token", "add", part, "--role", "admin")
    with (
        running_customer_servers(db, plan, part, traffic) as servers,
        running_workers_and_api(servers.db, plan.workers, port) as programs,
        closing(ApiCaller(port, token)) as caller,
    ):
        programs.wait_until("the API to start", lambda: is_listening(port))
        return _TenantTrafficBenchmark(
            db, plan, part, traffic, servers, programs, caller
        ).warm_up_and_measure()


@dataclass(frozen=True, slots=True)
class _TenantTrafficBenchmark:
    db: BenchmarkDatabase
    plan: BenchmarkPlan
    part: BenchmarkName
    traffic: TrafficProfile
    to: CustomerServers
    programs: RunningSubprocesses
    caller: ApiCaller

    def warm_up_and_measure(self) -> PublishBenchmarkResults:
        """Warm up, measure, and check that the database has every event and outcome."""
        calls = self._generate_api_requests()
        receiver = {"receiver": self.to.process.pid}
        with self.db.connect("owner") as conn:
            warm_up = self._publish_and_await_webhooks(
                calls, self.plan.seconds * WARM_UP_FRACTION, done=0
            )
            start = self.to.read_webhook_stats()
            began = time.monotonic()
            before = cpu_seconds_by_program(conn, self.programs, receiver)
            events = self._publish_and_await_webhooks(calls, self.plan.seconds, done=warm_up)
            after = cpu_seconds_by_program(conn, self.programs, receiver)
            end = self.to.read_webhook_stats(since=warm_up)
            self.programs.wait_until_delivered(conn, f"bench.{self.part}", warm_up + events)
        pids_by_program = {
            name: machine.pid_and_child_pids(pid) for name, pid in self.programs.pids.items()
        }
        pids = [pid for family in pids_by_program.values() for pid in family]
        return PublishBenchmarkResults(
            events=events,
            per_second=events / (end["last_at"] - began),
            latency_ms=LatencyPercentiles.from_latencies(end["delays_ms"].values()),
            cpu_seconds_per_1000=machine.cpu_seconds_per_1000_events(before, after, events),
            rss_mb=machine.total_memory_mb(pids, "Rss"),
            pss_mb=machine.total_memory_mb(pids, "Pss"),
            worker_mb=machine.largest_rss_mb(pids_by_program["workers"], peak=True),
            connections_per_1000=(end["connections"] - start["connections"]) / events * 1000,
        )

    def _generate_api_requests(self) -> Iterator[bytes]:
        """Yield the same calls in every run, each stamped with the time it is generated."""
        tenants = range(len(self.to.tenants))
        rng = random.Random(0)  # noqa: S311
        shares = (1 / (n + 1) if self.traffic.is_zipf else 1 for n in tenants)
        weights = list(accumulate(shares))
        for number in count():
            (tenant,) = rng.choices(tenants, cum_weights=weights)
            head = f'"n": {number}, "at": {time.monotonic():.6f}'
            body = numbered_payload(head, number, self.plan.tenant_payload)
            path = f"events/bench.{self.part}?tenant={self.part}-{tenant}"
            yield self.caller.build_request(path, body, key=f"{self.part}-{number}")

    def _publish_and_await_webhooks(
        self, calls: Iterator[bytes], seconds: float, *, done: int
    ) -> int:
        """Publish for ``seconds``, wait for all the webhooks, and return the number of events."""
        if rate := self.traffic.rate:
            call_count = self.caller.call_at_rate(calls, max(1, int(rate * seconds)), rate=rate)
        else:
            call_count = self.caller.call_at_full_speed(
                calls, seconds, connections=self.plan.connections
            )
        self.to.wait_for_webhooks(done + call_count, self.programs, seconds=seconds)
        return call_count
