"""Autovacuum clears the bloat that a long-lived snapshot causes, once the snapshot is closed."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, LiteralString, NamedTuple

import psycopg
import pytest
from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.local.postgres import EmbeddedServer
from fencepost.store.installation.migration import migrate
from support.factories import publish, subscribe
from support.invariants import check
from support.programs import Program
from support.receiver import Receiver
from support.waiting import eventually

DELIVERIES = int(os.environ.get("TEST_BLOAT", "1500"))
"""Deliveries per round. One round runs before the snapshot, and two while it is open."""
ROOM: LiteralString = """
    SELECT sum(n_live_tup)::int, sum(n_dead_tup)::int, sum(pg_table_size(relid))::int,
           sum(pg_indexes_size(relid))::int
      FROM pg_stat_user_tables WHERE relname IN ('webhook_tenant_outbox', 'webhook_deliveries')
"""


class Room(NamedTuple):
    """The row counts and sizes in bytes of the outbox and deliveries tables."""

    live: int
    dead: int
    tables: int
    indexes: int


@pytest.fixture
def tidy(tmp_path: Path) -> Iterator[EmbeddedServer]:
    """A server whose autovacuum runs every second, instead of every minute."""
    with EmbeddedServer(tmp_path / "tidy", configuration={"autovacuum_naptime": "1"}) as server:
        migrate(server.url(), "public")
        yield server


def deliver(conn: Connection[Any]) -> None:
    publish(conn, "a.b", DELIVERIES)
    undone = "SELECT FROM webhook_deliveries WHERE current_state <> 'DELIVERED' LIMIT 1"
    eventually(
        lambda: (
            not conn.execute(f"SELECT FROM webhook_tenant_outbox UNION ALL ({undone})").rowcount
        ),
        within=600,
    )


def measure(conn: Connection[Any]) -> Room:
    return Room(*conn.execute(ROOM).fetchall()[0])


def test_dead_rows_are_vacuumed_and_index_size_per_delivery_stays_bounded(
    tidy: EmbeddedServer,
    environ: Any,
    endpoint_keyring: Keyring,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    with (
        Receiver() as receiver,
        psycopg.connect(tidy.superuser_url(), autocommit=True) as conn,
        Program(environ(tidy.url()), tmp_path / "a.log", name="a"),
    ):
        subscribe(conn, endpoint_keyring, receiver.url)
        deliver(conn)
        before = measure(conn)
        with psycopg.connect(tidy.superuser_url()) as reader:
            reader.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            reader.execute("SELECT FROM webhook_deliveries")
            deliver(conn)
            deliver(conn)
            # Each event leaves a dead outbox row, and old versions of its delivery's row.
            eventually(lambda: measure(conn).dead > 4 * DELIVERIES)
            held = measure(conn)
        eventually(lambda: measure(conn).dead < DELIVERIES)
        closed = measure(conn)
        check(conn, receiver.requests)
    with capsys.disabled():
        for name, room in (("before", before), ("held", held), ("closed", closed)):
            print(
                f"\n{name:<7}", *(f"{name} {n:>11,}" for name, n in room._asdict().items()), end=""
            )
    assert closed.indexes / 3 < 2 * before.indexes
