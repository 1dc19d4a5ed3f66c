"""The benchmark parts that publish one event per HTTP call.

They set up Fencepost through its command line and API, so they can also measure another release.
"""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import repeat
from typing import Any, Final

from psycopg import Connection, sql

from fencepost.bench import machine
from fencepost.bench.caller import ApiCaller
from fencepost.bench.database import (
    BenchmarkDatabase,
    RunningSubprocesses,
    running_workers_and_api,
    table_name,
)
from fencepost.bench.plan import (
    API_BENCHMARKS,
    DEFAULT_EVENTS_PER_SECOND,
    HEALTHY_SUBSCRIPTION_PREFIX,
    WARM_UP_FRACTION,
    BenchmarkPlan,
)
from fencepost.bench.receivers import (
    RunningReceivers,
    WebhookCounter,
    find_unused_port,
    is_listening,
)
from fencepost.bench.results import LatencyPercentiles, PublishBenchmarkResults
from fencepost.store.pooling import server_pid
from fencepost.store.queries import load_named_statements

_SQL: Final = load_named_statements("bench.sql")


def run_api_benchmarks(
    db: BenchmarkDatabase, plan: BenchmarkPlan, receivers: RunningReceivers
) -> dict[str, PublishBenchmarkResults]:
    """Run the plan's HTTP parts. No worker may be running."""
    parts = [part for part in API_BENCHMARKS if part in plan.parts and part != "http-20"]
    results = _run_on_new_programs(db, plan, receivers, parts) if parts else {}
    if "http-20" in plan.parts:
        for limit in ("100", "20"):
            limited = replace(db, environ={**db.environ, "FENCEPOST_CONNECTION_LIMIT": limit})
            results |= _run_on_new_programs(limited, plan, receivers, [f"http-{limit}"])
    return results


def _run_on_new_programs(
    db: BenchmarkDatabase, plan: BenchmarkPlan, receivers: RunningReceivers, parts: Sequence[str]
) -> dict[str, PublishBenchmarkResults]:
    port = find_unused_port()
    token = db.run_fencepost_cli("token", "add", parts[0], "--role", "admin")
    with (
        running_workers_and_api(db, plan.workers, port) as programs,
        closing(ApiCaller(port, token)) as caller,
        db.connect("owner") as conn,
    ):
        programs.wait_until("the API to start", lambda: is_listening(port))
        tenant = {"tenant": "bench"} if plan.has_tenant else {}
        for name in sorted(set(parts) - {"unsubscribed"}):
            url = receivers.endpoint_url(HEALTHY_SUBSCRIPTION_PREFIX)
            if name == "latency":
                url = f"http://127.0.0.1:{caller.port}/"
            fields = {"name": name, "url": url, "event_types": [f"bench.{name}"], **tenant}
            caller.post_and_wait("subscriptions", json.dumps(fields).encode())
        run = _ApiBenchmark(plan, receivers, programs, caller, conn)
        return {part: run.warm_up_and_measure(part) for part in parts}


@dataclass(frozen=True, slots=True)
class _ApiBenchmark:
    plan: BenchmarkPlan
    to: RunningReceivers
    programs: RunningSubprocesses
    caller: ApiCaller
    conn: Connection[Any]

    def warm_up_and_measure(self, part: str) -> PublishBenchmarkResults:
        """Warm up, measure, and check that the database has every event and outcome."""
        warm_up, _ = self._publish_and_await_workers(
            part, self.plan.seconds * WARM_UP_FRACTION, start=0
        )
        before = self._cpu_seconds_by_program()
        began = time.monotonic()
        count, latencies = self._publish_and_await_workers(part, self.plan.seconds, start=warm_up)
        elapsed_seconds = time.monotonic() - began
        after = self._cpu_seconds_by_program()
        total = warm_up + count
        delivered = 0 if part == "unsubscribed" else total
        expected = (total, delivered)
        params = {"event_type": f"bench.{part}"}
        self._wait_until(
            f"the records of {total} events",
            lambda: (
                self.conn.execute(_SQL.count_published_and_delivered, params).fetchone() == expected
            ),
        )
        pids = [
            pid
            for parent in self.programs.pids.values()
            for pid in machine.pid_and_child_pids(parent)
        ]
        return PublishBenchmarkResults(
            events=count,
            per_second=count / elapsed_seconds,
            latency_ms=LatencyPercentiles.from_latencies(latencies) if latencies else None,
            cpu_seconds_per_1000=machine.cpu_seconds_per_1000_events(before, after, count),
            rss_mb=machine.total_memory_mb(pids, "Rss"),
            pss_mb=machine.total_memory_mb(pids, "Pss"),
        )

    def _publish_and_await_workers(
        self, part: str, seconds: float, *, start: int
    ) -> tuple[int, Sequence[float]]:
        """Publish and wait for the workers. Return the number of events, and any latencies."""
        plan = self.plan
        path = f"events/bench.{part}"
        if plan.has_tenant:
            path += "?tenant=bench"
        if part == "latency":
            rate = plan.rate or DEFAULT_EVENTS_PER_SECOND
            numbers = range(start, start + max(1, int(rate * seconds)))
            bodies = {number: plan.event_payload(number) for number in numbers}
            return len(bodies), self.caller.measure_webhook_latency(path, bodies, rate=rate)
        arrivals = WebhookCounter(self.to)
        calls = repeat(self.caller.build_request(path, plan.event_payload(0)))
        count = self.caller.call_at_full_speed(calls, seconds, connections=plan.connections)
        if part != "unsubscribed":
            self._wait_until(f"{count} webhooks", lambda: arrivals() >= count)
        else:
            outbox = table_name(self.conn, "webhook_tenant_outbox", former="webhook_outboxes")
            query = sql.SQL(_SQL.find_event_in_outbox).format(outbox=outbox)
            self._wait_until("the fan-out", lambda: self.conn.execute(query).fetchone() is None)
        return count, ()

    def _wait_until(self, what: str, is_done: Callable[[], bool]) -> None:
        # The longer the benchmark publishes, the further behind the workers may be, so wait longer.
        self.programs.wait_until(what, is_done, timeout=60 + 10 * self.plan.seconds)

    def _cpu_seconds_by_program(self) -> dict[str, float]:
        return cpu_seconds_by_program(self.conn, self.programs, {"receiver": self.to.pid})


def cpu_seconds_by_program(
    conn: Connection[Any], programs: RunningSubprocesses, others: Mapping[str, int]
) -> dict[str, float]:
    """Return the CPU seconds that each program has used so far, including this process."""
    if not machine.has_proc_filesystem():
        return {}
    server = machine.postmaster_pid(server_pid(conn))
    pids = {**programs.pids, "PostgreSQL": server, **others}
    seconds_by_program = {
        name: machine.cpu_seconds_with_children(pid) for name, pid in pids.items() if pid
    }
    return seconds_by_program | {"caller": time.process_time()}
