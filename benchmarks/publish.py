"""Measure the time that publishing adds to a transaction, and the throughput of batches."""

from __future__ import annotations

import argparse
import statistics
import time
from typing import Any, Final

from psycopg import Connection

from fencepost.bench.database import Database, own_database
from fencepost.bench.figures import Plan
from fencepost.bench.producer import publish_many
from fencepost.publish import Producer, publish

_BATCH: Final = 1000


def main() -> None:
    """Run both measurements on a temporary database and print the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--full", action="store_true", help="publish ten times as many events")
    scale = 10 if parser.parse_args().full else 1
    plan = Plan()
    with own_database(plan, say=print) as db:
        with db.connect("owner") as owner:
            owner.execute("CREATE TABLE invoices (id bigint PRIMARY KEY, paid boolean)")
            owner.execute("GRANT INSERT ON invoices TO fencepost_producer")
        without, with_event = _transactions(db, plan, 1000 * scale)
        count = 30_000 * scale
        with db.connect("producer") as conn:
            publish_many(conn, db.settings, plan, _BATCH, start=0, batch=_BATCH)
            began = time.perf_counter()
            publish_many(conn, db.settings, plan, count, start=_BATCH, batch=_BATCH)
            rate = count / (time.perf_counter() - began)
    print(f"median transaction   {without:.2f} ms, {with_event:.2f} ms with an event")
    print(f"added by publishing  {with_event - without:.2f} ms")
    print(f"batches of {_BATCH:,}     {rate:,.0f} events/s, including encryption")


def _transactions(db: Database, plan: Plan, count: int) -> tuple[float, float]:
    """Time one insert without and with an event, alternating so that noise affects both."""
    producer, plain, published = Producer.of(db.settings), [], []
    with db.connect("producer") as conn:
        for number, (event_type, payload) in enumerate(plan.events(count)):
            began = time.perf_counter()
            with conn.transaction():
                _insert(conn, 2 * number)
            between = time.perf_counter()
            with conn.transaction():
                _insert(conn, 2 * number + 1)
                publish(conn, event_type, payload, producer=producer)
            plain.append((between - began) * 1000)
            published.append((time.perf_counter() - between) * 1000)
    return statistics.median(plain), statistics.median(published)


def _insert(conn: Connection[Any], number: int) -> None:
    conn.execute("INSERT INTO invoices VALUES (%s, true)", [number])


if __name__ == "__main__":
    main()
