"""The benchmark part that follows events from their transaction until their space is free again.

It runs in equal rounds. While one round's events are published and delivered, those of the round
before expire: retention alone sees a clock that is ahead by the time that events are kept.

The first round gives the disk, and the third the CPU and WAL. That one begins with a checkpoint, so
that expiry writes whole pages to WAL, as it does for old events. A round as long as
``checkpoint_timeout`` gives the most realistic WAL, and one of fewer than some thousand events
overstates it. The indexes still grow in the third round, since PostgreSQL reuses their pages only
after a later vacuum. With ``--aged``, each vacuum also reads the indexes of the events that never
expire, which overstates that stage.
"""

import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final, LiteralString

from psycopg import Connection
from psycopg.errors import InsufficientPrivilege

from fencepost.bench import stages
from fencepost.bench.customers import (
    CustomerServers,
    running_customer_servers,
)
from fencepost.bench.database import (
    LaunchedWorker,
    SubprocessFailedError,
    launched_worker,
    temporary_database,
)
from fencepost.bench.delay import delayed_url
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.results import LatencyPercentiles
from fencepost.bench.stages import ByStage
from fencepost.bench.transaction import (
    SimulatedAppProcess,
    commit_latency,
    prepare_database,
    random_moments,
    run_on_tables,
    running_application,
)
from fencepost.errors import SettingsError
from fencepost.store.connections import connect_without_role
from fencepost.store.pooling import is_transaction_pooled
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value, read_database_time

COST_LABELS: Final = {
    "postgres_cpu_ms": "PostgreSQL's CPU, ms",
    "worker_cpu_ms": "worker's CPU, ms",
    "wal_kb": "WAL, kB",
    "disk_kb": "disk, kB",
}

_SQL: Final = load_named_statements("bench.sql")
_BACKLOG_AGE: Final = timedelta(days=7)


@dataclass(frozen=True, slots=True, kw_only=True)
class LifetimeResults:
    """Results of ``lifetime``. Costs and sizes are per event."""

    events: int  # in a round
    payload_bytes: float
    per_second: float  # published and delivered
    latency_ms: LatencyPercentiles  # from COMMIT to the receiver
    costs: Mapping[str, ByStage]  # keyed as COST_LABELS
    growth_kb: float  # of the tables, once events reuse the space of expired ones
    expired_per_second: float  # beside the traffic, with retention's rests
    backlog_expired_per_second: float  # alone, and a week behind
    has_checkpoints: bool
    postgresql: str


def measure_lifetime(
    plan: BenchmarkPlan,
    payloads: Sequence[str] = (),
    *,
    say: Callable[[str], None],
    python: str = sys.executable,
) -> LifetimeResults:
    """Measure on a new database, and verify its data. Without ``payloads`` they are generated."""
    with lifetime_run(plan, payloads, say=say, python=python) as run:
        return run.measure(say)


@contextmanager
def lifetime_run(
    plan: BenchmarkPlan, payloads: Sequence[str], *, say: Callable[[str], None], python: str
) -> Iterator[LifetimeRun]:
    """Create a database, and start the customers' servers, the application and a worker."""
    with temporary_database(plan, say=say, python=python) as db, ExitStack() as stack:
        enter = stack.enter_context
        url = db.environ["FENCEPOST_DATABASE_URL"]
        admin = enter(connect_without_role(db.admin_url))
        if is_transaction_pooled(admin):
            raise SettingsError("this part measures sessions; connect without the pooler")
        conn = enter(db.connect("owner"))
        vacuumer = enter(db.connect("owner"))
        vacuumer.execute("SET application_name = 'fencepost bench vacuum'")
        servers = enter(running_customer_servers(db, plan, "lifetime"))
        prepare_database(conn, plan, servers.tenants)
        conn.execute(_SQL.add_session_clock)
        conn.execute("RESET ROLE")  # only the login may read the statistics of its sessions
        app = enter(running_application(servers, plan, environ=db.environ, payloads=payloads))
        far_url = enter(delayed_url(url, plan.database_delay))
        worker = enter(
            launched_worker(servers.db, "metered.py", {"FENCEPOST_DATABASE_URL": far_url})
        )
        worker.pool.wait_for_workers(vacuumer, 1)
        yield LifetimeRun(
            plan, servers, app, worker, conn, vacuumer, admin, read_database_time(conn)
        )


