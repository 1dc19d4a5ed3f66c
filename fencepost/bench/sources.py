"""The relay benchmark's extremes: a backlog, many kept rows, and many sources."""

import json
import threading
import time
from functools import partial
from itertools import pairwise
from typing import Any, Final, LiteralString

from psycopg import Connection, sql

from fencepost.bench.customers import subscribe_tenants
from fencepost.bench.database import BenchmarkDatabase, RunningSubprocesses, running_workers
from fencepost.bench.payloads import generate_payloads
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.receivers import recording_receiver
from fencepost.bench.results import ManySourcesResults, SourceDrainResults
from fencepost.store.connections import connect_without_role
from fencepost.store.queries import load_named_statements
from fencepost.store.relay.outbox import outbox_table_ddl
from fencepost.store.rows import fetch_value

SMALL_PAYLOAD_BYTES: Final = 500

_SQL: Final = load_named_statements("bench.sql")
_QUARTERS: Final = 4
_QUIET_EVENT_INTERVAL_SECONDS: Final = 0.2
_ROWS_PER_SOURCE: Final = 400


def measure_backlog(
    db: BenchmarkDatabase, plan: BenchmarkPlan, url: str, programs: RunningSubprocesses
) -> SourceDrainResults:
    """Relay one tenant's backlog, while a transaction that has published stays open.

    A quiet tenant publishes during the first and the last quarter. Only it has a subscription.
    """
    rows = max(plan.deliveries, _QUARTERS)
    published_at: list[float] = []
    moments = []
    memory = []

    def is_relayed(id_: int, *, is_beside_quiet: bool) -> bool:
        now = time.monotonic()
        is_due = not published_at or now >= published_at[-1] + _QUIET_EVENT_INTERVAL_SECONDS
        if is_beside_quiet and is_due:
            source.execute(
                _SQL.insert_quiet_tenant_event, {"body": plan.event_payload(len(published_at))}
            )
            published_at.append(now)
        return not fetch_value(source, _SQL.is_row_waiting_in_source, {"id": id_})

    with (
        recording_receiver(is_down=False) as receiver,
        connect_without_role(url) as source,
        connect_without_role(url) as open_conn,
        open_conn.transaction(force_rollback=True),
    ):
        subscribe_tenants(db, {"quiet": receiver.url}, event_types=["quiet.*"])
        db.run_fencepost_cli("source", "pause", "bench")
        _fill(open_conn, 1)
        first = (fetch_value(open_conn, _SQL.read_last_inserted_id) or 0) + 1
        _fill(source, rows)
        db.run_fencepost_cli("source", "resume", "bench")
        for quarter in range(_QUARTERS + 1):
            last = first + (rows - 1) * quarter // _QUARTERS
            is_done = partial(is_relayed, last, is_beside_quiet=quarter in {1, _QUARTERS})
            programs.wait_until("the backlog", is_done, timeout=60 + rows / 100)
            moments.append(time.monotonic())
            memory.append(programs.largest_rss_mb())
        programs.wait_until(
            "the quiet tenant", lambda: len(receiver.arrived_at) == len(published_at)
        )
    seconds = [max(later - earlier, 0.001) for earlier, later in pairwise(moments)]
    return SourceDrainResults(
        rows=rows,
        per_second=[rows / _QUARTERS / each for each in seconds],
        worker_mb=memory[1:],
        quiet_ms=1000 * max(receiver.arrived_at[n] - at for n, at in enumerate(published_at)),
        rate_beside_quiet=(seconds[1] + seconds[2]) / (seconds[0] + seconds[3]),
    )


def count_kept_rows_read(
    db: BenchmarkDatabase, plan: BenchmarkPlan, url: str, source: Connection[Any]
) -> int:
    """Return how many rows a restarted worker reads of an idle source. No worker may run yet."""
    db.run_fencepost_cli("source", "edit", "bench", "--keep-seconds=86400")
    source.execute(_SQL.truncate_source_outbox)
    with connect_without_role(url) as writer:  # a session reports its statistics when it ends
        _fill(writer, plan.deliveries, is_kept=True)
    source.execute(_SQL.vacuum_source)
    totals = []
    for _ in range(2):
        with running_workers(db, 1):
            threading.Event().wait(2 * plan.seconds)
        RunningSubprocesses({}).wait_until(
            "the relay to disconnect", lambda: not fetch_value(source, _SQL.list_relay_sessions)
        )
        totals.append(int(fetch_value(source, _SQL.count_source_rows_read) or 0))
    source.execute(_SQL.truncate_source_outbox)
    return totals[1] - totals[0]


def measure_many_sources(
    db: BenchmarkDatabase, plan: BenchmarkPlan, url: str, count: int
) -> ManySourcesResults:
    """Have one worker relay a burst in each of many sources, and count its connections."""
    names = [f"source_{number}" for number in range(min(count, plan.deliveries))]
    rows = min(_ROWS_PER_SOURCE, plan.deliveries)
    counts = [0]

    def is_true(statement: LiteralString) -> bool:
        counts.append(fetch_value(conn, _SQL.count_worker_sessions) or 0)
        return bool(fetch_value(conn, statement))

    with connect_without_role(url) as source, db.connect("owner") as conn:
        for name in names:
            source.execute(sql.SQL("CREATE SCHEMA {}").format(sql.Identifier(name)))
            source.execute(outbox_table_ddl(name).encode())
        path = db.folder / "sources.yaml"
        entries = [{"name": name, "url": url, "schema": name} for name in names]
        path.write_text(json.dumps({"sources": entries}, indent=0), encoding="utf-8")
        db.run_fencepost_cli("apply", "-f", str(path))
        with running_workers(db, 1) as worker:
            worker.wait_until("the leases", partial(is_true, _SQL.are_sources_read))
            with source.transaction():
                for name in names:
                    source.execute(sql.SQL("SET LOCAL search_path = {}").format(name))
                    _fill(source, rows)
            worker.wait_until("the bursts", partial(is_true, _SQL.are_bursts_relayed), timeout=300)
        conn.execute(_SQL.remove_sources)
    return ManySourcesResults(sources=len(names), connections=max(counts))


def _fill(source: Connection[Any], rows: int, *, is_kept: bool = False) -> None:
    payloads = generate_payloads(SMALL_PAYLOAD_BYTES)
    source.execute(
        _SQL.fill_source_outbox, {"rows": rows, "payloads": payloads, "is_kept": is_kept}
    )
