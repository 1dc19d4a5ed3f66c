"""The benchmark part that measures the steps which only one worker at a time can run.

Such a step has one core at most, so its CPU for an event gives the most events a second that an
installation can handle. Near that ceiling its batches are full, so each step is given a backlog.
Payload checks, claims and settlements are missing because workers share them.
"""

import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, LiteralString

from psycopg import Connection

from fencepost.bench import machine, stages
from fencepost.bench.customers import subscribe_tenants
from fencepost.bench.lifetime import LifetimeRun, lifetime_run
from fencepost.bench.payloads import generate_payloads
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.receivers import recording_receiver
from fencepost.bench.relay import running_source_database
from fencepost.errors import SettingsError
from fencepost.store.health import tracking
from fencepost.store.history.events import arrange_ref_buckets
from fencepost.store.history.retention import FULL_BATCH_SIZE
from fencepost.store.pooling import server_pid
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_value, force_index_order
from fencepost.store.statistics import rollups

_SQL: Final = load_named_statements("bench.sql")
_REPEATS: Final = 3  # since CPU time comes in ticks of 10 ms
_TENANT: Final = "busy"


@dataclass(frozen=True, slots=True)
class Ceiling:
    """A step's CPU for an event, in PostgreSQL and the worker together."""

    cpu_us: float
    per_second: float | None  # None if the step took too little to measure


def measure_ceilings(
    plan: BenchmarkPlan, payloads: Sequence[str], *, say: Callable[[str], None]
) -> dict[str, Ceiling]:
    """Measure on a new database. Without ``payloads`` they are generated."""
    events = plan.deliveries
    with (
        lifetime_run(plan, payloads, say=say, python=sys.executable) as run,
        run.to.db.connect("owner") as conn,
    ):
        if not machine.postmaster_pid(server_pid(conn)):
            raise SettingsError("--part ceilings measures PostgreSQL's CPU; run it on that host")
        say(f"Delivering {events:,} events")
        run.deliver(events, None)
        _open_incident(run)
        say("Repeating the background jobs")
        seconds = {name: _repeat(run, conn, *job) for name, job in _JOBS.items()}
        say("Fanning out and relaying backlogs")
        backlog = {
            "rows": events,
            "payloads": list(payloads or generate_payloads(plan.tenant_payload)),
        }
        seconds["fan-out, for one tenant"] = _fan_out_backlog(run, backlog)
        seconds["the relay, for one source"] = _relay_backlog(run, backlog)
    return {
        name: Ceiling(1e6 * used / events, events / used if used else None)
        for name, used in seconds.items()
    }


def _open_incident(run: LifetimeRun) -> None:
    """A large installation always has one, and then every success is looked at. Pause it after."""
    with recording_receiver(is_down=True) as receiver:
        subscribe_tenants(run.to.db, {_TENANT: receiver.url})
        run.conn.execute(_SQL.publish_payloads, {"tenant": _TENANT, "payloads": [b"{}"]})
        _wait_while(run, "an incident", run.conn, _SQL.has_no_incident)
        run.to.db.run_fencepost_cli("tenant", "pause", _TENANT)


# The background jobs. Each function runs a batch, and returns whether more remain.


def _count_statistics(conn: Connection[Any]) -> bool:
    return not rollups.roll_up_new_trail_rows(conn).is_caught_up


def _track_incidents(conn: Connection[Any]) -> bool:
    return not tracking.update_incidents(conn, worker_id="bench").is_caught_up


def _cut_ranges(conn: Connection[Any]) -> bool:
    force_index_order(conn)
    conn.execute(_SQL.finish_retention_range, {"size": FULL_BATCH_SIZE})
    return bool(fetch_value(conn, _SQL.has_retention_ranges))


type _Call = Callable[[Connection[Any]], bool]

_JOBS: Final[Mapping[str, tuple[_Call, LiteralString, _Call]]] = {
    "statistics": (rollups.try_lock_rollups, _SQL.rewind_statistics, _count_statistics),
    "incidents": (tracking.try_lock_incidents, _SQL.rewind_incidents, _track_incidents),
    "the search index": (
        lambda conn: not arrange_ref_buckets(conn),  # which takes the lock, with nothing to merge
        _SQL.age_ref_buckets,
        arrange_ref_buckets,
    ),
    "retention's ranges": (lambda _: True, _SQL.rewind_retention, _cut_ranges),
}
"""How to take each job's lock, how to make all events its backlog again, and how to run it."""


def _repeat(
    run: LifetimeRun, conn: Connection[Any], try_lock: _Call, rewind: LiteralString, batch: _Call
) -> float:
    """Return the CPU seconds that a job takes for all events. Its writes are rolled back."""
    pid = server_pid(conn)
    seconds = 0.0
    for _ in range(_REPEATS):
        with conn.transaction(force_rollback=True):
            run.worker.pool.wait_until("a job's lock", partial(try_lock, conn))
            conn.execute(rewind)
            seconds -= machine.process_cpu_seconds(pid) + time.thread_time()
            while batch(conn):
                pass
            seconds += machine.process_cpu_seconds(pid) + time.thread_time()
    return seconds / _REPEATS


# The steps that the worker runs itself


def _fan_out_backlog(run: LifetimeRun, backlog: Mapping[str, object]) -> float:
    before = stages.read_cpu_seconds_of("fanout", run.worker, run.conn)
    run.conn.execute(_SQL.publish_backlog, backlog)
    _wait_while(run, "the fan-out", run.conn, _SQL.has_waiting_events)
    return stages.read_cpu_seconds_of("fanout", run.worker, run.conn) - before


def _relay_backlog(run: LifetimeRun, backlog: Mapping[str, object]) -> float:
    with running_source_database(run.to.db) as (url, source):
        run.to.db.run_fencepost_cli("source", "add", "bench", url)
        run.worker.pool.wait_until(
            "a lease", lambda: bool(fetch_value(run.conn, _SQL.are_sources_read))
        )
        before = stages.read_cpu_seconds_of("relay", run.worker, run.conn, source)
        source.execute(_SQL.fill_source_outbox, {**backlog, "is_kept": False})
        _wait_while(run, "the relay", source, _SQL.has_rows_waiting_in_source)
        return stages.read_cpu_seconds_of("relay", run.worker, run.conn, source) - before


def _wait_while(run: LifetimeRun, what: str, conn: Connection[Any], query: LiteralString) -> None:
    timeout = 60 + run.plan.deliveries / 100
    run.worker.pool.wait_until(what, lambda: not fetch_value(conn, query), timeout=timeout)
