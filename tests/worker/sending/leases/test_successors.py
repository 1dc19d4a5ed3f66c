"""A success under a limit leases the next delivery, unless a claim would decide otherwise."""

import random
from contextlib import closing
from unittest.mock import patch

import psycopg
import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import Cause, State
from fencepost.models import AttemptResult, Replay
from fencepost.store.configuration.subscriptions import rotate_signing_secret
from fencepost.store.sending import bulk, holds
from fencepost.store.sending.leases import FirstLiveDeliveryPosition
from fencepost.store.sending.replays import draft_replay
from fencepost.store.sending.settlements import LeaseOutcome
from fencepost.store.sending.successors import record_successes_and_lease_successors
from fencepost.worker.loop import ReconnectingDbConnection, StepLoopThread
from support.factories import make_deliveries, make_subscription, refuse, subscribe
from support.invariants import check
from support.transitions import LEASE, attempt_claimed, claim, settle
from support.workers import SteppedWorker

OK = AttemptResult(200)
LIMITS = {
    "order": "UPDATE webhook_subscriptions SET ordered = true",
    "operator": "UPDATE webhook_subscriptions SET max_in_flight = 1",
    "customer": "UPDATE webhook_subscriptions SET customer_max_in_flight = 1",
    "tenant": "UPDATE webhook_tenants SET max_in_flight = 1",
}


def limited(db, limit):
    db.execute("INSERT INTO webhook_tenants (id) VALUES ('acme')")
    sub = make_subscription(db, tenant="acme")
    make_deliveries(db, sub, 4, due="fencepost_now() - interval '1 minute' + n * interval '1 s'")
    db.execute(LIMITS[limit])
    return sub


def start(db):
    claims = claim(db)
    attempt_claimed(db, *claims)
    return claims


def succeed(db, ending, **options):
    """Return the ids of the successors."""
    success = LeaseOutcome(ending.lease, State.ATTEMPTED, Cause.SUCCEED, status=200)
    found = record_successes_and_lease_successors(
        db, [success], worker_id="a", lease=LEASE, **options
    )
    assert found.ended == {ending.lease}
    return [each.lease.delivery_id for each in found.claimed]


@pytest.mark.parametrize("limit", LIMITS)
def test_a_successor_is_what_a_claim_would_lease_and_leaves_no_room(db, limit):
    limited(db, limit)
    (first,) = start(db)
    with db.transaction(force_rollback=True):
        settle(db, first.lease, Cause.SUCCEED)
        expected = [each.lease.delivery_id for each in claim(db)]
    assert succeed(db, first) == expected != []
    assert claim(db, "b") == ()
    waits = db.execute(
        "SELECT detail ->> 'waited_for', detail ? 'tenant_wait' FROM webhook_delivery_attempts"
        " WHERE delivery_id = %s AND state = 'LEASED'",
        expected,
    )
    assert waits.fetchall() == [("order" if limit == "order" else "slot", limit == "tenant")]


OBSTACLES = {
    "a pause": "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'x'",
    "a removal": "UPDATE webhook_subscriptions SET removed_at = fencepost_now()",
    "a tenant's pause": "UPDATE webhook_tenants SET paused_reason = 'x'",
    "a rate": "UPDATE webhook_subscriptions SET customer_rate_limit_per_second = 1",
    "a tenant's rate": "UPDATE webhook_tenants SET rate_limit_per_second = 1",
    "a later due time": "UPDATE webhook_deliveries SET next_attempt_at = now() + interval '1 hour'",
    "a hold": lambda db, _: holds.add_hold(db, ["*"], "x", actor="dana"),
    "a test": lambda db, sub: make_deliveries(db, sub, event_type="fencepost.test"),
    "a suspect": lambda db, sub: make_deliveries(db, sub, lane=2),
}


@pytest.mark.parametrize("limit", ["order", "tenant"])
@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_no_successor_is_leased_past(db, limit, obstacle):
    sub = limited(db, limit)
    (first,) = start(db)
    change = OBSTACLES[obstacle]
    if callable(change):
        change(db, sub)
    else:
        db.execute(change)
    assert succeed(db, first) == []


def test_no_successor_is_leased_in_the_wrong_environment(db):
    limited(db, "order")
    assert succeed(db, *start(db), environment="staging") == []


@pytest.mark.parametrize("limit", LIMITS)
def test_a_limit_that_was_lowered_is_reached_before_any_successor(db, limit):
    limited(db, "operator")
    db.execute("UPDATE webhook_subscriptions SET max_in_flight = 2")
    first, second = start(db)
    db.execute(LIMITS[limit])
    assert succeed(db, first) == []
    assert len(succeed(db, second)) == 1


def test_a_success_that_is_fenced_out_has_no_successor(db):
    limited(db, "order")
    (first,) = start(db)
    success = LeaseOutcome(first.lease, State.ATTEMPTED, Cause.SUCCEED)
    found = record_successes_and_lease_successors(db, [success], worker_id="b", lease=LEASE)
    assert (found.ended, found.claimed) == (set(), [])