@dataclass(slots=True)
class LifetimeRun:
    """The running programs, and the steps of a round."""

    plan: BenchmarkPlan
    to: CustomerServers
    app: SimulatedAppProcess
    worker: LaunchedWorker
    conn: Connection[Any]
    vacuumer: Connection[Any]
    admin: Connection[Any]
    began_at: datetime  # the events of ``--aged`` are older, and stay

    def measure(self, say: Callable[[str], None]) -> LifetimeResults:
        """Fill the tables, turn them over once, and measure the next round."""
        events = self.plan.deliveries
        say(f"Round 1 of 3: storing {events:,} events")
        stored_kb = self._fill(events)
        say("Round 2 of 3: replacing them")
        self._run_round(events)
        self._maintain(_SQL.analyze_tables)
        say("Round 3 of 3: measuring")
        has_checkpoints = self._try_checkpoint()
        disk = stages.read_disk_kb(self.conn)
        before = stages.read_counters(self.conn, self.worker)
        per_second, latency_ms, expiry_seconds = self._run_round(events)
        after = stages.read_counters(self.conn, self.worker)
        costs = {name: stages.per_event(before[name], after[name], events) for name in after}
        growth_kb = stages.per_event(disk, stages.read_disk_kb(self.conn), events)["total"]
        ((payload_bytes,),) = self.conn.execute(_SQL.read_payload_size, {"since": self.began_at})
        self.to.db.run_fencepost_cli("verify", "--since=-12h")
        backlog_seconds = self.await_expiry(self.begin_expiry(behind=_BACKLOG_AGE))
        return LifetimeResults(
            events=events,
            payload_bytes=payload_bytes,
            per_second=per_second,
            latency_ms=latency_ms,
            costs=costs | {"disk_kb": stored_kb},
            growth_kb=growth_kb,
            expired_per_second=events / expiry_seconds,
            backlog_expired_per_second=events / backlog_seconds,
            has_checkpoints=has_checkpoints,
            postgresql=self.conn.info.parameter_status("server_version") or "",
        )

    def _fill(self, events: int) -> ByStage:
        """Return the disk per event. Earlier events pay for the first page of each table."""
        sizes = []
        for count in (min(events, 2 * len(self.to.tenants)), events):
            self.deliver(count, self.plan.rate)
            self._maintain(_SQL.vacuum_tables)
            sizes.append(stages.read_disk_kb(self.conn))
        self._maintain(_SQL.analyze_tables)
        return stages.per_event(sizes[0], sizes[1], events)

    def _run_round(self, events: int) -> tuple[float, LatencyPercentiles, float]:
        border = self.begin_expiry()
        per_second, latency_ms = self.deliver(events, self.plan.rate)
        expiry_seconds = self.await_expiry(border)
        self._maintain(_SQL.vacuum_tables)
        return per_second, latency_ms, expiry_seconds

    def deliver(self, events: int, rate: float | None) -> tuple[float, LatencyPercentiles]:
        """Publish events and wait until the statistics have them. Return rate and latency."""
        first = self.app.next_number
        began = time.monotonic()
        moments = random_moments(events, rate) if rate else [began] * events
        before_commit = self.app.run_timed_transactions("sql", moments=moments, reports_wal=True)
        pool = self.worker.pool
        self.to.wait_for_webhooks(first + events, pool, seconds=time.monotonic() - began)
        pool.wait_until(
            "the outcomes", lambda: not fetch_value(self.conn, _SQL.has_unfinished_deliveries)
        )
        self.worker.ask({"do": "roll_up"})
        stats = self.to.read_webhook_stats(since=first)
        return events / (stats["last_at"] - began), commit_latency(stats, before_commit)

    def begin_expiry(self, *, behind: timedelta = timedelta()) -> datetime:
        """Have retention begin to delete the events published so far. Return the time."""
        border = read_database_time(self.conn)
        due_at = border + timedelta(days=self.to.db.settings.retention_days)
        self.conn.execute(_SQL.schedule_retention_pass, {"due_at": due_at, "since": self.began_at})
        self.worker.ask({"do": "expire", "now": (due_at + behind).isoformat()})
        return border

    def await_expiry(self, border: datetime) -> float:
        """Wait for retention's pass, check that it left nothing, and return its seconds."""
        self.worker.pool.wait_until(
            "retention",
            lambda: self.worker.ask({"do": "read_pass_seconds"}) is not None,
            timeout=120 + self.plan.deliveries / 20,
        )
        if fetch_value(
            self.conn, _SQL.has_expired_events_or_trails, {"since": self.began_at, "until": border}
        ):
            raise SubprocessFailedError("retention left expired events or their trails")
        return float(self.worker.ask({"do": "read_pass_seconds"}))

    def _maintain(self, statement: LiteralString) -> None:
        run_on_tables(self.vacuumer, statement)
        self.vacuumer.execute("SELECT pg_stat_force_next_flush()")

    def _try_checkpoint(self) -> bool:
        """Make the next change of each page write all of it to WAL, as with a page that is old."""
        try:
            self.admin.execute("CHECKPOINT")
        except InsufficientPrivilege:
            return False
        return True
