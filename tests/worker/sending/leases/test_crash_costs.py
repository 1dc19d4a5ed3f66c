"""A worker or database crash at any point costs only time and perhaps a duplicate request."""

from contextlib import closing, suppress
from datetime import timedelta
from random import Random

import pytest
from psycopg.rows import namedtuple_row

from fencepost.deliveries import crashes
from fencepost.deliveries.dead_letters import DeadGroups
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.retry import RETRY_PRESETS, RetryPolicy
from fencepost.deliveries.states import Cause
from fencepost.errors import DatabaseUnavailableError
from fencepost.models import AttemptResult, ErrorClass
from fencepost.store.history.deliveries import replay_delivery
from fencepost.store.sending.leases import reclaim_expired_leases
from fencepost.store.statistics.endpoints import read_ranked_failure_causes
from fencepost.subscriptions import schedules
from fencepost.subscriptions.options import SendingOptions
from fencepost.worker import hooks
from fencepost.worker.sending.in_flight import SUSPECT_CLAIM_INTERVAL_SECONDS
from support.factories import (
    make_deliveries,
    make_subscription,
    pass_time,
    report_worker,
    subscribe,
)
from support.simulation import LEASE, CrashError, Simulation
from support.transitions import acting_as, attempt_claimed, claim, row_of, settle

ROUNDS = 3
"""Each round loses up to two leases of a delivery."""

TERMS = (
    {},
    {"ordered": True},
    {"max_in_flight": 1},
    {"rate_limit_per_second": 100},
    {"retry_preset": "three-days"},
)


@pytest.fixture
def simulation(fresh_database, settings, endpoint_keyring, monkeypatch):
    monkeypatch.setattr("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0)
    monkeypatch.setattr(hooks, "_callbacks_by_hook", {})
    with (
        fresh_database() as url,
        closing(Simulation(url, settings, endpoint_keyring)) as simulation,
    ):
        yield simulation


def kill(simulation, worker):
    simulation.crash(worker)
    raise CrashError


def freeze_until_reaped(simulation, _worker):
    simulation.wait(LEASE + 1)
    for step in ("heartbeat", "reaper"):
        simulation.workers[1].steps[step]()


def cut_off_until_reaped(simulation, worker):
    """The worker's session ends, as in a crash of the database."""
    with worker.link.borrow() as conn:
        conn.pgconn.exec_(b"SET ROLE NONE; SELECT pg_terminate_backend(pg_backend_pid())")
    freeze_until_reaped(simulation, worker)


def freeze_until_the_deadline(simulation, worker):
    worker.steps["stalls"]()
    simulation.wait(LEASE / 2)
    for lease in list(worker.transport.open):
        worker.transport.answer(
            lease, AttemptResult(None, ErrorClass.TIMEOUT, latency_ms=int(LEASE * 500))
        )


def live(simulation, worker):
    """Take a worker through every hook point, starting with a killed worker's leases."""
    for step in ("heartbeat", "reaper", "claim"):
        simulation.workers[1].steps[step]()
    simulation.crash(simulation.workers[1])
    simulation.wait(LEASE + 1)
    simulation.publish(1)
    for step in ("heartbeat", "reaper", "fanout", "claim", "heartbeat"):
        worker.steps[step]()
    while worker.transport.open:
        worker.transport.answer(next(iter(worker.transport.open)), AttemptResult(200))
    worker.steps["settle"]()


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", [kill, cut_off_until_reaped, freeze_until_reaped, freeze_until_the_deadline]
)
@pytest.mark.parametrize("moment", sorted(hooks.HOOK_POINTS))
def test_fault_at_any_hook_point_uses_no_attempt_and_keeps_the_order(simulation, moment, fault):
    for terms in TERMS:
        simulation.subscribe(**terms)
    simulation.root.execute("UPDATE webhook_subscriptions SET max_attempts = 1")
    for _ in range(ROUNDS):
        simulation.wait(3600)
        simulation.publish(1)
        simulation.workers[1].steps["fanout"]()
        worker, times = simulation.workers[0], []

        def strike(_, worker=worker, times=times):
            if (
                worker.worker_id != simulation.workers[0].worker_id
                or times
                or not is_victims_turn()
            ):
                return
            times.append(simulation.now)
            fault(simulation, worker)

        def is_victims_turn(other=simulation.workers[1]):
            return simulation.workers[1] is not other

        hooks.register_hook(moment, strike)
        with suppress(CrashError, DatabaseUnavailableError):
            live(simulation, worker)
        assert len(times) == 1, f"no worker gets to {moment!r} here"
        for step in ("heartbeat", "heartbeat", "reaper"):  # reconnect, which holds reaping back
            with suppress(DatabaseUnavailableError):
                simulation.workers[0].steps[step]()
    simulation.calm_down()
    simulation.check()
    ends = simulation.root.execute(
        "SELECT current_state, attempt_count - budget_start, count(*) FROM webhook_deliveries"
        " GROUP BY 1, 2"
    )
    assert ends.fetchall() == [("DELIVERED", 1, 2 * ROUNDS * len(simulation.witness.secrets))]
    overtakers = simulation.root.execute(
        "SELECT d.id FROM webhook_deliveries d JOIN webhook_deliveries e USING (subscription_id)"
        " JOIN webhook_delivery_attempts a ON a.delivery_id = d.id AND a.state = 'ATTEMPTED'"
        " WHERE d.is_ordered AND d.position > e.position AND a.created_at < e.updated_at"
    )
    assert overtakers.fetchall() == []


