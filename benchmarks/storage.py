"""What a delivered event leaves on the disk, and what it writes to the WAL."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from typing import Any, Final

from psycopg import Connection
from runs import BenchmarkError, Size, quiet, run_alone, tell
from section import Section

from fencepost.bench import load
from fencepost.bench.database import own_database, workers
from fencepost.bench.figures import Plan
from fencepost.bench.receivers import receivers

_PATIENCE: Final = 600.0
_BYTES_BY_TABLE: Final = """
    SELECT regexp_replace(relname, '_[0-9]{8}$', ''), sum(pg_total_relation_size(oid))::float8
      FROM pg_class
     WHERE relkind = 'r' AND relnamespace = current_schema::regnamespace AND relname LIKE 'webhook%'
     GROUP BY 1"""
_IS_UNFINISHED: Final = """
    SELECT EXISTS (SELECT FROM webhook_deliveries WHERE next_attempt_at IS NOT NULL)"""


def measure(size: Size) -> Section:
    """Publish and deliver events, vacuum, and see by how much the tables have grown."""
    count, plan = size.pick(50_000, 1_000_000), Plan(transport="curl")
    with (
        own_database(plan, say=tell) as db,
        receivers(plan, db.folder) as to,
        db.connect("owner") as conn,
    ):
        load.subscribe(db, plan, to)
        before, began = _bytes(conn), _scalar(conn, "SELECT pg_current_wal_insert_lsn()")
        load.add_due(db, plan, count, show=quiet)
        with workers(db, 1):
            _wait(conn)
        written = _scalar(conn, f"SELECT (pg_current_wal_insert_lsn() - '{began}')::float8")
        conn.execute("VACUUM")
        after = _bytes(conn)
    grown = {name: (after[name] - before.get(name, 0.0)) / count for name in after}
    rows: list[list[object]] = [
        [f"`{name}`", size_ / 1024]
        for name, size_ in sorted(grown.items(), key=lambda each: -each[1])
        if size_ >= 1
    ]
    rows += [["all tables", sum(grown.values()) / 1024]]
    rows += [["written to the WAL", written / count / 1024]]
    return Section(
        title="Storage",
        goals=[],
        method=f"{count:,} events of {plan.payload} bytes, each delivered at the first attempt;"
        " tables with their indexes, after a vacuum.",
        command="python benchmarks/storage.py [--full]",
        columns=("", "KB for each delivery"),
        rows=rows,
    )


def _wait(conn: Connection[Any]) -> None:
    until, tick = time.monotonic() + _PATIENCE, threading.Event()
    while _scalar(conn, _IS_UNFINISHED):
        if time.monotonic() > until:
            raise BenchmarkError("not everything was delivered in time")
        tick.wait(0.2)


def _bytes(conn: Connection[Any]) -> Mapping[str, float]:
    return dict(conn.execute(_BYTES_BY_TABLE).fetchall())


def _scalar(conn: Connection[Any], query: str) -> Any:  # noqa: ANN401 - whatever was asked for
    row = conn.execute(query.encode()).fetchone()
    return None if row is None else row[0]


if __name__ == "__main__":
    run_alone(measure)
