"""Subscriptions and events for a benchmark, made by the doors that everybody uses."""

from __future__ import annotations

import json
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.bench.database import Database
from fencepost.bench.figures import Plan
from fencepost.bench.receivers import Receivers
from fencepost.errors import FencepostError
from fencepost.local.processes import module_argv, tethered
from fencepost.store import fanout
from fencepost.store.queries import load
from fencepost.store.subscriptions import add_subscription
from fencepost.subscriptions.spec import read_spec

_SQL: Final = load("bench.sql")
TOMORROW: Final = timedelta(days=1)

_AT_ONCE: Final = 1000
_TICK: Final = 0.01


def subscribe(db: Database, plan: Plan, to: Receivers) -> dict[str, UUID]:
    """Make the plan's subscriptions, each for an event type of its own; give names and ids."""
    keyring, made = db.settings.endpoint_keyring(), {}
    with db.connect("dashboard") as conn, conn.transaction():
        for name in plan.names:
            fields = {"name": name, "url": to.url(name), "event_types": [f"bench.{name}"]}
            spec = read_spec(fields, db.settings.endpoint_rules)
            made[name] = add_subscription(conn, keyring, spec, actor="bench")[0].id
    return made


def add_due(
    db: Database, plan: Plan, count: int, *, start: int = 0, show: Callable[[int], None]
) -> None:
    """Publish events and fan them out, as producers and a worker would, both at once.

    Args:
        db: where to; no worker runs there.
        plan: invents them.
        count: how many.
        start: number of the first.
        show: told how many there are by now.

    Raises:
        ProducerError: the producer failed.
    """
    done, pause = 0, threading.Event()
    with (
        producing(db, plan, count, start=start, batch=_AT_ONCE) as producer,
        db.connect("worker") as conn,
    ):
        while done < count:
            made = _fan_out(conn)
            if not made:
                producer.check()
                pause.wait(_TICK)
            done += made
            show(done)


def add_waiting(
    db: Database, count: int, *, due_in: timedelta = TOMORROW, show: Callable[[int], None]
) -> None:
    """Add deliveries without payloads, spread over all subscriptions: to wait, not to be sent.

    Args:
        db: where to.
        count: how many.
        due_in: when the first is due; the others follow within an hour.
        show: told how many there are by now.
    """
    with db.connect("owner") as conn:
        for done in range(0, count, 50_000):
            batch = min(50_000, count - done)
            conn.execute(_SQL.add_waiting, {"count": batch, "start": done, "due_in": due_in})
            show(done + batch)


def bury(db: Database, *, show: Callable[[int], None]) -> None:
    """Bring everything that waits into the DLQ; no worker runs there.

    Args:
        db: where.
        show: told how many there are by now.
    """
    done = 0
    with db.connect("owner") as conn:
        while True:
            with conn.transaction():
                moved = conn.execute(_SQL.lease_waiting, {"limit": 20_000}).rowcount
                conn.execute(_SQL.bury_leased)
            if not moved:
                return
            done += moved
            show(done)


def _fan_out(conn: Connection[Any]) -> int:
    """Fan one batch out; give how many events it had."""
    with conn.transaction():
        rows = fanout.lock_outbox(conn, _AT_ONCE)
        fanout.fan_out(conn, [(row, None) for row in rows], worker_id="bench")
    return len(rows)


# A producer that runs beside a benchmark: what ``producer`` does, in a process of its own.

_LARGE_TRANSACTION: Final = 100


class ProducerError(FencepostError):
    """The producer failed; the message ends with what it said."""


@dataclass(frozen=True, slots=True)
class Running:
    """A producer that is at work, or done."""

    process: subprocess.Popen[bytes]
    log: Path

    def check(self) -> None:
        """Raise ProducerError when it has failed."""
        if self.process.poll():
            said = self.log.read_text(encoding="utf-8", errors="replace")
            raise ProducerError(f"the producer failed: {said[-300:]}")


@contextmanager
def producing(
    db: Database,
    plan: Plan,
    count: int,
    *,
    start: int,
    rate: float | None = None,
    batch: int = _LARGE_TRANSACTION,
) -> Iterator[Running]:
    """Run a producer for as long as the block takes.

    Args:
        db: where it publishes.
        plan: invents the events.
        count: how many.
        start: number of the first.
        rate: events a second; None: as fast as it goes.
        batch: events in a transaction, at most.
    """
    chosen = {"plan": json.dumps(asdict(plan)), "count": count, "start": start, "batch": batch}
    paced = {} if rate is None else {"rate": rate}
    options = [f"--{name}={value}" for name, value in (chosen | paced).items()]
    log = db.folder / "producer.log"
    with log.open("ab") as out:
        process = subprocess.Popen(  # noqa: S603 - our own program
            tethered(module_argv("fencepost.bench.producer", *options)),
            env=dict(db.environ),
            stdout=out,
            stderr=out,
        )
    try:
        yield Running(process, log)
    finally:
        process.terminate()
        process.wait()
