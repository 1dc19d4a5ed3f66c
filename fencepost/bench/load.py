"""Creates the benchmark's subscriptions and events."""

import json
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import asdict
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.bench.database import BenchmarkDatabase, RunningSubprocesses, running_processes
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.receivers import RunningReceivers
from fencepost.local.processes import argv_to_run_module
from fencepost.store.configuration.subscriptions import add_subscription
from fencepost.store.queries import load_named_statements
from fencepost.store.sending import fanout
from fencepost.subscriptions.spec import parse_subscription_spec

_SQL: Final = load_named_statements("bench.sql")
_EVENTS_PER_BATCH: Final = 1000
_OUTBOX_POLL_SECONDS: Final = 0.01


def create_subscriptions(
    db: BenchmarkDatabase, plan: BenchmarkPlan, receivers: RunningReceivers
) -> dict[str, UUID]:
    """Create the plan's subscriptions and return their ids by name."""
    keyring = db.settings.endpoint_keyring()
    ids = {}
    with db.connect("dashboard") as conn, conn.transaction():
        for name in plan.subscription_names:
            fields = {
                "name": name,
                "url": receivers.endpoint_url(name),
                "event_types": [f"bench.{name}"],
            }
            spec = parse_subscription_spec(fields, db.settings.endpoint_url_rules)
            ids[name] = add_subscription(conn, keyring, spec, actor="bench")[0].id
    return ids


def add_due_deliveries(
    db: BenchmarkDatabase,
    plan: BenchmarkPlan,
    count: int,
    *,
    start: int = 0,
    show: Callable[[int], None],
) -> None:
    """Publish and fan out ``count`` events, numbered from ``start``. No worker may be running."""
    done = 0
    pause = threading.Event()
    with (
        running_producer(db, plan, count, start=start, batch=_EVENTS_PER_BATCH) as producer,
        db.connect("worker") as conn,
    ):
        while done < count:
            fanned_out = _fan_out_outbox_batch(conn)
            if not fanned_out:
                producer.raise_if_any_exited(unless_with=0)
                pause.wait(_OUTBOX_POLL_SECONDS)
            done += fanned_out
            show(done)


def add_deliveries_due_tomorrow(
    db: BenchmarkDatabase, count: int, *, show: Callable[[int], None]
) -> None:
    """Add deliveries without payloads, due tomorrow and spread over all subscriptions."""
    due_in = timedelta(days=1)
    with db.connect("owner") as conn:
        for done in range(0, count, 50_000):
            batch = min(50_000, count - done)
            conn.execute(
                _SQL.add_waiting_deliveries, {"count": batch, "start": done, "due_in": due_in}
            )
            show(done + batch)


def _fan_out_outbox_batch(conn: Connection[Any]) -> int:
    """Fan out one batch and return its size."""
    with conn.transaction():
        rows = fanout.read_outbox(conn, _EVENTS_PER_BATCH)
        fanout.fan_out(conn, [(row, None) for row in rows], worker_id="bench")
    return len(rows)


def running_producer(
    db: BenchmarkDatabase,
    plan: BenchmarkPlan,
    count: int,
    *,
    start: int,
    rate: float | None = None,
    batch: int = 100,
) -> AbstractContextManager[RunningSubprocesses]:
    """Run a producer process at ``rate`` events per second, or at full speed without one."""
    options = {"count": count, "start": start, "batch": batch, "rate": rate}
    argv = argv_to_run_module(
        "fencepost.bench.producer", json.dumps(asdict(plan)), json.dumps(options)
    )
    return running_processes({"producer": argv}, db.folder, db.environ)