AWAY = 4 * 86400


def retry_of(simulation):
    query = "SELECT * FROM webhook_deliveries WHERE subscription_id = %s"
    with simulation.root.cursor(row_factory=namedtuple_row) as cur:
        return cur.execute(query, (list(simulation.witness.secrets)[-1],)).fetchone()


def fail_once(simulation, reply):
    """Send the last subscription's delivery when it is due, and let the others succeed."""
    simulation.wait(max(0, (retry_of(simulation).next_attempt_at - simulation.now).total_seconds()))
    worker = simulation.workers[0]
    simulation.work(worker)
    for lease in list(worker.transport.open):
        worker.transport.answer(
            lease, reply if lease.delivery_id == retry_of(simulation).id else AttemptResult(200)
        )
    worker.steps["settle"]()


def no_worker(simulation):
    simulation.wait(AWAY)


def paused(simulation):
    simulation.root.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'x'"
    )
    simulation.wait(AWAY)
    simulation.root.execute(
        "UPDATE webhook_subscriptions SET state = 'active', paused_reason = NULL"
    )


def sent_now_after_an_outage(simulation):
    simulation.wait(AWAY)
    with simulation.people.transaction():
        replay_delivery(simulation.people, retry_of(simulation).id, actor="test")


def given_back(simulation, cause, **more):
    simulation.wait(AWAY / 2)
    (held,) = claim(simulation.root)
    if cause is Cause.RETRY:
        attempt_claimed(simulation.root, held)
    simulation.wait(AWAY / 4)
    settle(simulation.root, held.lease, cause, delay=timedelta(seconds=AWAY / 4), **more)
    simulation.wait(AWAY / 4)


def released(simulation):
    given_back(simulation, Cause.RELEASE, reason="key_unavailable")


def failed_locally(simulation):
    given_back(simulation, Cause.RETRY, error=ErrorClass.LOCAL_ERROR, is_ours=True)


def claimed_and_killed(simulation, *, attempts=False):
    simulation.wait(AWAY / 2)
    (held,) = claim(simulation.root)
    if attempts:
        attempt_claimed(simulation.root, held)
    simulation.wait(AWAY / 2)
    assert reclaim_expired_leases(simulation.root, worker_id="r")


def attempted_and_killed(simulation):
    claimed_and_killed(simulation, attempts=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "wait",
    [
        no_worker,
        paused,
        sent_now_after_an_outage,
        released,
        failed_locally,
        claimed_and_killed,
        attempted_and_killed,
    ],
)
def test_delay_on_the_senders_side_does_not_shorten_the_retry_schedule(simulation, wait):
    """The receiver asks for 23 hours each time, so the fifth attempt ends the three days."""
    busy = AttemptResult(503, headers=(("Retry-After", str(23 * 3600)),))
    simulation.subscribe(retry_preset="three-days", max_attempts=24)
    simulation.publish(1)
    simulation.workers[0].steps["fanout"]()
    fail_once(simulation, busy)
    simulation.wait(23 * 3600)
    wait(simulation)
    while (row := retry_of(simulation)).current_state != "DLQ":
        fail_once(simulation, busy)
    assert (row.attempt_count - row.budget_start, row.dead_reason) == (5, "budget_spent")


def test_timeout_outside_a_worker_stall_uses_an_attempt(simulation):
    worker = simulation.workers[0]
    simulation.publish(1)
    worker.steps["stalls"]()
    simulation.wait(60)
    worker.steps["stalls"]()
    simulation.wait(1)
    simulation.work(worker)
    while simulation.answer(0, AttemptResult(None, ErrorClass.TIMEOUT, latency_ms=10)):
        worker.steps["settle"]()
    used = simulation.root.execute("SELECT attempt_count - budget_start FROM webhook_deliveries")
    assert used.fetchall() == [(1,), (1,)]


