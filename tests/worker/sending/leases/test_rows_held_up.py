"""How a worker handles single rows that stay locked, or that the database refuses."""

from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from conftest import MakeSettings
from fencepost.encryption.keyring import Keyring
from fencepost.models import AttemptResult
from fencepost.store.sending.refused_rows import read_refused_row_groups
from support.simulation import LEASE, Simulation

pytestmark = pytest.mark.slow


@pytest.fixture
def simulation(
    db_url: str,
    settings: MakeSettings,
    endpoint_keyring: Keyring,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Simulation]:
    monkeypatch.setattr(
        "fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0
    )  # no other thread queues outcomes
    with closing(Simulation(db_url, settings, endpoint_keyring)) as found:
        for worker in found.workers:  # a short lock timeout keeps the tests fast
            with worker.link.borrow() as conn:
                conn.execute("SET lock_timeout = '50ms'")
        yield found


@pytest.fixture
def other(superuser_url: str) -> Iterator[Connection[Any]]:
    """A second connection, whose open transaction holds locks."""
    with psycopg.connect(superuser_url) as conn:
        yield conn


def answer_all(simulation: Simulation) -> None:
    while simulation.answer(0, AttemptResult(200)):
        pass


def let_time_pass(simulation: Simulation, *, answers: bool = True) -> None:
    """Let all workers go on for longer than two leases."""
    for _ in range(8):
        simulation.wait(LEASE / 3)
        for worker in simulation.workers:
            for name in ("heartbeat", "reaper", "fanout", "claim", "settle"):
                with suppress(psycopg.OperationalError):  # the worker's loop would retry
                    worker.steps[name]()
        if answers:
            answer_all(simulation)


def lock_one(other: Connection[Any]) -> UUID:
    row = other.execute(
        "SELECT id FROM webhook_deliveries WHERE worker_id IS NOT NULL ORDER BY id LIMIT 1"
        " FOR UPDATE"
    ).fetchone()
    assert row is not None
    return UUID(str(row[0]))


def states(simulation: Simulation) -> dict[UUID, str]:
    return dict(
        simulation.root.execute("SELECT id, current_state FROM webhook_deliveries").fetchall()
    )


def check_that_all_was_sent_once(simulation: Simulation) -> None:
    let_time_pass(simulation)
    told = simulation.told()
    assert set(states(simulation).values()) == {"DELIVERED"}
    assert (told["DELIVERED"], told["LEASE_EXPIRED"]) == (told["ATTEMPTED"], 0)
    assert not any(name.startswith("refused") for name in told)
    simulation.check()


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_delivery_that_stays_locked_holds_up_no_other_and_is_sent_once(
    simulation: Simulation, other: Connection[Any], *, is_answered: bool
) -> None:
    simulation.publish(3 if is_answered else 1)  # open requests would block further ones
    simulation.work(simulation.workers[1])
    locked = lock_one(other)
    let_time_pass(simulation, answers=is_answered)
    if is_answered:
        waiting = {id_ for id_, state in states(simulation).items() if state != "DELIVERED"}
        assert locked in waiting
        assert len(waiting) in (1, 3)  # 3 if the locked delivery blocks an ordered queue
    other.rollback()
    check_that_all_was_sent_once(simulation)


def test_a_delivery_that_is_locked_before_its_attempt_is_sent_once_it_is_free(
    simulation: Simulation, other: Connection[Any]
) -> None:
    simulation.publish(2)
    locked: list[UUID] = []
    assert simulation.stall(0, "claim", lambda: locked.append(lock_one(other)))
    assert simulation.workers[0].transport.open  # the rest of the batch was sent
    let_time_pass(simulation)
    assert states(simulation)[locked[0]] == "LEASED"
    other.rollback()
    check_that_all_was_sent_once(simulation)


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
    simulation: Simulation, other: Connection[Any], lock: str
) -> None:
    simulation.publish(2)
    for worker in simulation.workers:
        simulation.work(worker)
    other.execute(lock)
    answer_all(simulation)
    let_time_pass(simulation)
    other.rollback()
    check_that_all_was_sent_once(simulation)


REFUSALS = {
    "claim": "NEW.fencing_token > OLD.fencing_token",
    "attempt": "OLD.current_state = 'LEASED' AND NEW.current_state = 'ATTEMPTED'",
    "renew": "NEW.current_state = OLD.current_state",
    "settle": "OLD.current_state = 'ATTEMPTED' AND NEW.current_state = 'DELIVERED'",
    "reap": "NEW.expiries > OLD.expiries",
}


@pytest.mark.parametrize("step", REFUSALS)
def test_a_delivery_that_the_database_refuses_is_noted_and_holds_up_no_other(
    simulation: Simulation, step: str
) -> None:
    simulation.publish(1 if step == "renew" else 3)
    simulation.workers[1].fan_out_without_room()
    if step not in ("claim", "attempt"):
        simulation.work(simulation.workers[1])
    (bad,) = simulation.root.execute(
        "SELECT d.id FROM webhook_deliveries d JOIN webhook_subscriptions s"
        " ON s.id = d.subscription_id WHERE NOT s.ordered ORDER BY d.worker_id, d.id LIMIT 1"
    ).fetchone() or [None]
    simulation.root.execute(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN RAISE 'not this one'; END $$"
    )
    simulation.root.execute(
        "CREATE TRIGGER odd BEFORE UPDATE ON webhook_deliveries FOR EACH ROW"
        f" WHEN (NEW.id = '{bad}' AND {REFUSALS[step]}) EXECUTE FUNCTION refuse()"
    )
    if step == "renew":  # while the request is open for longer than a lease
        let_time_pass(simulation, answers=False)
    elif step == "reap":
        simulation.crash(simulation.workers[1])
    let_time_pass(simulation)
    (noted,) = read_refused_row_groups(simulation.root)
    assert (noted.step, noted.error, noted.count, noted.example) == (step, "not this one", 1, bad)
    assert {id_ for id_, state in states(simulation).items() if state != "DELIVERED"} <= {bad}
    simulation.root.execute("DROP TRIGGER odd ON webhook_deliveries")
    let_time_pass(simulation)
    simulation.calm_down()
    assert states(simulation)[bad] == "DELIVERED"
    simulation.check()
    if step != "reap":
        assert simulation.told()["DELIVERED"] == simulation.told()["ATTEMPTED"]


def test_new_event_overtakes_the_backlog_from_before_the_worker_started(
    simulation: Simulation,
) -> None:
    simulation.root.execute("UPDATE webhook_subscriptions SET max_in_flight = 2 WHERE NOT ordered")
    simulation.publish(40)
    simulation.wait(1)
    for turn in range(8):
        simulation.work(simulation.workers[1])
        answer_all(simulation)
        if turn == 0:
            simulation.publish(1)
        simulation.wait(2)
    sent = simulation.root.execute(
        "SELECT attempt_count FROM webhook_deliveries WHERE NOT is_ordered ORDER BY position"
    ).fetchall()
    assert sent[-1] == (1,)
    assert sent.count((0,)) > 20
    simulation.check()
