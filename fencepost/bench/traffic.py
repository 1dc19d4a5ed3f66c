"""The benchmark parts with many tenants, a host for each, and one HTTP call per event.

Like ``api``, they use only the command line and the API, so they can also measure another release.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import accumulate, count
from typing import Final

from fencepost.bench import results
from fencepost.bench.api import cpu_by_program
from fencepost.bench.caller import Caller
from fencepost.bench.customers import OVER_HTTPS, Customers, Traffic, customers
from fencepost.bench.database import Database, Processes, services
from fencepost.bench.receivers import free_port, is_listening
from fencepost.bench.results import TRAFFIC_PARTS, Called, Part, Plan, Waits

_WARM_UP: Final = 0.25  # as a fraction of the measured time

TRAFFIC: Final[Mapping[Part, Traffic]] = {
    "https": OVER_HTTPS,
    "long-tail": Traffic(
        tenants=10_000,
        is_tls=True,
        latency=(0.02, 2),
        failing=0.02,
        idle_seconds=(75, 5, 60, 2),  # nginx, Node and Apache, load balancers, gunicorn
        is_zipf=True,
        rate=200,
    ),
    "tenants": Traffic(),
    "tenants-latency": Traffic(rate=100),
}


def measure_traffic(db: Database, plan: Plan) -> dict[str, Called]:
    """Run the plan's parts with tenants, each with new processes. No worker may be running."""
    return {part: _measure(db, plan, part) for part in TRAFFIC_PARTS if part in plan.parts}


def _measure(db: Database, plan: Plan, part: Part) -> Called:
    usual = TRAFFIC[part]
    traffic = replace(
        usual, tenants=plan.tenants or usual.tenants, rate=usual.rate and (plan.rate or usual.rate)
    )
    port = free_port()
    token = db.run("token", "create", part, "--role", "admin")
    with (
        customers(db, part, traffic) as to,
        services(to.db, plan.workers, port) as programs,
        closing(Caller(port, token)) as caller,
    ):
        programs.wait_for("the API to start", lambda: is_listening(port))
        return _Run(db, plan, part, traffic, to, programs, caller).measure()


@dataclass(frozen=True, slots=True)
class _Run:
    db: Database
    plan: Plan
    part: Part
    traffic: Traffic
    to: Customers
    programs: Processes
    caller: Caller

    def measure(self) -> Called:
        """Warm up, measure, and check that the database has every event and outcome."""
        calls = self._calls()
        receiver = {"receiver": self.to.process.pid}
        with self.db.connect("owner") as conn:
            warm_up = self._publish(calls, self.plan.seconds * _WARM_UP, done=0)
            start = self.to.report()
            began = time.monotonic()
            before = cpu_by_program(conn, self.programs, receiver)
            events = self._publish(calls, self.plan.seconds, done=warm_up)
            after = cpu_by_program(conn, self.programs, receiver)
            end = self.to.report(since=warm_up)
            self.programs.wait_for_records(conn, f"bench.{self.part}", warm_up + events)
        families = {name: results.family(pid) for name, pid in self.programs.pids.items()}
        pids = [pid for family in families.values() for pid in family]
        return Called(
            events=events,
            per_second=events / (end["last_at"] - began),
            latency_ms=Waits.of(end["delays_ms"].values()),
            cpu_seconds_per_1000=results.per_1000(before, after, events),
            rss_mb=results.total_memory_mb(pids, "Rss"),
            pss_mb=results.total_memory_mb(pids, "Pss"),
            worker_mb=results.memory_mb(families["workers"], peak=True),
            connections_per_1000=(end["connections"] - start["connections"]) / events * 1000,
        )

    def _calls(self) -> Iterator[bytes]:
        """Yield the same calls in every run, each stamped with the time it is generated."""
        tenants, rng = range(self.traffic.tenants), random.Random(0)  # noqa: S311
        weights = list(accumulate(1 / (n + 1) if self.traffic.is_zipf else 1 for n in tenants))
        for number in count():
            (tenant,) = rng.choices(tenants, cum_weights=weights)
            head = f'{{"n": {number}, "at": {time.monotonic():.6f}, "padding": "'
            body = head.ljust(self.plan.tenant_payload - 2, "x") + '"}'
            path = f"events/bench.{self.part}?tenant={self.part}-{tenant}"
            yield self.caller.request(path, body.encode(), key=f"{self.part}-{number}")

    def _publish(self, calls: Iterator[bytes], seconds: float, *, done: int) -> int:
        """Publish for ``seconds``, wait for all the webhooks, and return the number of events."""
        if rate := self.traffic.rate:
            made = self.caller.call_at_rate(calls, max(1, int(rate * seconds)), rate=rate)
        else:
            made = self.caller.call_for(calls, seconds, connections=self.plan.connections)
        self.to.wait_for(done + made, self.programs, seconds=seconds)
        return made
