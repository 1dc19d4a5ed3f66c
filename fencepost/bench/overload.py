"""The benchmark part that publishes more events than the workers can send over HTTPS.

Events are encrypted beforehand and inserted in batches. Otherwise publishing would take CPU from
the workers, which does not happen when producers run on their own machines.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from psycopg import Connection
from psycopg.rows import tuple_row

from fencepost.bench.application import payload
from fencepost.bench.customers import OVER_HTTPS, Customers, customers
from fencepost.bench.database import Database, Processes, workers
from fencepost.bench.results import Overload, Plan
from fencepost.publish import NewEvent, Producer
from fencepost.store.queries import bigints, byteas, load, run, texts, uuids

_SQL: Final = load("bench.sql")
_EVENT_TYPE: Final = "bench.overload"
_BATCHES_PER_SECOND: Final = 50
_BACKLOG_BATCH: Final = 500
_STEP: Final = 1.2  # factor between one offered rate and the next
_KEEP_UP_FRACTION: Final = 0.95  # fraction of the offered rate that counts as keeping up

_Batch = Mapping[str, object]


def measure_overload(db: Database, plan: Plan) -> Overload:
    """Deliver a backlog, find the best sustained rate, and offer twice that."""
    traffic = replace(OVER_HTTPS, tenants=plan.tenants or OVER_HTTPS.tenants)
    with customers(db, "overload", traffic) as to, db.connect("owner") as conn:
        source = _LoadGenerator(plan, to, conn, Producer.of(db.settings))
        for first in range(0, plan.deliveries, _BACKLOG_BATCH):
            source.insert(source.seal(min(_BACKLOG_BATCH, plan.deliveries - first)))
        with workers(to.db, plan.workers) as programs:
            backlog = source.time_backlog(programs)
            best = 0.0
            offered = backlog / 2
            while True:
                delivered = source.offer(offered, programs)
                best = max(best, delivered)
                if delivered < _KEEP_UP_FRACTION * offered:
                    break
                offered *= _STEP
            # A much higher rate now means that a hiccup ended the search early, so try again.
            while (overloaded := source.offer(2 * best, programs)) > _STEP * best:
                best = overloaded
            programs.wait_for_records(conn, _EVENT_TYPE, source.sealed)
    return Overload(best_sustained=best, offered_twice=overloaded, from_backlog=backlog)


@dataclass(slots=True)
class _LoadGenerator:
    plan: Plan
    to: Customers
    conn: Connection[Any]
    producer: Producer
    sealed: int = 0  # number of events encrypted so far

    def seal(self, count: int) -> _Batch:
        """Encrypt the next ``count`` events, and return the parameters for ``insert``."""
        numbers = range(self.sealed, self.sealed + count)
        self.sealed += count
        invoice = payload(0, self.plan.tenant_payload)
        bodies = [json.dumps(invoice | {"n": number}).encode() for number in numbers]
        events = [self.producer.seal(NewEvent(_EVENT_TYPE, body)) for body in bodies]
        tenants = self.to.tenants
        return {
            "event_type": _EVENT_TYPE,
            "count": count,
            "ids": uuids(event.id for event in events),
            "sizes": bigints(map(len, bodies)),
            "key_ids": texts(event.key_id for event in events),
            "sealed": byteas(event.sealed for event in events),
            "tenants": texts(tenants[number % len(tenants)] for number in numbers),
        }

    def insert(self, batch: _Batch) -> None:
        """Publish a batch."""
        run(self.conn, _SQL.publish_batch, batch, tuple_row)

    def time_backlog(self, programs: Processes) -> float:
        """Wait for the backlog, and return deliveries per second from first to last arrival."""
        self.to.wait_for(self.sealed, programs, seconds=self.sealed / 1000)
        report = self.to.report()
        return float(self.sealed / max(report["last_at"] - report["first_at"], 0.001))

    def offer(self, rate: float, programs: Processes) -> float:
        """Publish at a rate, and return the deliveries per second in the last three quarters."""
        size = max(1, round(rate / _BATCHES_PER_SECOND))
        count = max(4, int(self.plan.seconds * rate / size))
        batches = [self.seal(size) for _ in range(count)]
        began = time.monotonic()

        def publish(indexes: range) -> None:
            for index in indexes:
                self.insert(batches[index])
                threading.Event().wait(began + (index + 1) * size / rate - time.monotonic())

        publish(range(count // 4))
        before = self.to.report()["events"]
        since = time.monotonic()
        publish(range(count // 4, count))
        # Wait for at least one webhook, so that a stall gives a low rate instead of zero.
        self.to.wait_for(before + 1, programs, seconds=0)
        delivered = (self.to.report()["events"] - before) / (time.monotonic() - since)
        self.to.wait_for(self.sealed, programs, seconds=self.plan.seconds)
        return float(delivered)
