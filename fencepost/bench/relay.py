"""The benchmark part that publishes like ``transaction``, but to an outbox on a second server."""

import random
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import accumulate
from typing import Any, Final

from psycopg import Connection

from fencepost.bench import sources
from fencepost.bench.customers import running_customer_servers
from fencepost.bench.database import BenchmarkDatabase, preallocate_wal, running_workers
from fencepost.bench.payloads import generate_payloads
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.results import PublishBenchmarkResults, RelayResults
from fencepost.bench.transaction import (
    ENVELOPE_BYTES,
    PublishMethod,
    TransactionalPublishBenchmark,
    measure_publish_methods,
    running_application,
)
from fencepost.local.postgres import EmbeddedServer
from fencepost.store.connections import connect_without_role
from fencepost.store.queries import load_named_statements
from fencepost.store.relay.outbox import outbox_table_ddl
from fencepost.store.rows import fetch_value

_SQL: Final = load_named_statements("bench.sql")
_EVENT_TYPE: Final = "bench.relay"
_SOURCE_PUBLISH_METHODS: Final[tuple[PublishMethod, ...]] = ("insert", "python")
_RELAY_GOES_IDLE_AFTER_SECONDS: Final = 2.5  # idle time after which the relay polls at its slowest
_SOURCE_COUNT: Final = 100


def run_relay_benchmark(
    db: BenchmarkDatabase, plan: BenchmarkPlan
) -> tuple[dict[str, PublishBenchmarkResults], RelayResults]:
    """Measure publishing with workers, a backlog, then publishing alone. No worker may run yet."""
    with (
        running_source_database(db) as (url, source),
        running_customer_servers(db, plan, "relay") as servers,
        db.connect("owner") as conn,
    ):
        db.run_fencepost_cli("source", "add", "bench", url)
        environ = {**db.environ, "FENCEPOST_DATABASE_URL": url, "FENCEPOST_OUTBOX": "1"}
        with running_application(servers, plan, environ=environ, event_type=_EVENT_TYPE) as app:
            with running_workers(servers.db, plan.workers) as programs:
                run = TransactionalPublishBenchmark(
                    replace(plan, aged=0), app, servers, programs, conn, source
                )
                call_results = run.measure("relay", _SOURCE_PUBLISH_METHODS)
                wal_kb = _measure_wal_per_event(run)
                after_silence_ms = _max_latency_after_idle_ms(run)
                idle = _idle_relay_writes_and_sessions(source)
                backlog = sources.measure_backlog(db, plan, url, programs)
                programs.wait_until(
                    "the fan-out",
                    lambda: not fetch_value(conn, _SQL.has_waiting_events),
                    timeout=60 + plan.deliveries / 100,
                )
            kept_rows_read = sources.count_kept_rows_read(db, plan, url, source)
            db.run_fencepost_cli("source", "remove", "bench", "--yes")
            many = sources.measure_many_sources(db, plan, url, _SOURCE_COUNT)
            producers = measure_publish_methods(app, plan.seconds, _SOURCE_PUBLISH_METHODS)
    return call_results, RelayResults(
        producers=producers,
        wal_kb=wal_kb,
        after_silence_ms=after_silence_ms,
        idle_writes=idle[0],
        idle_sessions=idle[1],
        backlog=backlog,
        kept_rows_read=kept_rows_read,
        many_sources=many,
    )


@contextmanager
def running_source_database(db: BenchmarkDatabase) -> Iterator[tuple[str, Connection[Any]]]:
    """Start the application's server, and yield its URL and a superuser's connection."""
    with EmbeddedServer(db.folder / "source", configuration={"max_connections": "400"}) as server:
        preallocate_wal(server.superuser_url())
        with connect_without_role(server.url()) as conn:
            conn.execute(_SQL.create_application_tables)
            conn.execute(outbox_table_ddl().encode())
        with connect_without_role(server.superuser_url()) as admin:
            yield server.url(), admin


def _measure_wal_per_event(run: TransactionalPublishBenchmark) -> float:
    """Return the kB of WAL that one small event costs the source, from insert to vacuum."""

    def wal_bytes_per_commit(way: PublishMethod) -> float:
        before = run.wal_position()
        count = len(
            run.publish_and_await_webhooks(
                way,
                run.plan.seconds,
                run.target_events_per_second,
                payloads=generate_payloads(sources.SMALL_PAYLOAD_BYTES - ENVELOPE_BYTES),
            )
        )
        run.admin.execute(_SQL.vacuum_source)
        return (run.wal_position() - before) / count

    run.admin.execute(_SQL.vacuum_source)
    return (wal_bytes_per_commit("insert") - wal_bytes_per_commit("invoice")) / 1000


def _max_latency_after_idle_ms(run: TransactionalPublishBenchmark) -> float:
    """Publish a few events after idle gaps, and return the longest delay to a webhook, in ms."""
    rng = random.Random(0)  # noqa: S311 - the same moments in every run
    count = max(1, round(run.plan.seconds))
    gaps = (_RELAY_GOES_IDLE_AFTER_SECONDS + rng.random() / 2 for _ in range(count))
    first = run.app.next_number
    run.app.run_timed_transactions(
        "insert", moments=[*accumulate(gaps, initial=time.monotonic())][1:]
    )
    run.published += count
    run.to.wait_for_webhooks(run.published, run.programs, seconds=run.plan.seconds)
    return float(max(run.to.read_webhook_stats(since=first)["delays_ms"].values()))


def _idle_relay_writes_and_sessions(source: Connection[Any]) -> tuple[int, list[str]]:
    """Return the number of write transactions while idle, and the relay's session states."""
    before = fetch_value(source, _SQL.read_next_transaction_id) or 0
    threading.Event().wait(_RELAY_GOES_IDLE_AFTER_SECONDS)
    writes = (fetch_value(source, _SQL.read_next_transaction_id) or 0) - before
    return writes, fetch_value(source, _SQL.list_relay_sessions) or []
