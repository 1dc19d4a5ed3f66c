"""The benchmark's application: client processes that commit an invoice and an event together.

It is run by path, with the Python of the release that is measured, so it uses only ``publish``.
The first line on stdin is its configuration. Each further line is an order for one round of
commits, whose timings are printed as one line on stdout.
"""

import json
import multiprocessing
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from itertools import count
from multiprocessing.connection import Connection as Pipe
from typing import Any, Final

import psycopg
from psycopg.pq import ExecStatus

from fencepost import publish

_parse_once: Final = cache(json.loads)

_INSERT_INVOICE_SQL: Final = "INSERT INTO invoices (customer, number, amount) VALUES ($1, $2, 1999)"
_PUBLISH_SQL_BY_METHOD: Final = {
    "outbox": "INSERT INTO outbox (event_type, payload, key, tenant, refs)"
    " VALUES ($1, $2, $3, $4, $5)",
    "insert": "INSERT INTO fencepost_outbox (event_type, payload, idempotency_key, tenant, refs)"
    " VALUES ($1, $2, $3, $4, $5)",
    "sql": "SELECT webhook_publish_json($1::text, $2::jsonb, idempotency_key => $3::text,"
    " tenant => $4::text, refs => $5::jsonb)",
}


def _make_key(kind: str) -> str:
    """Return a UUID. A sorted one begins with the time, like a UUIDv7."""
    key = uuid.uuid4()
    if kind == "sorted":
        key = uuid.UUID(bytes=(time.time_ns() // 1_000_000).to_bytes(6) + key.bytes[6:])
    return str(key)


@dataclass(frozen=True, slots=True)
class SimulatedAppConnection:
    """One database client. It passes plain SQL straight to libpq, to be as light as pgbench."""

    conn: psycopg.Connection[Any]
    place: int  # this connection's index among the simulated application's connections
    url: str
    clients: int
    tenants: list[str]
    payloads: list[str]
    keys: str
    event_type: str

    def run_timed_transactions(self, order: dict[str, Any]) -> dict[int, float]:
        """Run this client's share of a round. Return the seconds from BEGIN to COMMIT by event."""
        before_commit = {}
        for number in self._paced_event_numbers(order):
            if order.get("reconnects"):
                with _connect(self.url) as conn:
                    before_commit[number] = replace(self, conn=conn).commit(number, order)
            else:
                before_commit[number] = self.commit(number, order)
        if order.get("reports_wal"):
            self._execute_sql("SELECT pg_stat_force_next_flush()")
        return before_commit

    def commit(self, number: int, order: dict[str, Any]) -> float:
        """Commit an invoice and its event. Return the seconds from BEGIN to COMMIT."""
        payloads = order.get("payloads", self.payloads)
        data = payloads[number % len(payloads)]
        began = time.monotonic()
        tenant = self.tenants[number * 7919 % len(self.tenants)]
        key = None if order.get("is_bare") else _make_key(self.keys)
        self._execute_sql("BEGIN")
        self._execute_sql(_INSERT_INVOICE_SQL, tenant, str(number))
        if order["way"] == "python":
            invoice = {"n": number, "at": round(began, 6), "data": _parse_once(data)}
            refs = {"invoice": str(number)} if key else None
            publish(
                self.conn, self.event_type, invoice, idempotency_key=key, tenant=tenant, refs=refs
            )
        elif statement := _PUBLISH_SQL_BY_METHOD.get(order["way"]):
            # The receivers look for "n" and "at", which stay first even in jsonb.
            body = f'{{"n": {number}, "at": {began:.6f}, "data": {data}}}'
            refs_json = f'{{"invoice": "{number}"}}' if key else None
            self._execute_sql(statement, self.event_type, body, key, tenant, refs_json)
        seconds = time.monotonic() - began
        self._execute_sql("COMMIT")
        return seconds

    def _paced_event_numbers(self, order: dict[str, Any]) -> Iterator[int]:
        """Yield event numbers at their scheduled times, or at full speed until the round ends."""
        clients = order.get("clients", self.clients)
        if self.place >= clients:
            return
        if moments := order.get("moments"):
            for index in range(self.place, len(moments), clients):
                threading.Event().wait(moments[index] - time.monotonic())
                yield order["first"] + index
            return
        for number in count(order["first"] + self.place, clients):
            yield number
            if time.monotonic() >= order["until"]:
                return

    def _execute_sql(self, statement: str, *values: str | None) -> None:
        params = [None if value is None else value.encode() for value in values]
        result = self.conn.pgconn.exec_params(statement.encode(), params)
        if result.status == ExecStatus.FATAL_ERROR:
            raise psycopg.errors.error_from_result(result)


def _connect(url: str) -> psycopg.Connection[Any]:
    name = "fencepost bench application"
    return psycopg.connect(url, autocommit=True, application_name=name, client_encoding="UTF8")


def _run_database_client(pipe: Pipe, index: int, config: dict[str, Any]) -> None:
    with _connect(config["url"]) as conn:
        client = SimulatedAppConnection(conn, index, **config)
        while order := pipe.recv():
            pipe.send(client.run_timed_transactions(order))


def main() -> None:
    """Start the client processes, and send each round's order from stdin to all of them."""
    config = json.loads(sys.stdin.readline())
    context = multiprocessing.get_context("fork")
    pipes = []
    for index in range(config["clients"]):
        ours, theirs = context.Pipe()
        context.Process(
            target=_run_database_client, args=(theirs, index, config), daemon=True
        ).start()
        theirs.close()
        pipes.append(ours)
    for line in sys.stdin:
        for pipe in pipes:
            pipe.send(json.loads(line))
        committed = {number: seconds for pipe in pipes for number, seconds in pipe.recv().items()}
        print(json.dumps(committed), flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
