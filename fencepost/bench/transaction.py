"""The benchmark part that publishes inside the application's own transactions.

Like ``traffic``, it uses only public interfaces, so it can also measure another release.
"""

import json
import random
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate, pairwise
from statistics import median
from typing import Any, Final, Literal, LiteralString

from psycopg import Connection, sql

from fencepost.bench import application, machine
from fencepost.bench.api import cpu_seconds_by_program
from fencepost.bench.customers import (
    CustomerServers,
    running_customer_servers,
)
from fencepost.bench.database import (
    BenchmarkDatabase,
    RunningSubprocesses,
    SubprocessFailedError,
    running_workers,
    table_name,
)
from fencepost.bench.payloads import generate_payloads
from fencepost.bench.plan import DEFAULT_EVENTS_PER_SECOND, WARM_UP_FRACTION, BenchmarkPlan
from fencepost.bench.results import (
    LatencyPercentiles,
    PublishBenchmarkResults,
    PublishMethodResults,
)
from fencepost.local.processes import argv_exiting_with_parent
from fencepost.store.connections import connect_without_role, roles_of
from fencepost.store.pooling import server_pid
from fencepost.store.queries import load_named_statements

_SQL: Final = load_named_statements("bench.sql")
_DATABASE_CLIENT_COUNT: Final = 16
ENVELOPE_BYTES: Final = 50  # room for the number and time that the application adds to a payload
_MEASUREMENT_ROUNDS: Final = 5
_PREFILL_EVENTS_PER_BATCH: Final = 100_000
_EVENTS_IN_HALF_A_BUCKET: Final = 4096  # the newest bucket of references is half full on average

PublishMethod = Literal["invoice", "outbox", "sql", "python", "insert"]
"""What a transaction writes besides its invoice.

``invoice`` adds nothing, and ``outbox`` a row in a plain table. The rest publish an event: by the
SQL function, by ``publish()``, or by an ``insert`` into ``fencepost_outbox``."""

_PUBLISH_METHODS: Final[tuple[PublishMethod, ...]] = ("sql", "python")


def measure_transactional_publish(
    db: BenchmarkDatabase, plan: BenchmarkPlan
) -> tuple[dict[str, PublishBenchmarkResults], PublishMethodResults]:
    """Measure publishing with workers, then without, which leaves events in the outbox.

    No worker may be running.
    """
    with (
        running_customer_servers(db, plan, "transaction") as servers,
        connect_without_role(db.admin_url) as admin,
        db.connect("owner") as conn,
    ):
        prepare_database(conn, plan, servers.tenants)
        with running_application(servers, plan, environ=servers.db.environ) as app:
            with running_workers(servers.db, plan.workers) as programs:
                run = TransactionalPublishBenchmark(plan, app, servers, programs, conn, admin)
                call_results = run.measure("transaction", _PUBLISH_METHODS)
            conn.execute(_SQL.clear_worker_asleep_flag)
            return call_results, measure_publish_methods(app, plan.seconds, _PUBLISH_METHODS)


def prepare_database(conn: Connection[Any], plan: BenchmarkPlan, tenants: Sequence[str]) -> None:
    """Create the application's tables, and the old events of ``--aged``."""
    conn.execute(_SQL.create_application_tables)
    producer = sql.Identifier(roles_of(conn).producer)
    conn.execute(sql.SQL(_SQL.grant_application_tables).format(producer=producer))
    keys = table_name(conn, "webhook_idempotency_keys", former="webhook_tenant_idempotency_keys")
    newest = max(0, plan.aged - _EVENTS_IN_HALF_A_BUCKET)
    for first, end in pairwise([*range(0, newest, _PREFILL_EVENTS_PER_BATCH), newest, plan.aged]):
        if first < end:
            batch = {"first": first, "last": end - 1, "tenants": tenants, "keys": plan.keys}
            conn.execute(sql.SQL(_SQL.add_old_events).format(keys=keys), batch)
            conn.execute(_SQL.arrange_ref_buckets)
    if plan.aged:
        run_on_tables(conn, _SQL.vacuum_old_events)


