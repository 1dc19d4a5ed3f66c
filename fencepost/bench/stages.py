"""Attributes CPU time, WAL and disk to the stages of an event's life.

"publishing" is the application's whole transaction. "other" is statistics, incidents, autovacuum
and all else on the server. PostgreSQL's CPU needs a server on the same host, and each stage's WAL
needs PostgreSQL 18.
"""

from collections.abc import Mapping
from typing import Any, Final

from psycopg import Connection

from fencepost.bench import machine
from fencepost.bench.database import (
    LaunchedWorker,
)
from fencepost.store.pooling import server_pid
from fencepost.store.queries import load_named_statements

STAGES: Final = ("publishing", "fan-out", "sending", "expiry", "vacuum", "other")

ByStage = Mapping[str, float]
"""A figure for each stage and their "total". What cannot be measured is missing."""

_SQL: Final = load_named_statements("bench.sql")
_VERSION_WITH_SESSION_WAL: Final = 180_000
_STAGE_BY_PURPOSE: Final = {
    "application": "publishing",
    "fanout": "fan-out",
    "claim": "sending",
    "native": "sending",
    "requests": "sending",
    "send": "sending",
    "lookup": "sending",
    "settle": "sending",
    "expiry": "expiry",
    "vacuum": "vacuum",
}
"""Keyed by a word in the name of a session or of a worker's thread."""

_STAGE_BY_TABLE: Final = {
    "webhook_events": "publishing",
    "webhook_idempotency_keys": "publishing",
    "webhook_tenant_idempotency_keys": "publishing",  # of the baseline, 0.8.0
    "webhook_payloads": "fan-out",
    "webhook_references": "fan-out",
    "webhook_hashed_references": "fan-out",
    "webhook_deliveries": "fan-out",
    "webhook_delivery_attempts": "sending",
    "webhook_responses": "sending",
}


def read_counters(conn: Connection[Any], worker: LaunchedWorker) -> dict[str, ByStage]:
    """Return the milliseconds of CPU and the kilobytes of WAL that each stage has used so far."""
    threads = worker.ask({"do": "read_cpu"})
    sessions = conn.execute(_SQL.list_sessions).fetchall()
    worker_ms = _by_stage(
        [(name, 1000 * seconds) for name, seconds in threads.items()], 1000 * sum(threads.values())
    )
    postgres_ms: ByStage = {}
    if server := machine.postmaster_pid(server_pid(conn)):
        postgres_ms = _by_stage(
            [(name, 1000 * machine.process_cpu_seconds(pid)) for name, pid in sessions],
            1000 * machine.cpu_seconds_with_children(server),
        )
    ((position,),) = conn.execute(_SQL.read_wal_position)
    wal_kb: ByStage = {"total": int(position) / 1000}
    if conn.info.server_version >= _VERSION_WITH_SESSION_WAL:
        wal_kb = _by_stage(conn.execute(_SQL.read_session_wal).fetchall(), wal_kb["total"])
    return {"postgres_cpu_ms": postgres_ms, "worker_cpu_ms": worker_ms, "wal_kb": wal_kb}


def read_cpu_seconds_of(word: str, worker: LaunchedWorker, *servers: Connection[Any]) -> float:
    """Return the CPU so far of the threads and the sessions that have a word in their name."""
    amounts = list(worker.ask({"do": "read_cpu"}).items())
    for conn in servers:
        sessions = conn.execute(_SQL.list_sessions)
        amounts += [(name, machine.process_cpu_seconds(pid)) for name, pid in sessions]
    return float(sum(seconds for name, seconds in amounts if word in name))


def read_disk_kb(conn: Connection[Any]) -> ByStage:
    """Return the size of the tables that each stage fills, with their indexes."""
    sizes = dict.fromkeys(STAGES, 0.0)
    for table, size in conn.execute(_SQL.read_table_sizes):
        sizes[_STAGE_BY_TABLE.get(table, "other")] += size / 1000
    return sizes | {"total": sum(sizes.values())}


def per_event(before: ByStage, after: ByStage, events: int) -> ByStage:
    """Return the difference between two readings, for one event."""
    return {stage: (after[stage] - before[stage]) / events for stage in after}


def _by_stage(amounts: list[tuple[str, float]], total: float) -> ByStage:
    sums = dict.fromkeys(STAGES, 0.0)
    for name, amount in amounts:
        for purpose, stage in _STAGE_BY_PURPOSE.items():
            if purpose in name:
                sums[stage] += amount
                break
    return sums | {"other": total - sum(sums.values()), "total": total}
