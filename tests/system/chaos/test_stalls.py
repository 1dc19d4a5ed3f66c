"""A worker's thread or whole process stalls, and other workers take over its deliveries."""

import fcntl
import signal
import threading
from collections import Counter
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from psycopg import Connection

from support.invariants import Shop
from support.programs import Program, wait_for_workers
from support.receiver import Answer, Received, in_turn
from support.waiting import eventually

Start = Callable[..., Program]

DIES = "sys.exit()"
"""Ends the calling thread silently, while its process keeps running."""
HANGS = "signal.sigtimedwait([], 3600)"
LETS_NOBODY_RUN = "__import__('ctypes').PyDLL(None).flock(os.open({!r}, os.O_RDONLY), 1)"
"""A call that keeps the interpreter's lock: every thread waits until a file is unlocked."""


def senders(db: Connection[Any]) -> Counter[str]:
    """Count the requests of each worker."""
    rows = db.execute(
        "SELECT split_part(worker_id, '-', 1) FROM webhook_delivery_attempts"
        " WHERE state = 'ATTEMPTED'"
    ).fetchall()
    return Counter(row[0] for row in rows)


@pytest.mark.parametrize("end", [DIES, HANGS], ids=["dies", "hangs"])
def test_worker_without_heartbeats_stops_claiming_and_loses_its_leases(
    db: Connection[Any], shop: Shop, start: Start, tmp_path: Path, end: str
) -> None:
    is_sent = tmp_path / "is sent"
    with shop.receiver(in_turn(Answer(hold=True), 200)) as receiver:
        shop.order()
        action = f"if os.path.exists({str(is_sent)!r}): {end}"
        start("a", lease_seconds=2, moment="beat", action=action)
        receiver.wait_for(1)
        is_sent.touch()
        start("b", lease_seconds=2)
        eventually(shop.are_settled)
        receiver.release()
        for _ in range(20):
            shop.order()
        eventually(shop.are_settled)
        assert senders(db) == {"a": 1, "b": 21}
    shop.check()


def test_hung_workers_lease_expires_despite_its_heartbeats(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    """The heartbeat still runs, but renews no lease beyond the request's deadline."""
    with shop.receiver():
        shop.order()
        hasty = {"deadline_seconds": 1, "connect_seconds": 1}
        start("a", lease_seconds=1, moment="claimed", action=HANGS, **hasty)
        eventually(
            lambda: db.execute("SELECT FROM webhook_deliveries WHERE worker_id LIKE 'a-%'").rowcount
        )
        start("b", lease_seconds=1, deadline_seconds="default", connect_seconds="default")
        eventually(shop.are_settled)
        assert senders(db) == {"b": 1}
    shop.check()


def test_worker_stalled_while_holding_the_gil_is_fenced_out(
    db: Connection[Any], shop: Shop, start: Start, tmp_path: Path
) -> None:
    with shop.receiver() as receiver, (tmp_path / "gate").open("w") as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)
        b = start("b", lease_seconds=1)
        wait_for_workers(db, 1)
        b.send(signal.SIGSTOP)
        shop.order()
        a = start("a", lease_seconds=1, moment="answered", action=LETS_NOBODY_RUN.format(gate.name))
        receiver.wait_for(1)
        b.send(signal.SIGCONT)
        eventually(shop.are_settled)
        fcntl.flock(gate, fcntl.LOCK_UN)
        eventually(
            lambda: (
                db.execute("SELECT FROM webhook_fenced_writes WHERE worker_id LIKE 'a-%'").rowcount
            )
        )
        assert a.is_running
        assert len(receiver.requests) == 2
    shop.check()


def test_freezing_all_workers_loses_no_event_and_keeps_max_in_flight(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    numbers, have_slept = count(1), threading.Event()

    def answer(_: Received) -> Answer:
        if next(numbers) >= 10:  # between two batches, the workers would stop without a lease
            have_slept.wait(60)
        return Answer(delay=0.05)

    with shop.receiver(answer, max_in_flight=3) as receiver:
        workers = [start(name, lease_seconds=1) for name in ("a", "b")]
        for _ in range(40):
            shop.order()
        receiver.wait_for(12)
        for worker in workers:
            worker.send(signal.SIGSTOP)
        eventually(
            lambda: (
                db.execute(
                    "SELECT FROM webhook_deliveries WHERE worker_id IS NOT NULL"
                    " HAVING max(lease_expires_at) < now() - interval '1 s'"
                ).rowcount
            )
        )
        have_slept.set()
        eventually(receiver.is_idle)  # the limit counts leases, and these requests' have expired
        for worker in workers:
            worker.send(signal.SIGCONT)
        eventually(shop.are_settled)
        assert max(got.crowd for got in receiver.requests) == 3
        assert all(worker.is_running for worker in workers)
    shop.check()
