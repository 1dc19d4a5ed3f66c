"""Wrong and jumping clocks. Leases and signatures use only the database's clock."""

import signal
from collections.abc import Callable
from typing import Any

import pytest
from psycopg import Connection

from support.factories import pass_time
from support.invariants import Shop
from support.programs import Program, wait_for_workers
from support.receiver import Answer, in_turn
from support.waiting import eventually

Start = Callable[..., Program]

HOUR = 3600.0


def test_workers_with_the_same_name_and_wrong_clocks_use_the_database_clock(
    shop: Shop, start: Start
) -> None:
    """As on a machine that was cloned, whose clock was then set."""
    with shop.receiver() as receiver:
        for n, shift in enumerate((-HOUR, HOUR)):
            wrong = f"t = sys.modules['time']; now = t.time(); t.time = lambda: now + {shift}"
            start("twin", lease_seconds=3, moment="beat", action=wrong, node_name=f"n{n}")
        for _ in range(30):
            shop.order()
        eventually(shop.are_settled)
        assert len(receiver.requests) == 30
        assert all(
            abs(got.at - int(got.header("webhook-timestamp"))) < 5 for got in receiver.requests
        )
    shop.check()


@pytest.mark.parametrize("shift", [HOUR, -HOUR], ids=["ahead", "back"])
def test_deliveries_finish_after_the_database_clock_jumps(
    db: Connection[Any], shop: Shop, start: Start, shift: float
) -> None:
    with shop.receiver(in_turn(Answer(hold=True), 200)) as receiver:
        a = start("a", lease_seconds=1)
        start("b", lease_seconds=1)
        wait_for_workers(db, 2)  # SIGTERM kills a worker that is still starting
        shop.order()
        receiver.wait_for(1)
        pass_time(db, shift)
        shop.order()
        receiver.wait_for(2)
        receiver.release()
        if shift > 0:
            eventually(shop.are_settled)
        a.send(signal.SIGTERM)
        assert a.wait() == 0
        pass_time(db, 2 * HOUR)  # reach the due times from before the clock went back
        eventually(shop.are_settled)
    shop.check()