@pytest.mark.parametrize("id_prefix", ["0", "f"])
def test_subscriptions_under_one_tenants_limit_are_left_to_take_turns(db, id_prefix):
    limited(db, "tenant")
    (first,) = start(db)
    (other,) = db.execute(
        "INSERT INTO webhook_subscriptions"
        " (id, name, tenant, endpoint_sealed, endpoint_origin, endpoint_masked)"
        " VALUES (rpad(%s, 32, '0')::uuid, 'other', 'acme', '', 'x', 'x') RETURNING id",
        (id_prefix,),
    ).fetchone()
    make_deliveries(db, other)
    assert succeed(db, first) == []


def test_new_events_get_four_of_five_successors_and_replays_the_fifth(db):
    sub = limited(db, "operator")
    (first,) = start(db)
    (new,) = make_deliveries(db, sub)
    (replayed,) = make_deliveries(db, sub, lane=1)
    ((due_at,),) = db.execute(
        "SELECT next_attempt_at FROM webhook_deliveries WHERE id = %s", (new,)
    )
    chosen = []
    for turn in range(5):
        with db.transaction(force_rollback=True):
            live = {sub: FirstLiveDeliveryPosition(due_at, 0)}
            chosen += succeed(db, first, turn=turn, live=live)
    assert chosen == [new] * 4 + [replayed]


# A whole worker


class Site:
    def __init__(self, conn, make_worker, sub):
        self.conn, self.sub = conn, sub
        self.requests = []
        self.worker = make_worker(self.requests.append)

    def start(self, count, limit="order"):
        self.conn.execute(LIMITS[limit])
        self.events = [
            str(
                self.conn.execute(
                    "SELECT webhook_publish('a.b', '{}', tenant => 'acme')"
                ).fetchone()[0]
            )
            for _ in range(count)
        ]
        for step in ("heartbeat", "fanout", "claim", "claim"):
            self.worker.steps[step]()

    def answer(self, reply=OK):
        (lease,) = self.worker.transport.open
        self.worker.transport.answer(lease, reply)
        self.worker.steps["settle"]()

    @property
    def sent(self):
        return [dict(request.headers)["webhook-id"] for request in self.requests]


@pytest.fixture
def site(db_url, superuser_url, settings, endpoint_keyring, clock, monkeypatch):
    monkeypatch.setattr("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0)
    with (
        psycopg.connect(superuser_url, autocommit=True) as conn,
        closing(ReconnectingDbConnection(db_url, name="test")) as link,
    ):
        conn.execute("INSERT INTO webhook_tenants (id) VALUES ('acme')")
        sub, _ = subscribe(conn, endpoint_keyring, "http://127.0.0.1/", tenant="acme")
        chosen = settings(db_url)
        yield Site(
            conn,
            lambda on_request: SteppedWorker(
                chosen, link, name="w", clock=clock, rng=random.Random(1), on_request=on_request
            ),
            sub,
        )
        check(conn)


@pytest.mark.parametrize("limit", LIMITS)
def test_a_delivery_under_a_limit_takes_two_statements_and_wakes_no_claim(site, limit):
    site.start(8, limit)
    site.answer()  # reads the endpoint
    with (
        patch.object(
            psycopg.Cursor, "execute", autospec=True, side_effect=psycopg.Cursor.execute
        ) as execute,
        patch.object(StepLoopThread, "wake") as wake,
    ):
        for _ in range(6):
            site.answer()
    assert (execute.call_count, wake.call_count) == (12, 0)
    with patch.object(StepLoopThread, "wake") as wake:
        site.answer()
    assert wake.called
    assert site.sent == site.events
    assert site.worker.in_flight.slots_used == 0


def test_a_worker_that_is_short_of_slots_leaves_them_to_claims(site):
    site.start(2)
    site.worker.in_flight.concurrency = 1
    site.answer()
    assert site.sent == site.events[:1]


def test_a_stopping_worker_leases_no_successor(site):
    site.start(2)
    site.worker.stop_claiming()
    site.answer()
    assert site.conn.execute("SELECT sum(fencing_token) FROM webhook_deliveries").fetchone() == (1,)
    assert site.worker.in_flight.slots_used == 0


def test_a_successor_is_signed_with_a_secret_that_was_added_meanwhile(site, endpoint_keyring):
    site.start(3)
    site.answer()
    with site.conn.transaction():
        rotate_signing_secret(site.conn, endpoint_keyring, site.sub, actor="dana")
    site.answer()
    signatures = [dict(each.headers)["webhook-signature"].split() for each in site.requests]
    assert [len(each) for each in signatures] == [1, 1, 2]


def test_a_successor_that_the_database_refuses_does_not_hold_up_the_success(site):
    site.start(2)
    refuse(site.conn, "UPDATE ON webhook_deliveries", "NEW.current_state = 'LEASED'")
    site.answer()
    states = site.conn.execute("SELECT current_state FROM webhook_deliveries ORDER BY position")
    assert states.fetchall() == [("DELIVERED",), ("ENCRYPTED",)]
    assert site.worker.in_flight.slots_used == 0


def test_no_successor_overtakes_what_a_replay_has_yet_to_hand_over(site):
    site.start(3)
    site.answer(AttemptResult(422))
    site.worker.steps["claim"]()
    with site.conn.transaction():
        draft = draft_replay(
            site.conn, DeliveryFilter(state=(State.DLQ,)), reason="x", actor="dana"
        )
        bulk.start_action(site.conn, Replay, draft.id, actor="dana")
    site.answer()
    assert site.sent == site.events[:2]
