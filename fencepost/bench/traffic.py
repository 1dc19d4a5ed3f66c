"""The parts with customers' traffic: many tenants, a host for each, one HTTP call per event.

Like ``api``, they use only the command line and the API, so they can also measure another release.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from itertools import accumulate, count
from pathlib import Path
from typing import Any, Final

from fencepost.bench import figures, hosts
from fencepost.bench.api import cpu_by_program
from fencepost.bench.caller import Caller
from fencepost.bench.certificates import issue
from fencepost.bench.database import Database, Processes, services
from fencepost.bench.figures import TRAFFIC_PARTS, Called, Part, Plan, Waits
from fencepost.bench.receivers import ReceiverError, free_port, is_listening
from fencepost.local.processes import bound_to_parent
from fencepost.store.queries import load

_SQL: Final = load("bench.sql")
_WARM_UP: Final = 0.25  # as a fraction of the measured time
_FIRST_ADDRESS: Final = IPv4Address("127.16.0.1")
_PER_CERTIFICATE: Final = 100  # addresses, as behind a CDN


@dataclass(frozen=True, slots=True, kw_only=True)
class Traffic:
    """Who the customers are, and how their servers behave."""

    tenants: int = 100
    is_tls: bool = False
    latency: tuple[float, float] = (0, 0)  # seconds; spread evenly on a logarithmic scale
    failing: float = 0.0  # the share of first attempts that get a 503
    idle_seconds: Sequence[float] = (75,)  # hosts close idle connections after one of these
    is_zipf: bool = False  # the nth tenant has one nth of the first one's events
    rate: float | None = None  # events per second, or else as many as the API takes


TRAFFIC: Final[Mapping[Part, Traffic]] = {
    "https": Traffic(is_tls=True, latency=(0.1, 0.1)),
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


def measure_traffic(db: Database, plan: Plan) -> dict[Part, Called]:
    """Run the plan's parts with tenants, each with new processes. No worker may be running."""
    return {part: _measure(db, plan, part) for part in TRAFFIC_PARTS if part in plan.parts}


def _measure(db: Database, plan: Plan, part: Part) -> Called:
    usual = TRAFFIC[part]
    traffic = replace(
        usual, tenants=plan.tenants or usual.tenants, rate=usual.rate and (plan.rate or usual.rate)
    )
    port, token = free_port(), db.run("token", "create", part, "--role", "admin")
    with _receivers(traffic, db.folder) as to:
        _subscribe(db, part, to.urls)
        trust = {"SSL_CERT_FILE": str(to.root)} if traffic.is_tls else {}
        with (
            services(replace(db, environ={**db.environ, **trust}), plan.workers, port) as programs,
            closing(Caller(port, token)) as caller,
        ):
            programs.wait_for("the API to start", lambda: is_listening(port))
            return _Run(db, plan, part, traffic, to, programs, caller).measure()


def _subscribe(db: Database, part: Part, urls: Sequence[str]) -> None:
    entries = [
        {"name": "receiver", "tenant": f"{part}-{n}", "url": url, "backoff_base_seconds": 1}
        for n, url in enumerate(urls)
    ]
    path = db.folder / "subscriptions.yaml"
    path.write_text(json.dumps({"subscriptions": entries}, indent=0), encoding="utf-8")
    db.run("apply", "-f", str(path))


@dataclass(frozen=True, slots=True)
class _Receivers:
    process: subprocess.Popen[str]
    urls: Sequence[str]
    root: Path  # the authority of their certificates

    def say(self, value: object) -> str:
        """Send a line, and return the answer."""
        assert self.process.stdin  # noqa: S101 - both are pipes
        assert self.process.stdout  # noqa: S101
        print(json.dumps(value), file=self.process.stdin, flush=True)
        if not (answer := self.process.stdout.readline()):
            raise ReceiverError("the receivers ended; they need all of 127.0.0.0/8, as Linux has")
        return answer

    def report(self, since: int | None = None) -> Any:  # noqa: ANN401
        """Return their counters, and the delays of the events from number ``since``."""
        return json.loads(self.say(since))