@pytest.mark.slow
def test_hanging_suspects_delay_other_suspects_by_one_interval_only(simulation):
    simulation.root.execute("UPDATE webhook_subscriptions SET removed_at = now()")
    simulation.root.execute("UPDATE webhook_subscriptions SET event_type_patterns = '{}'")
    for n in range(100):
        id_, secret = subscribe(
            simulation.root, simulation.endpoint_keyring, "http://127.0.0.1/", tenant=f"t{n}"
        )
        simulation.witness.secrets[id_].append(secret)
    published = simulation.root.execute(
        "SELECT webhook_publish('a.b', '{}', tenant => id) FROM webhook_tenants"
    )
    simulation.witness.payloads |= {id_: b"{}" for (id_,) in published}
    for _ in range(2):
        simulation.work(simulation.workers[0])
        assert len(simulation.workers[0].transport.open) == 100
        simulation.crash(simulation.workers[0])
        simulation.wait(LEASE + 1)
    worker = simulation.workers[0]
    for wait, sent in (
        (0, crashes.MAX_SUSPECTS_PER_CLAIM),
        (0, crashes.MAX_SUSPECTS_PER_CLAIM),
        (SUSPECT_CLAIM_INTERVAL_SECONDS, 100),
    ):
        simulation.wait(wait)
        simulation.work(worker)
        assert len(worker.transport.open) == sent


# The reaper alone


class Crashes:
    """Claims the due deliveries and lets their leases expire, once per simulated day."""

    def __init__(self, db):
        self.db, self.days = db, 0

    def lose(self, *, holder=None):
        self.days += 1
        held = claim(self.db, holder or f"w{self.days}")
        attempt_claimed(self.db, *held)
        pass_time(self.db, 86400 * self.days - 86000)
        with acting_as(self.db, "worker"):
            assert reclaim_expired_leases(self.db, worker_id="r")
        pass_time(self.db, 86400 * self.days)
        return held


def wait_of(row):
    return (row["next_attempt_at"] - row["updated_at"]).total_seconds()


@pytest.mark.parametrize("attempts", [1, 7])
def test_suspect_backs_off_and_is_dead_lettered_when_its_schedule_ends(db, attempts):
    sub = make_subscription(db, backoff_base_seconds=10, backoff_cap_seconds=10_000)
    (id_,) = make_deliveries(db, sub, max_attempts=attempts)
    workers = Crashes(db)
    for longest in [0] * 5 + [10 * 2**n for n in range(max(5, attempts))]:
        workers.lose()
        row = row_of(db, id_)
        assert longest / 2 <= wait_of(row) <= longest
        assert row["attempt_count"] == row["budget_start"]
    workers.lose()
    assert row_of(db, id_)["dead_reason"] == "crash_loop"


@pytest.mark.parametrize("preset", sorted(RETRY_PRESETS))
def test_suspect_is_retried_for_three_to_seven_days_under_each_preset(preset):
    options = SendingOptions(**schedules.resolve({}, preset))
    policy, rng = RetryPolicy.of(options, options.max_attempts), Random(1)
    waits = [
        crashes.backoff_after_lease_expiry(policy, expiries=n, crashes=n, random=rng)
        for n in range(40)
    ]
    assert timedelta(days=3) <= sum(waits[: waits.index(None)], timedelta()) < timedelta(days=7)


@pytest.mark.parametrize("proof", ["late write", "heartbeat", "its own reaper"])
def test_expired_lease_of_a_live_worker_does_not_count_as_a_crash(db, proof, keyring):
    (id_,) = make_deliveries(db, make_subscription(db))
    workers = Crashes(db)
    for n in range(1, crashes.MAX_EXPIRIES_BEFORE_BACKOFF + 2):
        holder = {"heartbeat": "w", "its own reaper": "r"}.get(proof)
        (held,) = workers.lose(holder=holder)
        if proof == "late write":
            assert settle(db, held.lease, Cause.SUCCEED) == (False, True)
        elif proof == "heartbeat":
            report_worker(db, keyring)
        assert (wait_of(row_of(db, id_)) > 0) == (n > crashes.MAX_EXPIRIES_BEFORE_BACKOFF)


def test_the_time_without_a_worker_is_given_back_to_the_schedule(db):
    (id_,) = make_deliveries(db, make_subscription(db, retry_preset="three-days"))
    attempt_claimed(db, *claim(db))
    pass_time(db, 4 * 86400)
    reclaim_expired_leases(db, worker_id="r")
    row = row_of(db, id_)
    assert (row["current_state"], row["first_attempt_at"]) == ("RETRIED", row["updated_at"])


def test_first_failure_time_is_unchanged_when_the_retry_schedule_shifts(db):
    make_deliveries(db, make_subscription(db))
    times = []
    for _ in range(2):
        (held,) = claim(db)
        times += [row.now for row in attempt_claimed(db, held).values()]
        settle(db, held.lease, Cause.RETRY, status=503, error=ErrorClass.HTTP_5XX)
        pass_time(db, AWAY)
    (cause,) = read_ranked_failure_causes(db, DeliveryFilter(), DeadGroups([])).rows
    assert cause.first_failure_at == times[0]


def test_a_group_of_suspects_halves_with_each_crash(db):
    sub = make_subscription(db)
    make_deliveries(db, sub, 200, lane=2)
    for expiries, size in enumerate((64, 32, 16, 8, 4, 2, 1, 1), start=2):
        db.execute("UPDATE webhook_deliveries SET expiries = %s", (expiries,))
        assert len(claim(db)) == size
