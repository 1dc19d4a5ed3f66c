"""Workers are frozen, killed, drained and slowed down while other workers continue."""

import signal
from collections.abc import Callable
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from support.factories import trail
from support.invariants import Shop
from support.programs import STOP, Program
from support.receiver import Answer, in_turn
from support.waiting import eventually

Start = Callable[..., Program]


def value(db: Connection[Any], query: str, *params: object) -> Any:
    row = db.execute(query, params).fetchone()
    return None if row is None else row[0]


def in_state(db: Connection[Any], *states: str) -> int:
    return int(
        value(
            db,
            "SELECT count(*) FROM webhook_deliveries WHERE current_state = ANY(%s)",
            list(states),
        )
    )


def only(db: Connection[Any]) -> UUID:
    """Return the id of the only delivery."""
    (row,) = db.execute("SELECT id FROM webhook_deliveries").fetchall()
    return UUID(str(row[0]))


def test_request_is_not_sent_if_its_lease_expired_just_before_sending(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver() as receiver:
        shop.order()
        # SIGSTOP takes effect a little later, so keep the thread here until it does.
        stop = f"{STOP}; signal.sigtimedwait([], 0.2)"
        a = start("a", lease_seconds=1, moment="attempted", action=stop)
        eventually(lambda: in_state(db, "ATTEMPTED"))
        start("b", lease_seconds=1)
        eventually(lambda: in_state(db, "DELIVERED"))
        a.send(signal.SIGCONT)
        eventually(lambda: value(db, "SELECT count(*) FROM webhook_fenced_writes"))
        assert [got.header("fencepost-token") for got in receiver.requests] == ["2"]
        shop.check()


def test_sole_worker_keeps_its_leases_after_a_freeze(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    """The reaper wakes with the heartbeat, and must not reclaim its own worker's leases."""
    with shop.receiver(Answer(hold=True)) as receiver:
        a = start("a", lease_seconds=1, deadline_seconds=60)
        shop.order()
        receiver.wait_for(1)
        for _ in range(3):
            a.send(signal.SIGSTOP)
            eventually(
                lambda: value(
                    db,
                    "SELECT lease_expires_at < now() - interval '1 s' FROM webhook_deliveries",
                )
            )
            a.send(signal.SIGCONT)
            eventually(lambda: value(db, "SELECT lease_expires_at > now() FROM webhook_deliveries"))
        receiver.release()
        eventually(lambda: in_state(db, "DELIVERED"))
        assert "LEASE_EXPIRED" not in trail(db, only(db))
        shop.check()


def test_c04_leases_are_reclaimed_even_if_the_workers_row_is_deleted(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver(Answer(hold=True)) as receiver:
        for n in range(4):  # a single new subscription would not get five concurrent requests
            shop.subscribe(receiver, f"/{n}")
        a = start("a", lease_seconds=1)
        shop.order()
        receiver.wait_for(5)
        a.send(signal.SIGKILL)
        a.wait()
        db.execute("DELETE FROM webhook_workers")
        receiver.release()
        start("b", lease_seconds=1)
        eventually(lambda: in_state(db, "DELIVERED") == 5)
        shop.check()


def test_c09_a_reaper_killed_at_work_leaves_no_lock_behind(
    db: Connection[Any], superuser_url: str, shop: Shop, start: Start
) -> None:
    with shop.receiver():
        dead = start("dead", lease_seconds=1, moment="claimed")
        for _ in range(5):
            shop.order()
        dead.wait()
        with psycopg.connect(superuser_url) as blocker:
            blocker.execute("LOCK TABLE webhook_delivery_attempts IN SHARE ROW EXCLUSIVE MODE")
            a = start("a", lease_seconds=1)
            eventually(
                lambda: value(
                    db,
                    "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
                    " AND application_name = 'fencepost worker upkeep'"
                    " AND query ~ 'lease_expires_at'",
                )
            )
            a.send(signal.SIGKILL)
            a.wait()
        start("b", lease_seconds=1)
        eventually(lambda: in_state(db, "DELIVERED") == 5)
        shop.check()


def test_c17_a_draining_worker_keeps_its_leases_until_its_last_answer(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver(Answer(delay=3)) as receiver:
        a = start("a", lease_seconds=1)
        shop.order()
        receiver.wait_for(1)
        start("b", lease_seconds=1)
        a.send(signal.SIGTERM)
        assert a.wait() == 0
        assert in_state(db, "DELIVERED") == 1
        assert len(receiver.requests) == 1
        assert "LEASE_EXPIRED" not in trail(db, only(db))
        shop.check()


def test_c19_worker_with_slow_heartbeats_loses_its_lease_and_is_fenced_out(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    db.execute(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN PERFORM pg_sleep(1); RETURN NEW; END $$"
    )
    db.execute(
        "CREATE TRIGGER slow BEFORE UPDATE ON webhook_deliveries FOR EACH ROW"
        " WHEN (OLD.seq = NEW.seq) EXECUTE FUNCTION slow()"
    )
    with shop.receiver(in_turn(Answer(hold=True), 200)) as receiver:
        start("a", lease_seconds=1.5, deadline_seconds=60)
        shop.order()
        receiver.wait_for(1)
        # A worker keeps its leases while it can still report, so slow that down as well.
        db.execute(
            "CREATE TRIGGER slow BEFORE UPDATE ON webhook_workers FOR EACH ROW"
            " WHEN (NEW.worker_id LIKE 'a%') EXECUTE FUNCTION slow()"
        )
        start("b", lease_seconds=1.5)
        eventually(lambda: in_state(db, "DELIVERED"))
        receiver.release()
        told = trail(db, only(db))
        note = eventually(
            lambda: db.execute(
                "SELECT fencing_token, would_write FROM webhook_fenced_writes"
            ).fetchone()
        )
        assert note in ((1, "DELIVERED"), (1, "heartbeat"))
        assert trail(db, only(db)) == told
        assert told.count("LEASE_EXPIRED") == 1
        shop.check()


@pytest.mark.parametrize("concurrency", [1, 4], ids=["c23", "c25"])
def test_deliveries_waiting_for_a_slot_are_not_sent_twice(
    db: Connection[Any], shop: Shop, start: Start, concurrency: int
) -> None:
    with shop.receiver(Answer(delay=0.1)) as receiver:
        for _ in range(60 * concurrency):
            shop.order()
        for name in ("a", "b"):
            start(name, lease_seconds=1, concurrency=concurrency)
        eventually(lambda: in_state(db, "DELIVERED") == 60 * concurrency, within=120)
        assert len(receiver.requests) == 60 * concurrency
        shop.check()


def test_c45_worker_restarts_do_not_reset_the_attempt_budget(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver(500, max_attempts=4) as receiver:
        shop.order()
        for n in range(4):
            assert start(f"w{n}", lease_seconds=3, moment="settled").wait() == -signal.SIGKILL
        assert in_state(db, "DLQ") == 1
        start("last", lease_seconds=1)
        receiver.script = in_turn(200)
        shop.order()
        eventually(lambda: in_state(db, "DELIVERED"))
        assert len(receiver.requests) == 5
        shop.check()