def run_on_tables(conn: Connection[Any], statement: LiteralString) -> None:
    """Run VACUUM or ANALYZE on those of Fencepost's tables that have had rows."""
    tables = [sql.Identifier(name) for (name,) in conn.execute(_SQL.list_used_tables)]
    conn.execute(sql.SQL(statement).format(tables=sql.SQL(", ").join(tables)))


def random_moments(count: int, rate: float) -> list[float]:
    """Return the monotonic times of events that come independently, from now on."""
    rng = random.Random(0)  # noqa: S311 - the same moments in every run
    gaps = (rng.expovariate(rate) for _ in range(count - 1))
    return [*accumulate(gaps, initial=time.monotonic())]


def commit_latency(
    stats: Mapping[str, Any], before_commit: Mapping[int, float]
) -> LatencyPercentiles:
    """Return the time from COMMIT to arrival, given the receivers' delays since BEGIN."""
    return LatencyPercentiles.from_latencies(
        ms - 1000 * before_commit[int(number)] for number, ms in stats["delays_ms"].items()
    )


@dataclass(slots=True)
class SimulatedAppProcess:
    """The running process of ``bench.application``, which commits invoices and events."""

    process: subprocess.Popen[str]
    event_type: str
    next_number: int = 0

    def send_json_line(self, value: object) -> None:
        """Send the application a line of JSON."""
        print(json.dumps(value), file=self.process.stdin, flush=True)

    def run_timed_transactions(self, way: PublishMethod, **order: object) -> dict[int, float]:
        """Run a round, and return the seconds that each transaction took before its COMMIT."""
        assert self.process.stdout  # noqa: S101 - stdout is a pipe
        self.send_json_line({"way": way, "first": self.next_number, **order})
        if not (line := self.process.stdout.readline()):
            raise SubprocessFailedError("the application failed; its error is above")
        committed = {int(number): seconds for number, seconds in json.loads(line).items()}
        self.next_number = max(committed) + 1
        return committed

    def commit_at_full_speed(
        self, way: PublishMethod, seconds: float, **order: object
    ) -> dict[int, float]:
        """Run ``run_timed_transactions`` at full speed for ``seconds``, and return its result."""
        return self.run_timed_transactions(way, until=time.monotonic() + seconds, **order)


@contextmanager
def running_application(
    servers: CustomerServers,
    plan: BenchmarkPlan,
    *,
    environ: Mapping[str, str],
    event_type: str = "bench.transaction",
    payloads: Sequence[str] = (),
) -> Iterator[SimulatedAppProcess]:
    """Start the application, on the database that ``environ`` names."""
    argv = argv_exiting_with_parent([servers.db.python, "-P", application.__file__])
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, env=environ, stdin=pipe, stdout=pipe, text=True) as process:  # noqa: S603 - our own program
        app = SimulatedAppProcess(process, event_type)
        app.send_json_line(
            {
                "url": environ["FENCEPOST_DATABASE_URL"],
                "event_type": event_type,
                "clients": _DATABASE_CLIENT_COUNT,
                "tenants": servers.tenants,
                "payloads": payloads or generate_payloads(plan.tenant_payload - ENVELOPE_BYTES),
                "keys": plan.keys,
            }
        )
        yield app


def measure_publish_methods(
    app: SimulatedAppProcess, seconds: float, ways: Sequence[PublishMethod]
) -> PublishMethodResults:
    """Measure the publishing methods in short turns, since a shared machine's speed fluctuates."""
    rates: dict[str, list[float]] = defaultdict(list)
    single_client_seconds: dict[str, list[float]] = defaultdict(list)
    for _ in range(_MEASUREMENT_ROUNDS):
        for way in ("outbox", *ways):
            began = time.monotonic()
            committed = app.commit_at_full_speed(way, seconds / 2 / _MEASUREMENT_ROUNDS)
            rates[way].append(len(committed) / (time.monotonic() - began))
        for way in ("invoice", *ways):
            single_client_seconds[way] += app.commit_at_full_speed(
                way, seconds / 8 / _MEASUREMENT_ROUNDS, clients=1
            ).values()
    return PublishMethodResults(
        per_second={way: median(each) for way, each in rates.items()},
        added_ms={
            way: 1000
            * (median(single_client_seconds[way]) - median(single_client_seconds["invoice"]))
            for way in ways
        },
    )


