"""What a worker makes of single rows that are locked for long, or that the database refuses."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from conftest import MakeSettings
from fencepost.encryption.keyring import Keyring
from fencepost.models import Reply
from fencepost.store.refused import read_refused
from support.world import LEASE, World

pytestmark = pytest.mark.slow


@pytest.fixture
def world(
    db_url: str,
    settings: MakeSettings,
    endpoint_keyring: Keyring,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[World]:
    monkeypatch.setattr("fencepost.worker.settle.IDLE_SECONDS", 0)  # nobody else lays anything down
    with closing(World(db_url, settings, endpoint_keyring)) as found:
        for worker in found.workers:  # what waits for a lock gives up sooner
            with worker.link.use() as conn:
                conn.execute("SET lock_timeout = '50ms'")
        yield found


@pytest.fixture
def other(superuser_url: str) -> Iterator[Connection[Any]]:
    """Somebody's session, in whose transaction things stay locked."""
    with psycopg.connect(superuser_url) as conn:
        yield conn


def answer_all(world: World) -> None:
    while world.answer(0, Reply(200)):
        pass


def let_time_pass(world: World, *, answers: bool = True) -> None:
    """Let all workers go on for longer than two leases."""
    for _ in range(8):
        world.wait(LEASE / 3)
        for worker in world.workers:
            for name in ("heartbeat", "reaper", "fanout", "claim", "settle"):
                with suppress(psycopg.OperationalError):  # what a loop tries again
                    worker.steps[name]()
        if answers:
            answer_all(world)


def lock_one(other: Connection[Any]) -> UUID:
    row = other.execute(
        "SELECT id FROM webhook_deliveries WHERE worker_id IS NOT NULL ORDER BY id LIMIT 1"
        " FOR UPDATE"
    ).fetchone()
    assert row is not None
    return UUID(str(row[0]))


def states(world: World) -> dict[UUID, str]:
    return dict(world.root.execute("SELECT id, current_state FROM webhook_deliveries").fetchall())


def check_that_all_was_sent_once(world: World) -> None:
    let_time_pass(world)
    told = world.told()
    assert set(states(world).values()) == {"DELIVERED"}
    assert (told["DELIVERED"], told["LEASE_EXPIRED"]) == (told["ATTEMPTED"], 0)
    assert not any(name.startswith("refused") for name in told)
    world.check()


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_delivery_that_stays_locked_holds_up_no_other_and_is_sent_once(
    world: World, other: Connection[Any], *, is_answered: bool
) -> None:
    world.publish(3 if is_answered else 1)  # nothing more leaves while nobody answers
    world.work(world.workers[1])
    locked = lock_one(other)
    let_time_pass(world, answers=is_answered)
    if is_answered:
        waiting = {id_ for id_, state in states(world).items() if state != "DELIVERED"}
        assert locked in waiting
        assert len(waiting) in (1, 3)  # of an ordered subscription, those behind it
    other.rollback()
    check_that_all_was_sent_once(world)


def test_a_delivery_that_is_locked_before_its_attempt_is_sent_once_it_is_free(
    world: World, other: Connection[Any]
) -> None:
    world.publish(2)
    locked: list[UUID] = []
    assert world.stall(0, "claim", lambda: locked.append(lock_one(other)))
    assert world.workers[0].desk.open  # those of its batch
    let_time_pass(world)
    assert states(world)[locked[0]] == "LEASED"
    other.rollback()
    check_that_all_was_sent_once(world)


@pytest.mark.parametrize(
    "lock",
    [
        "LOCK TABLE webhook_deliveries",
        "LOCK TABLE webhook_deliveries, webhook_workers, webhook_subscriptions",
        "LOCK TABLE webhook_delivery_attempts",
        "LOCK TABLE webhook_responses",
        "SELECT FROM webhook_subscriptions FOR UPDATE",
        "SELECT FROM webhook_flows FOR UPDATE",
    ],
)
def test_an_answered_request_is_not_sent_again_because_something_was_locked(
    world: World, other: Connection[Any], lock: str
) -> None:
    world.publish(2)
    for worker in world.workers:
        world.work(worker)
    other.execute(lock)
    answer_all(world)
    let_time_pass(world)
    other.rollback()
    check_that_all_was_sent_once(world)


REFUSALS = {
    "claim": "NEW.fencing_token > OLD.fencing_token",
    "attempt": "OLD.current_state = 'LEASED' AND NEW.current_state = 'ATTEMPTED'",
    "renew": "NEW.current_state = OLD.current_state",
    "settle": "OLD.current_state = 'ATTEMPTED' AND NEW.current_state = 'DELIVERED'",
    "reap": "NEW.expiries > OLD.expiries",
}


@pytest.mark.parametrize("step", REFUSALS)
def test_a_delivery_that_the_database_refuses_is_noted_and_holds_up_no_other(
    world: World, step: str
) -> None:
    world.publish(1 if step == "renew" else 3)
    world.workers[1].steps["fanout"]()
    if step not in ("claim", "attempt"):
        world.work(world.workers[1])
    (bad,) = world.root.execute(
        "SELECT d.id FROM webhook_deliveries d JOIN webhook_subscriptions s"
        " ON s.id = d.subscription_id WHERE NOT s.ordered ORDER BY d.worker_id, d.id LIMIT 1"
    ).fetchone() or [None]
    world.root.execute(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN RAISE 'not this one'; END $$"
    )
    world.root.execute(
        "CREATE TRIGGER odd BEFORE UPDATE ON webhook_deliveries FOR EACH ROW"
        f" WHEN (NEW.id = '{bad}' AND {REFUSALS[step]}) EXECUTE FUNCTION refuse()"
    )
    if step == "renew":  # while the request is open for longer than a lease
        let_time_pass(world, answers=False)
    elif step == "reap":
        world.crash(world.workers[1])
    let_time_pass(world)
    (noted,) = read_refused(world.root)
    assert (noted.step, noted.error, noted.count, noted.example) == (step, "not this one", 1, bad)
    assert {id_ for id_, state in states(world).items() if state != "DELIVERED"} <= {bad}
    world.root.execute("DROP TRIGGER odd ON webhook_deliveries")
    let_time_pass(world)
    world.calm_down()
    assert states(world)[bad] == "DELIVERED"
    world.check()
    if step != "reap":
        assert world.told()["DELIVERED"] == world.told()["ATTEMPTED"]


def test_a_worker_sends_a_new_event_ahead_of_what_was_published_before_it_started(
    world: World,
) -> None:
    world.root.execute("UPDATE webhook_subscriptions SET max_in_flight = 2 WHERE NOT ordered")
    world.publish(40)
    world.wait(1)
    for turn in range(8):
        world.work(world.workers[1])
        answer_all(world)
        if turn == 0:
            world.publish(1)
        world.wait(2)
    sent = world.root.execute(
        "SELECT attempt_count FROM webhook_deliveries WHERE NOT is_ordered ORDER BY position"
    ).fetchall()
    assert sent[-1] == (1,)
    assert sent.count((0,)) > 20
    world.check()
