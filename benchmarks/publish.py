"""Measure what publishing adds to a transaction, batch throughput, and schema checks."""

import argparse
import json
import statistics
import time
from collections.abc import Callable
from typing import Any, Final

from jsonschema import Draft202012Validator
from psycopg import Connection

from fencepost.bench.database import BenchmarkDatabase, temporary_database
from fencepost.bench.plan import BenchmarkPlan
from fencepost.bench.producer import publish_in_batches
from fencepost.catalogue.json_schemas import compile_schema
from fencepost.producer import NewEvent, Producer
from fencepost.publish import publish, publish_event_batch
from fencepost.store.connections import roles_of

_BATCH: Final = 1000
_LINE: Final = {
    "sku": "SKU-10042",
    "text": "Team plan, one seat, billed monthly in advance",
    "quantity": 3,
    "price": 19.99,
    "currency": "EUR",
}
_LINE_RULES: Final = {
    "sku": {"type": "string", "pattern": "^SKU-[0-9]+$"},
    "text": {"type": "string", "maxLength": 200},
    "quantity": {"type": "integer", "minimum": 1},
    "price": {"type": "number", "minimum": 0},
    "currency": {"enum": ["EUR", "USD"]},
}
_INVOICE: Final = [_LINE] * 16
_PAYLOAD: Final = json.dumps(_INVOICE).encode()
_SCHEMA: Final = {
    "type": "array",
    "items": {"properties": _LINE_RULES, "required": list(_LINE), "additionalProperties": False},
}


def main() -> None:
    """Run the measurements on a temporary database and print the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--full", action="store_true", help="publish ten times as many events")
    scale = 10 if parser.parse_args().full else 1
    plan = BenchmarkPlan()
    with temporary_database(plan, say=print) as db:
        with db.connect("owner") as owner:
            owner.execute("CREATE TABLE invoices (id bigint PRIMARY KEY, paid boolean)")
            owner.execute(f"GRANT INSERT ON invoices TO {roles_of(owner).producer}".encode())
        without, with_event = _transactions(db, plan, 1000 * scale)
        count = 30_000 * scale
        with db.connect("producer") as conn:
            publish_in_batches(conn, db.settings, plan, _BATCH, start=0, batch=_BATCH)
            began = time.perf_counter()
            publish_in_batches(conn, db.settings, plan, count, start=_BATCH, batch=_BATCH)
            rate = count / (time.perf_counter() - began)
        _schema_checks(db, 1000 * scale)
    print(f"median transaction   {without:.2f} ms, {with_event:.2f} ms with an event")
    print(f"added by publishing  {with_event - without:.2f} ms")
    print(f"batches of {_BATCH:,}     {rate:,.0f} events/s, including encryption")


def _transactions(db: BenchmarkDatabase, plan: BenchmarkPlan, count: int) -> tuple[float, float]:
    """Time one insert without and with an event, alternating so that noise affects both."""
    producer, plain, published = Producer.of(db.settings), [], []
    with db.connect("producer") as conn:
        for number, (event_type, payload) in enumerate(plan.generate_events(count)):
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


def _schema_checks(db: BenchmarkDatabase, count: int) -> None:
    """Print the processor time that refusing adds in the producer, and compare two validators."""
    with db.connect("owner") as owner:
        owner.execute(
            "INSERT INTO webhook_event_types (name, schema, validation)"
            " VALUES ('checked', %s, 'refuse')",
            [json.dumps(_SCHEMA)],
        )
    producer, size = Producer.of(db.settings), 100
    with db.connect("producer") as conn, conn.transaction(force_rollback=True):

        def batch(name: str) -> None:
            events = [NewEvent(name, _PAYLOAD) for _ in range(size)]
            publish_event_batch(conn, events, producer=producer)

        plain, checked = _microseconds(
            count,
            lambda: publish(conn, "plain", _PAYLOAD, producer=producer),
            lambda: publish(conn, "checked", _PAYLOAD, producer=producer),
        )
        print(f"schema check         {checked - plain:.0f} µs of CPU for {len(_PAYLOAD):,} bytes")
        plain, checked = _microseconds(
            count // 20, lambda: batch("plain"), lambda: batch("checked")
        )
        print(f"  in a batch         {(checked - plain) / size:.0f} µs")
    ours, other = compile_schema(_SCHEMA), Draft202012Validator(_SCHEMA)
    (fast,) = _microseconds(200, lambda: ours.is_valid(_INVOICE))
    (slow,) = _microseconds(200, lambda: other.is_valid(_INVOICE))
    print(f"  validator alone    jsonschema-rs {fast:.0f} µs, jsonschema {slow:,.0f} µs")


def _microseconds(count: int, *calls: Callable[[], object]) -> list[float]:
    """Return the median processor time of each call, running them in turns."""
    times: list[list[float]] = [[] for _ in calls]
    for _ in range(count):
        for call, taken in zip(calls, times, strict=True):
            began = time.thread_time()
            call()
            taken.append((time.thread_time() - began) * 1e6)
    return [statistics.median(taken) for taken in times]


def _insert(conn: Connection[Any], number: int) -> None:
    conn.execute("INSERT INTO invoices VALUES (%s, true)", [number])


if __name__ == "__main__":
    main()
