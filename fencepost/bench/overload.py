"""The benchmark part that publishes more events than the workers can send over HTTPS.

Events are encrypted beforehand and inserted in batches. Otherwise publishing would take CPU from
the workers, which does not happen when producers run on their own machines.
"""

import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from psycopg import Connection
from psycopg.rows import tuple_row

from fencepost.bench.customers import (
    CustomerServers,
    running_customer_servers,
)
from fencepost.bench.database import BenchmarkDatabase, RunningSubprocesses, running_workers
from fencepost.bench.payloads import numbered_payload
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.results import OverloadResults
from fencepost.producer import NewEvent, Producer
from fencepost.store.queries import (
    encode_bigint_array,
    encode_bytea_array,
    encode_text_array,
    encode_uuid_array,
    fetch_all_with_raw_cursor,
    load_named_statements,
)

_SQL: Final = load_named_statements("bench.sql")
_EVENT_TYPE: Final = "bench.overload"
_BATCHES_PER_SECOND: Final = 50
_EVENTS_PER_BACKLOG_BATCH: Final = 500
_OFFERED_RATE_GROWTH_FACTOR: Final = 1.2  # each publishing rate tried, over the one before
_MIN_DELIVERED_TO_OFFERED_RATIO: Final = (
    0.95  # the workers keep up if they deliver this fraction of the publishing rate
)

_BatchInsertSqlParams = Mapping[str, object]


def measure_overload(db: BenchmarkDatabase, plan: BenchmarkPlan) -> OverloadResults:
    """Deliver a backlog, find the best sustained rate, and offer twice that."""
    with running_customer_servers(db, plan, "overload") as servers, db.connect("owner") as conn:
        generator = _LoadGenerator(plan, servers, conn, Producer.of(db.settings))
        for first in range(0, plan.deliveries, _EVENTS_PER_BACKLOG_BATCH):
            generator.publish_sealed_events(
                generator.seal_events(min(_EVENTS_PER_BACKLOG_BATCH, plan.deliveries - first))
            )
        with running_workers(servers.db, plan.workers) as programs:
            backlog = generator.measure_drain_rate(programs)
            best = 0.0
            offered = backlog / 2
            while True:
                delivered = generator.measure_at_offered_rate(offered, programs)
                best = max(best, delivered)
                if delivered < _MIN_DELIVERED_TO_OFFERED_RATIO * offered:
                    break
                offered *= _OFFERED_RATE_GROWTH_FACTOR
            overloaded = generator.measure_at_offered_rate(2 * best, programs)
            # If publishing at twice ``best`` delivers far more than ``best``, a stall ended the
            # search for the best rate too early. Raise ``best`` and measure again.
            while overloaded > _OFFERED_RATE_GROWTH_FACTOR * best:
                best = overloaded
                overloaded = generator.measure_at_offered_rate(2 * best, programs)
            programs.wait_until_delivered(conn, _EVENT_TYPE, generator.sealed)
    return OverloadResults(best_sustained=best, offered_twice=overloaded, from_backlog=backlog)


@dataclass(slots=True)
class _LoadGenerator:
    plan: BenchmarkPlan
    to: CustomerServers
    conn: Connection[Any]
    producer: Producer
    sealed: int = 0  # number of events encrypted so far

    def seal_events(self, count: int) -> _BatchInsertSqlParams:
        """Encrypt the next ``count`` events, as parameters for ``publish_sealed_events``."""
        numbers = range(self.sealed, self.sealed + count)
        self.sealed += count
        size = self.plan.tenant_payload
        bodies = [numbered_payload(f'"n": {number}, "at": 0', number, size) for number in numbers]
        events = [self.producer.seal(NewEvent(_EVENT_TYPE, body)) for body in bodies]
        tenants = self.to.tenants
        return {
            "event_type": _EVENT_TYPE,
            "count": count,
            "ids": encode_uuid_array(event.id for event in events),
            "sizes": encode_bigint_array(map(len, bodies)),
            "key_ids": encode_text_array(event.key_id for event in events),
            "sealed": encode_bytea_array(event.sealed for event in events),
            "tenants": encode_text_array(tenants[number % len(tenants)] for number in numbers),
        }

    def publish_sealed_events(self, batch: _BatchInsertSqlParams) -> None:
        """Publish a batch of encrypted events."""
        fetch_all_with_raw_cursor(self.conn, _SQL.publish_sealed_events, batch, tuple_row)

    def measure_drain_rate(self, programs: RunningSubprocesses) -> float:
        """Wait for the backlog, and return deliveries per second from first to last arrival."""
        self.to.wait_for_webhooks(self.sealed, programs, seconds=self.sealed / 1000)
        report = self.to.read_webhook_stats()
        return float(self.sealed / max(report["last_at"] - report["first_at"], 0.001))

    def measure_at_offered_rate(self, rate: float, programs: RunningSubprocesses) -> float:
        """Publish at a rate, and return the deliveries per second in the last three quarters."""
        size = max(1, round(rate / _BATCHES_PER_SECOND))
        count = max(4, int(self.plan.seconds * rate / size))
        batches = [self.seal_events(size) for _ in range(count)]
        began = time.monotonic()

        def publish_batches(indexes: range) -> None:
            for index in indexes:
                self.publish_sealed_events(batches[index])
                threading.Event().wait(began + (index + 1) * size / rate - time.monotonic())

        publish_batches(range(count // 4))
        before = self.to.read_webhook_stats()["events"]
        since = time.monotonic()
        publish_batches(range(count // 4, count))
        # Wait for at least one webhook, so that a stall gives a low rate instead of zero.
        self.to.wait_for_webhooks(before + 1, programs, seconds=0)
        delivered = (self.to.read_webhook_stats()["events"] - before) / (time.monotonic() - since)
        self.to.wait_for_webhooks(self.sealed, programs, seconds=self.plan.seconds)
        return float(delivered)
