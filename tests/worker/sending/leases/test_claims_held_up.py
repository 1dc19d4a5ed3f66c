"""Claims get past rows that are refused or locked, and live deliveries get past a backlog."""

from datetime import timedelta

import psycopg
import pytest

from fencepost.deliveries.states import Cause
from fencepost.store.sending.leases import (
    INITIAL_CLAIM_CURSOR,
    FreeWorkerCapacity,
    claim_due_deliveries,
)
from fencepost.store.sending.refused_rows import read_refused_row_groups
from fencepost.worker.sending.claim import SubscriptionBacklogTracker
from support.factories import make_deliveries, make_subscription, pass_time, publish
from support.transitions import LEASE, attempt_claimed, claim, settle

IN_TURN = "fencepost_now() - interval '1 hour' + n * interval '1 second'"
LIMITS = [{}, {"max_in_flight": 10}, {"rate_limit_per_second": 20}]


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


def ids(claims):
    return {one.lease.delivery_id for one in claims}


def refuse(db, condition, timing=""):
    db.execute(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;"
        f"CREATE CONSTRAINT TRIGGER refuse AFTER UPDATE ON webhook_deliveries {timing}"
        f" FOR EACH ROW WHEN (new.{condition}) EXECUTE FUNCTION refuse()"
    )


def make_ordered(db, count):
    sub = make_subscription(db, ordered=True)
    made = sorted(make_deliveries(db, sub, count, due=IN_TURN))
    db.execute("UPDATE webhook_deliveries SET is_ordered = true WHERE subscription_id = %s", (sub,))
    return made


@pytest.mark.parametrize(
    ("limit", "lane", "timing"),
    [*((limit, 0, "") for limit in LIMITS), ({}, 1, "INITIALLY DEFERRED"), ({}, 2, "")],
)
def test_a_refused_delivery_is_set_aside_and_the_others_are_claimed(db, limit, lane, timing):
    sub = make_subscription(db, **limit)
    (bad,) = make_deliveries(db, sub, lane=lane, due=IN_TURN)
    good = make_deliveries(db, sub, 3) + make_deliveries(db, make_subscription(db))
    refuse(db, f"id = '{bad}'", timing)
    pass_time(db, 1)
    assert ids(claim(db)) == set(good)
    (noted,) = read_refused_row_groups(db)
    assert (noted.step, noted.error, noted.count, noted.example) == ("claim", "no", 1, bad)
    db.execute("DROP FUNCTION refuse CASCADE")
    assert claim(db) == ()
    pass_time(db, 10)
    assert ids(claim(db)) == {bad}


def test_an_ordered_subscription_waits_for_its_refused_head(db):
    head, _ = make_ordered(db, 2)
    others = make_deliveries(db, make_subscription(db))
    refuse(db, f"id = '{head}'")
    assert ids(claim(db)) == set(others)
    db.execute("DROP FUNCTION refuse CASCADE")
    assert claim(db) == ()
    pass_time(db, 10)
    assert ids(claim(db)) == {head}


def test_cursor_moves_past_a_subscription_whose_rows_are_all_refused(db):
    bad, good = sorted(make_subscription(db) for _ in range(2))
    make_deliveries(db, bad, 10)
    others = make_deliveries(db, good, 2)
    refuse(db, f"subscription_id = '{bad}'")
    cursor = INITIAL_CLAIM_CURSOR
    for expected in ([], others):
        found = claim_due_deliveries(
            db, worker_id="a", lease=LEASE, room=FreeWorkerCapacity(2, 2), cursor=cursor
        )
        assert ids(found.claimed) == set(expected)
        cursor = found.cursor


def test_locked_delivery_uses_no_slot_and_blocks_only_an_ordered_queue(db, superuser_url):
    head, _ = make_ordered(db, 2)
    sub = make_subscription(db, max_in_flight=5)
    locked = [head, *make_deliveries(db, sub)]
    replays = make_deliveries(db, sub, 5, lane=1)
    with psycopg.connect(superuser_url) as other:
        other.execute("SELECT FROM webhook_deliveries WHERE id = ANY (%s) FOR UPDATE", (locked,))
        assert ids(claim(db)) == set(replays)


class Worker:
    """Claims up to ten deliveries every two seconds, and ends them."""

    def __init__(self, db):
        self.db, self.seconds = db, 0
        self.backlogs = SubscriptionBacklogTracker(lambda: self.seconds)

    def wait(self, seconds):
        self.seconds += seconds
        pass_time(self.db, self.seconds)

    def work(self, cause=Cause.REFUSE, **more):
        self.wait(2)
        live = self.backlogs.find_live_delivery_starts(self.db)
        found = claim_due_deliveries(
            self.db, worker_id="a", lease=LEASE, room=FreeWorkerCapacity(64, 10), live=live
        )
        self.backlogs.record_claim_result(found)
        if cause is Cause.RETRY:
            attempt_claimed(self.db, *found.claimed)
        for one in found.claimed:
            settle(self.db, one.lease, cause, **more)
        return ids(found.claimed)


def resumed(db, sub, _worker):
    make_deliveries(db, sub, 40, due="fencepost_now()")
    db.execute("UPDATE webhook_subscriptions SET resumed_at = fencepost_now()")


def retried(db, sub, worker, cause=Cause.RETRY):
    make_deliveries(db, sub, 40, due="fencepost_now()")
    for seconds in (6, 4, 2, 0):
        worker.work(cause, delay=timedelta(seconds=seconds))


def given_back(db, sub, worker):
    retried(db, sub, worker, Cause.RELEASE)


def worker_away(db, sub, worker):
    make_deliveries(db, sub, 40, due="fencepost_now()")
    worker.wait(60)


def left_in_the_outbox(db, sub, worker):
    events = publish(db, "invoice.paid", 40)
    worker.wait(60)
    worker.work()
    for event in events:
        make_deliveries(db, sub, event_id=event, due="fencepost_now()")


@pytest.mark.parametrize(
    ("pile_up", "limit"),
    [
        *((resumed, limit) for limit in LIMITS),
        *((way, LIMITS[2]) for way in (retried, given_back, worker_away, left_in_the_outbox)),
    ],
)
def test_live_deliveries_keep_four_fifths_and_a_backlog_gets_the_rest(db, pile_up, limit):
    sub, worker = make_subscription(db, **limit), Worker(db)
    worker.work()
    pile_up(db, sub, worker)
    assert [len(worker.work()) for _ in range(2)] == [10, 10]
    live = set(make_deliveries(db, sub, 19, due="fencepost_now()"))
    rounds = [worker.work() for _ in range(4)]
    shares = [(len(got & live), len(got - live)) for got in rounds]
    assert shares == [(8, 2), (8, 2), (3, 7), (0, 9)]
    worker.work()
    assert worker.backlogs.find_live_delivery_starts(db) == {}


def test_a_backlog_alone_is_claimed_oldest_first(db):
    old, worker = make_deliveries(db, make_subscription(db), 30, due=IN_TURN), Worker(db)
    assert [worker.work() for _ in range(3)] == [set(old[n : n + 10]) for n in (0, 10, 20)]


def test_nothing_overtakes_the_backlog_of_an_ordered_subscription(db):
    made, worker = make_ordered(db, 3), Worker(db)
    assert worker.work() == {made[0]}
    db.execute(
        "UPDATE webhook_deliveries SET next_attempt_at = fencepost_now() WHERE id = %s", made[2:]
    )
    assert [worker.work(), worker.work()] == [{made[1]}, {made[2]}]
