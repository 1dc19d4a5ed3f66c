"""The part that publishes as the README recommends: in the application's own transactions.

Like ``traffic``, it uses only public interfaces, so it can also measure another release.
"""

from __future__ import annotations

import json
import random
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import accumulate
from statistics import median
from typing import Any, Final, Literal

from psycopg import Connection

from fencepost.bench import application, figures
from fencepost.bench.api import cpu_by_program
from fencepost.bench.customers import OVER_HTTPS, Customers, customers
from fencepost.bench.database import Database, ProcessError, Processes, workers
from fencepost.bench.figures import Called, Plan, Producers, Waits
from fencepost.local.processes import bound_to_parent
from fencepost.store.connections import connect_as_login
from fencepost.store.queries import load

_SQL: Final = load("bench.sql")
_WARM_UP: Final = 0.25  # as a fraction of the measured time
_RATE: Final = 100.0
_CLIENTS: Final = 16
_TURNS: Final = 5
_AGED_BATCH: Final = 100_000

Way = Literal["invoice", "outbox", "sql", "python"]
"""What a transaction writes: the invoice alone, or also a row of a plain outbox, or an event."""

_PUBLISHING: Final[tuple[Way, ...]] = ("sql", "python")


def measure_transaction(db: Database, plan: Plan) -> tuple[dict[str, Called], Producers]:
    """Publish with workers and then without, which leaves events waiting. None may be running."""
    traffic = replace(OVER_HTTPS, tenants=plan.tenants or OVER_HTTPS.tenants)
    with (
        customers(db, "transaction", traffic) as to,
        connect_as_login(db.admin_url) as admin,
        db.connect("owner") as conn,
    ):
        conn.execute(_SQL.create_application)
        for first in range(0, plan.aged, _AGED_BATCH):
            last = min(first + _AGED_BATCH, plan.aged) - 1
            conn.execute(_SQL.add_old_events, {"first": first, "last": last, "tenants": to.tenants})
        if plan.aged:
            conn.execute(_SQL.vacuum_old_events)
        with _application(to, plan) as app:
            with workers(to.db, plan.workers) as programs:
                run = _Run(plan, app, to, programs, conn, admin)
                called = {f"transaction-{way}-latency": run.paced(way) for way in _PUBLISHING}
                called |= {f"transaction-{way}": run.flat_out(way) for way in _PUBLISHING}
            conn.execute(_SQL.clear_sleep_mark)
            return called, _measure_producers(app, plan.seconds)


@dataclass(slots=True)
class _Application:
    process: subprocess.Popen[str]
    next_number: int = 0

    def tell(self, value: object) -> None:
        """Send the application a line."""
        print(json.dumps(value), file=self.process.stdin, flush=True)

    def commit(self, way: Way, **order: object) -> dict[int, float]:
        """Run a round, and return the seconds that each transaction took before its COMMIT."""
        assert self.process.stdout  # noqa: S101 - it is a pipe
        self.tell({"way": way, "first": self.next_number, **order})
        if not (line := self.process.stdout.readline()):
            raise ProcessError("the application failed; its error is above")
        committed = {int(number): seconds for number, seconds in json.loads(line).items()}
        self.next_number = max(committed) + 1
        return committed

    def commit_for(self, way: Way, seconds: float, *, clients: int = _CLIENTS) -> dict[int, float]:
        """Like ``commit``, at full speed."""
        return self.commit(way, until=time.monotonic() + seconds, clients=clients)


@contextmanager
def _application(to: Customers, plan: Plan) -> Iterator[_Application]:
    db = to.db
    argv = bound_to_parent([db.python, "-P", application.__file__])
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, env=db.environ, stdin=pipe, stdout=pipe, text=True) as process:  # noqa: S603 - our own program
        app = _Application(process)
        app.tell(
            {
                "url": db.environ["FENCEPOST_DATABASE_URL"],
                "clients": _CLIENTS,
                "tenants": to.tenants,
                "size": plan.tenant_payload,
            }
        )
        yield app


def _measure_producers(app: _Application, seconds: float) -> Producers:
    """Measure the ways in short turns, since a shared machine's speed changes within seconds."""
    rates: dict[str, list[float]] = defaultdict(list)
    lone: dict[str, list[float]] = defaultdict(list)
    for _ in range(_TURNS):
        for way in ("outbox", *_PUBLISHING):
            began = time.monotonic()
            committed = app.commit_for(way, seconds / 2 / _TURNS)
            rates[way].append(len(committed) / (time.monotonic() - began))
        for way in ("invoice", *_PUBLISHING):
            lone[way] += app.commit_for(way, seconds / 8 / _TURNS, clients=1).values()
    return Producers(
        per_second={way: median(each) for way, each in rates.items()},
        added_ms={way: 1000 * (median(lone[way]) - median(lone["invoice"])) for way in _PUBLISHING},
    )


@dataclass(slots=True)
class _Run:
    plan: Plan
    app: _Application
    to: Customers
    programs: Processes
    conn: Connection[Any]
    admin: Connection[Any]
    published: int = 0

    def paced(self, way: Way) -> Called:
        """Measure at a fixed rate, with events at random moments."""
        return self._measure(way, self.plan.rate or _RATE)

    def flat_out(self, way: Way) -> Called:
        """Measure with all connections at full speed."""
        return self._measure(way, None)

    def _measure(self, way: Way, rate: float | None) -> Called:
        if self.plan.aged:
            self.admin.execute("CHECKPOINT")
        self._publish(way, self.plan.seconds * _WARM_UP, rate)
        self._wait_for_records()
        first = self.app.next_number
        start = self.to.report()
        wal_before = self._wal_bytes()
        cpu_before = self._cpu_seconds()
        began = time.monotonic()
        before_commit = self._publish(way, self.plan.seconds, rate)
        cpu = self._cpu_seconds()
        self._wait_for_records()
        end = self.to.report(since=first)
        events = len(before_commit)
        delays = end["delays_ms"].items()
        return Called(
            events=events,
            per_second=events / (end["last_at"] - began),
            latency_ms=Waits.of(ms - 1000 * before_commit[int(number)] for number, ms in delays),
            cpu_seconds_per_1000=figures.per_1000(cpu_before, cpu, events),
            worker_mb=self.programs.memory_mb(peak=True),
            connections_per_1000=(end["connections"] - start["connections"]) / events * 1000,
            wal_kb=(self._wal_bytes() - wal_before) / events / 1000,
        )

    def _publish(self, way: Way, seconds: float, rate: float | None) -> dict[int, float]:
        if rate is None:
            committed = self.app.commit_for(way, seconds)
        else:
            rng = random.Random(0)  # noqa: S311 - the same moments in every run
            gaps = (rng.expovariate(rate) for _ in range(int(rate * seconds)))
            committed = self.app.commit(way, moments=[*accumulate(gaps, initial=time.monotonic())])
        self.published += len(committed)
        self.to.wait_for(self.published, self.programs, seconds=seconds)
        return committed

    def _wait_for_records(self) -> None:
        self.programs.wait_for_records(self.conn, application.EVENT_TYPE, self.published)

    def _wal_bytes(self) -> int:
        ((position,),) = self.conn.execute(_SQL.read_wal_position)
        return int(position)

    def _cpu_seconds(self) -> dict[str, float]:
        others = {"receiver": self.to.process.pid, "application": self.app.process.pid}
        used = cpu_by_program(self.conn, self.programs, others)
        used.pop("caller", None)  # this process only waits
        return used