@contextmanager
def _receivers(traffic: Traffic, folder: Path) -> Iterator[_Receivers]:
    if sys.platform != "linux":
        raise ReceiverError("this part needs Linux, which has a loopback address for every tenant")
    port, root = free_port(), folder / "root.pem"
    addresses = [str(_FIRST_ADDRESS + n) for n in range(traffic.tenants)]
    files = _certify(addresses, root) if traffic.is_tls else {}
    idle = traffic.idle_seconds
    terms = {
        "port": port,
        "latency": traffic.latency,
        "failing": traffic.failing,
        "hosts": [(one, files.get(one), idle[n % len(idle)]) for n, one in enumerate(addresses)],
    }
    urls = [f"http{'s' * traffic.is_tls}://{address}:{port}/webhooks" for address in addresses]
    argv, pipe = bound_to_parent([sys.executable, "-I", "-S", hosts.__file__]), subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, text=True) as process:  # noqa: S603 - our own program
        to = _Receivers(process, urls, root)
        to.say(terms)
        yield to


def _certify(addresses: Sequence[str], root_file: Path) -> dict[str, str]:
    """Write the root's certificate, and return the file with each address's key and chain."""
    root = issue("Benchmark root")
    root_file.write_bytes(root.pem)
    middle = issue("Benchmark intermediate", root)
    files: dict[str, str] = {}
    for first in range(0, len(addresses), _PER_CERTIFICATE):
        group = addresses[first : first + _PER_CERTIFICATE]
        leaf, path = issue("Receiver", middle, group), root_file.with_name(f"host-{first}.pem")
        path.write_bytes(leaf.key_pem + leaf.pem + middle.pem)
        files |= dict.fromkeys(group, str(path))
    return files


@dataclass(frozen=True, slots=True)
class _Run:
    db: Database
    plan: Plan
    part: Part
    traffic: Traffic
    to: _Receivers
    programs: Processes
    caller: Caller

    def measure(self) -> Called:
        """Warm up, measure, and check that the database has every event and outcome."""
        calls = self._calls()
        with self.db.connect("owner") as conn:
            warm_up = self._publish(calls, self.plan.seconds * _WARM_UP, done=0)
            start, began = self.to.report(), time.monotonic()
            before = cpu_by_program(conn, self.programs, self.to.process.pid)
            events = self._publish(calls, self.plan.seconds, done=warm_up)
            after = cpu_by_program(conn, self.programs, self.to.process.pid)
            end, total = self.to.report(since=warm_up), warm_up + events
            params = {"event_type": f"bench.{self.part}"}
            self.programs.wait_for(
                f"the records of {total} events",
                lambda: conn.execute(_SQL.count_recorded, params).fetchone() == (total, total),
            )
        families = {name: figures.family(pid) for name, pid in self.programs.pids.items()}
        pids = [pid for family in families.values() for pid in family]
        return Called(
            events=events,
            per_second=events / (end["last_at"] - began),
            latency_ms=Waits.of(end["delays_ms"]),
            cpu_seconds_per_1000={
                name: (after[name] - before[name]) / events * 1000 for name in after
            },
            rss_mb=figures.total_memory_mb(pids, "Rss"),
            pss_mb=figures.total_memory_mb(pids, "Pss"),
            worker_mb=figures.memory_mb(families["workers"], peak=True),
            connections_per_1000=(end["connections"] - start["connections"]) / events * 1000,
        )

    def _calls(self) -> Iterator[bytes]:
        """Yield the same calls in every run, each with the time at which it is taken."""
        tenants, rng = range(self.traffic.tenants), random.Random(0)  # noqa: S311
        weights = list(accumulate(1 / (n + 1) if self.traffic.is_zipf else 1 for n in tenants))
        for number in count():
            (tenant,) = rng.choices(tenants, cum_weights=weights)
            head = f'{{"number": {number}, "sent": {time.monotonic():.6f}, "padding": "'
            body = head.ljust(self.plan.tenant_payload - 2, "x") + '"}'
            path = f"events/bench.{self.part}?tenant={self.part}-{tenant}"
            yield self.caller.request(path, body.encode(), key=f"{self.part}-{number}")

    def _publish(self, calls: Iterator[bytes], seconds: float, *, done: int) -> int:
        """Publish for a while, wait until the receivers have it all, and return the count."""
        if rate := self.traffic.rate:
            made = self.caller.call_at_rate(calls, max(1, int(rate * seconds)), rate=rate)
        else:
            made = self.caller.call_for(calls, seconds, connections=self.plan.connections)
        self.programs.wait_for(
            f"{made} webhooks",
            lambda: self.to.report()["events"] >= done + made,
            timeout=60 + 10 * seconds,
        )
        return made