@dataclass(slots=True)
class TransactionalPublishBenchmark:
    """Measurements with workers. ``admin`` reads the WAL position of the application's server."""

    plan: BenchmarkPlan
    app: SimulatedAppProcess
    to: CustomerServers
    programs: RunningSubprocesses
    conn: Connection[Any]
    admin: Connection[Any]
    published: int = 0

    @property
    def target_events_per_second(self) -> float:
        """The fixed rate, whose events come at random moments."""
        return self.plan.rate or DEFAULT_EVENTS_PER_SECOND

    def measure(
        self, part: str, ways: Sequence[PublishMethod]
    ) -> dict[str, PublishBenchmarkResults]:
        """Measure each method at the fixed rate, and then each at full speed."""
        rate = self.target_events_per_second
        paced = {f"{part}-{way}-latency": self._measure_publish_method(way, rate) for way in ways}
        return paced | {f"{part}-{way}": self._measure_publish_method(way, None) for way in ways}

    def _measure_publish_method(
        self, way: PublishMethod, rate: float | None
    ) -> PublishBenchmarkResults:
        if self.plan.aged:
            self.admin.execute("CHECKPOINT")
        self.publish_and_await_webhooks(way, self.plan.seconds * WARM_UP_FRACTION, rate)
        self._wait_until_delivered()
        first = self.app.next_number
        start = self.to.read_webhook_stats()
        wal_before = self.wal_position()
        cpu_before = self._cpu_seconds_by_program()
        began = time.monotonic()
        before_commit = self.publish_and_await_webhooks(way, self.plan.seconds, rate)
        cpu = self._cpu_seconds_by_program()
        self._wait_until_delivered()
        end = self.to.read_webhook_stats(since=first)
        events = len(before_commit)
        return PublishBenchmarkResults(
            events=events,
            per_second=events / (end["last_at"] - began),
            latency_ms=commit_latency(end, before_commit),
            cpu_seconds_per_1000=machine.cpu_seconds_per_1000_events(cpu_before, cpu, events),
            worker_mb=self.programs.largest_rss_mb(peak=True),
            connections_per_1000=(end["connections"] - start["connections"]) / events * 1000,
            wal_kb=(self.wal_position() - wal_before) / events / 1000,
        )

    def publish_and_await_webhooks(
        self, way: PublishMethod, seconds: float, rate: float | None, **order: object
    ) -> dict[int, float]:
        """Commit for ``seconds``, await the webhooks, and return each event's seconds to COMMIT."""
        if rate is None:
            committed = self.app.commit_at_full_speed(way, seconds)
        else:
            moments = random_moments(int(rate * seconds) + 1, rate)
            committed = self.app.run_timed_transactions(way, moments=moments, **order)
        if way != "invoice":
            self.published += len(committed)
        self.to.wait_for_webhooks(self.published, self.programs, seconds=seconds)
        return committed

    def _wait_until_delivered(self) -> None:
        self.programs.wait_until_delivered(self.conn, self.app.event_type, self.published)

    def wal_position(self) -> int:
        """Return the position of the application's WAL."""
        ((position,),) = self.admin.execute(_SQL.read_wal_position)
        return int(position)

    def _cpu_seconds_by_program(self) -> dict[str, float]:
        other_pids = {"receiver": self.to.process.pid, "application": self.app.process.pid}
        if self.admin.info.host != self.conn.info.host:
            other_pids["source"] = machine.postmaster_pid(server_pid(self.admin)) or 0
        seconds_by_program = cpu_seconds_by_program(self.conn, self.programs, other_pids)
        # Omit the benchmark's own process, which only waits here.
        seconds_by_program.pop("caller", None)
        return seconds_by_program
