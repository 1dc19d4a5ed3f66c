"""Workers are killed or frozen at each step. No event is lost, and trails explain duplicates."""

import signal
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any
from uuid import UUID

from psycopg import Connection

from fencepost.worker.sending.stalls import MIN_PROCESS_FREEZE_SECONDS
from support.factories import trail
from support.invariants import Shop
from support.programs import STOP, Program, wait_for_workers
from support.receiver import Answer, in_turn
from support.waiting import eventually

Start = Callable[..., Program]


def wait_for(db: Connection[Any], event_id: UUID, state: str) -> tuple[UUID, int, int, str | None]:
    """Wait for the delivery to reach ``state``. Return its id, attempts, token and dead reason."""

    def found() -> tuple[UUID, int, int, str | None] | None:
        return db.execute(
            "SELECT id, attempt_count, fencing_token, dead_reason FROM webhook_deliveries"
            " WHERE event_id = %s AND current_state = %s",
            (event_id, state),
        ).fetchone()

    row = eventually(found, within=60)
    assert row is not None
    return row


def ended_or(program: Program, condition: Callable[[], bool]) -> bool:
    return not program.is_running or condition()


def test_frozen_worker_is_fenced_out_after_another_takes_over(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver(in_turn(Answer(hold=True), 200)) as receiver:
        a = start("a", lease_seconds=2, deadline_seconds=60)
        event_id = shop.order()
        receiver.wait_for(1)
        a.send(signal.SIGSTOP)
        start("b", lease_seconds=2)
        id_, attempts, token, _ = wait_for(db, event_id, "DELIVERED")
        told = trail(db, id_)
        receiver.release()
        a.send(signal.SIGCONT)
        row = eventually(
            lambda: db.execute(
                "SELECT worker_id, fencing_token, would_write FROM webhook_fenced_writes"
                " WHERE delivery_id = %s",
                (id_,),
            ).fetchone()
        )
        assert row is not None
        assert row[0].startswith("a-")
        assert row[1] == 1
        assert row[2] in ("DELIVERED", "heartbeat")
        # Worker a keeps running after it is fenced out.
        second = shop.order()
        wait_for(db, second, "DELIVERED")
        assert a.is_running
    assert (attempts, token) == (2, 2)
    assert (
        trail(db, id_)
        == told
        == [
            *("RECEIVED", "ENCRYPTED", "LEASED", "ATTEMPTED"),
            *("LEASE_EXPIRED", "RETRIED", "LEASED", "ATTEMPTED", "DELIVERED"),
        ]
    )
    writers = db.execute(
        "SELECT state, split_part(worker_id, '-', 1), fencing_token FROM webhook_delivery_attempts"
        " WHERE delivery_id = %s AND seq > 2 ORDER BY seq",
        (id_,),
    ).fetchall()
    assert writers == [
        ("LEASED", "a", 1),
        ("ATTEMPTED", "a", 1),
        ("LEASE_EXPIRED", "a", 1),
        ("RETRIED", "b", 1),
        ("LEASED", "b", 2),
        ("ATTEMPTED", "b", 2),
        ("DELIVERED", "b", 2),
    ]
    first, again = [got for got in receiver.requests if got.header("webhook-id") == str(event_id)]
    assert first.header("webhook-id") == again.header("webhook-id")
    assert (first.header("fencepost-token"), again.header("fencepost-token")) == ("1", "2")
    shop.check()


def test_kill_after_the_response_refunds_the_attempt_and_sends_a_duplicate(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver(max_attempts=1) as receiver:
        a = start("a", lease_seconds=2, moment="answered")
        event_id = shop.order()
        assert a.wait() == -signal.SIGKILL
        start("b", lease_seconds=2)
        id_, attempts, token, _ = wait_for(db, event_id, "DELIVERED")
    assert (attempts, token) == (2, 2)
    assert len(receiver.requests) == 2
    assert trail(db, id_).count("LEASE_EXPIRED") == 1
    shop.check()


def test_kill_just_before_sending_causes_no_duplicate(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver() as receiver:
        a = start("a", lease_seconds=2, moment="attempted")
        event_id = shop.order()
        assert a.wait() == -signal.SIGKILL
        start("b", lease_seconds=2)
        _, attempts, token, _ = wait_for(db, event_id, "DELIVERED")
    assert (attempts, token) == (2, 2)
    assert len(receiver.requests) == 1
    shop.check()


def test_kill_after_the_claim_uses_no_attempt(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver() as receiver:
        a = start("a", lease_seconds=2, moment="claimed")
        event_id = shop.order()
        assert a.wait() == -signal.SIGKILL
        start("b", lease_seconds=2)
        id_, attempts, token, _ = wait_for(db, event_id, "DELIVERED")
    assert (attempts, token) == (1, 2)
    assert len(receiver.requests) == 1
    assert trail(db, id_) == [
        *("RECEIVED", "ENCRYPTED", "LEASED"),
        *("LEASE_EXPIRED", "RETRIED", "LEASED", "ATTEMPTED", "DELIVERED"),
    ]
    shop.check()


def test_kill_after_recording_the_outcome_causes_no_duplicate(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver() as receiver:
        a = start("a", lease_seconds=2, moment="settled")
        event_id = shop.order()
        assert a.wait() == -signal.SIGKILL
        start("b", lease_seconds=2)
        wait_for(db, shop.order(), "DELIVERED")
        _, attempts, _, _ = wait_for(db, event_id, "DELIVERED")
    assert attempts == 1
    assert Counter(got.header("webhook-id") for got in receiver.requests)[str(event_id)] == 1
    shop.check()


def test_poison_delivery_goes_to_the_dlq_as_crash_loop_and_others_arrive(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    kill_for_poison = (
        "[os.kill(os.getpid(), signal.SIGKILL) for c in what if c.event_type == 'poison']"
    )
    with shop.receiver() as receiver:
        with db.transaction():
            neighbours = [shop.order() for _ in range(25)]
            poison = shop.order("poison")
            neighbours += [shop.order() for _ in range(25)]

        def is_dead() -> bool:
            return bool(
                db.execute(
                    "SELECT FROM webhook_deliveries WHERE event_id = %s AND current_state = 'DLQ'",
                    (poison,),
                ).fetchall()
            )

        workers = 0
        while not is_dead():
            workers += 1
            assert workers <= 14
            dying = start(f"w{workers}", lease_seconds=1, moment="claimed", action=kill_for_poison)
            eventually(partial(ended_or, dying, is_dead), within=60)
        for event_id in neighbours:
            wait_for(db, event_id, "DELIVERED")
        _, attempts, _, reason = wait_for(db, poison, "DLQ")
    assert (attempts, reason) == (0, "crash_loop")
    assert str(poison) not in {got.header("webhook-id") for got in receiver.requests}
    shop.check()


def test_a_request_that_times_out_while_its_worker_is_frozen_uses_no_attempt(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver(in_turn(Answer(hold=True), 200), max_attempts=1) as receiver:
        a = start("a", deadline_seconds=3, connect_seconds=3)
        event_id = shop.order()
        receiver.wait_for(1)
        a.send(signal.SIGSTOP)
        wakes_at = time.monotonic() + MIN_PROCESS_FREEZE_SECONDS + 0.5
        eventually(lambda: time.monotonic() > wakes_at)
        a.send(signal.SIGCONT)
        id_, attempts, _, _ = wait_for(db, event_id, "DELIVERED")
    assert (attempts, trail(db, id_).count("FAILED")) == (2, 1)
    shop.check()


def test_drain_exits_with_0_and_a_second_signal_exits_immediately(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver(in_turn(Answer(hold=True))) as receiver:
        a = start("a")
        shop.order()
        receiver.wait_for(1)
        a.send(signal.SIGTERM)
        eventually(lambda: "worker.draining" in a.log.read_text())
        assert a.is_running
        receiver.release()
        assert a.wait() == 0
        assert db.execute(
            "SELECT count(*) FROM webhook_deliveries WHERE current_state = 'DELIVERED'"
        ).fetchone() == (1,)
    with shop.receiver(Answer(hold=True), event_type_patterns=["x"]) as second:
        b = start("b")
        shop.order("x")
        second.wait_for(1)
        b.send(signal.SIGTERM)
        eventually(lambda: "worker.draining" in b.log.read_text())
        b.send(signal.SIGINT)
        assert b.wait(10) == 1
    shop.check()


def test_heartbeats_keep_the_lease_during_a_slow_response(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver(Answer(delay=6)) as receiver:
        start("a", lease_seconds=2)
        start("b", lease_seconds=2)
        wait_for_workers(db, 2)
        id_, attempts, _, _ = wait_for(db, shop.order(), "DELIVERED")
    assert attempts == 1
    assert len(receiver.requests) == 1
    assert "LEASE_EXPIRED" not in trail(db, id_)
    shop.check()


def test_worker_frozen_after_its_claim_does_not_send_on_a_lost_lease(
    db: Connection[Any], shop: Shop, start: Start
) -> None:
    with shop.receiver() as receiver:
        a = start("a", lease_seconds=2, moment="claimed", action=STOP)
        event_id = shop.order()
        eventually(
            lambda: db.execute(
                "SELECT 1 FROM webhook_deliveries WHERE current_state = 'LEASED'"
            ).fetchone()
        )
        start("b", lease_seconds=2)
        id_, _, _, _ = wait_for(db, event_id, "DELIVERED")
        a.send(signal.SIGCONT)
        row = eventually(
            lambda: db.execute(
                "SELECT would_write FROM webhook_fenced_writes WHERE delivery_id = %s", (id_,)
            ).fetchone()
        )
    assert row == ("ATTEMPTED",)
    assert len(receiver.requests) == 1
    shop.check()
