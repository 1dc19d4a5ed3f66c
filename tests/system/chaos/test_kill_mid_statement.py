"""A worker is killed in the middle of each of its statements, which must be atomic."""

import signal
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, Final

import psycopg
import pytest
from psycopg import Connection

from support.invariants import Shop, check
from support.programs import Program
from support.receiver import Answer
from support.waiting import eventually

ORDERS: Final = 6

GATE: Final = 1
WRITTEN: Final = """
    CREATE TRIGGER gate AFTER INSERT ON webhook_delivery_attempts FOR EACH ROW
    WHEN (NEW.state = '{}') EXECUTE FUNCTION pass_gate()"""
STEPS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "fan-out": WRITTEN.format("ENCRYPTED"),
        "claim": WRITTEN.format("LEASED"),
        "attempt": WRITTEN.format("ATTEMPTED"),
        "settle": WRITTEN.format("DELIVERED"),
        "reap": WRITTEN.format("LEASE_EXPIRED"),
        "heartbeat": """
            CREATE TRIGGER gate AFTER UPDATE ON webhook_deliveries FOR EACH ROW
            WHEN (OLD.lease_expires_at < NEW.lease_expires_at AND OLD.seq = NEW.seq)
            EXECUTE FUNCTION pass_gate()""",
    }
)
"""Triggers that block each step after it has written its rows, and before it commits."""


@pytest.mark.parametrize("step", STEPS)
def test_statement_is_atomic_when_its_worker_is_killed(
    db: Connection[Any],
    superuser_url: str,
    shop: Shop,
    start: Callable[..., Program],
    step: str,
) -> None:
    db.execute(
        "CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
        f" PERFORM pg_advisory_xact_lock_shared({GATE}); RETURN NULL; END $$"
    )
    db.execute(STEPS[step].encode())

    def waits_at_the_gate() -> int | None:
        row = db.execute(
            "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objid = %s AND NOT granted"
            "   AND database = (SELECT oid FROM pg_database WHERE datname = current_database())",
            (GATE,),
        ).fetchone()
        return None if row is None else int(row[0])

    def is_gone(pid: int) -> bool:
        return not db.execute("SELECT FROM pg_stat_activity WHERE pid = %s", (pid,)).fetchall()

    with shop.receiver(Answer(delay=1 if step == "heartbeat" else 0)):
        if step == "reap":
            dead = start("dead", lease_seconds=1, moment="claimed")
            shop.order()
            dead.wait()
        for ends_too in (True, False):  # whether the worker's database session is killed too
            with psycopg.connect(superuser_url, autocommit=True) as keeper:
                keeper.execute("SELECT pg_advisory_lock(%s)", (GATE,))
                for _ in range(ORDERS):
                    shop.order()
                worker = start(f"session-ends-{ends_too}", lease_seconds=1)
                pid = eventually(waits_at_the_gate)
                assert pid is not None
                worker.send(signal.SIGKILL)
                worker.wait()
                if ends_too:
                    db.execute("SELECT pg_terminate_backend(%s)", (pid,))
                    eventually(lambda pid=pid: is_gone(pid))  # type: ignore[misc]
            eventually(lambda pid=pid: is_gone(pid))  # type: ignore[misc]
            check(db)
        start("heir", lease_seconds=1)
        eventually(shop.are_settled)
    shop.check()
