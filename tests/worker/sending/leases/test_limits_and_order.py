"""Claims enforce max_in_flight, rate limits and ordering across all workers."""

import random
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries.states import Cause, State
from fencepost.store.history.deliveries import replay_delivery
from fencepost.store.sending.leases import (
    ClaimedDelivery,
    ClaimResult,
    FreeWorkerCapacity,
    claim_due_deliveries,
    reclaim_expired_leases,
    record_attempt_starts,
)
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from support.factories import make_deliveries, make_subscription, pass_time
from support.waiting import eventually

LEASE = timedelta(seconds=30)


def claim(
    db: Connection[Any], worker: str = "a", *, slots: int = 100, share: int = 100
) -> ClaimResult:
    return claim_due_deliveries(
        db, worker_id=worker, lease=LEASE, room=FreeWorkerCapacity(slots=slots, share=share)
    )


def finish(
    db: Connection[Any], one: ClaimedDelivery, cause: Cause = Cause.SUCCEED, **more: Any
) -> None:
    worker = one.lease.worker_id
    record_attempt_starts(db, [(one.lease, "u", 1)], worker_id=worker, lease=LEASE)
    if cause is Cause.RETRY:
        more.setdefault("delay", timedelta(hours=1))
    if cause is Cause.REJECT:
        more.setdefault("reason", "test")
    (row,) = record_lease_outcomes(
        db, [LeaseOutcome(one.lease, State.ATTEMPTED, cause, **more)], worker_id=worker
    )
    assert row.settled


def in_order(db: Connection[Any], sub: UUID, count: int) -> list[UUID]:
    """Make deliveries of an ordered subscription, in this order."""
    ids = [make_deliveries(db, sub)[0] for _ in range(count)]
    for place, id_ in enumerate(ids):
        db.execute(
            "UPDATE webhook_deliveries SET position = %s, is_ordered = true WHERE id = %s",
            (place, id_),
        )
    return ids


def ids(found: ClaimResult) -> list[UUID]:
    return [one.lease.delivery_id for one in found.claimed]


def test_max_in_flight_holds_over_all_workers(db: Connection[Any]) -> None:
    sub = make_subscription(db, max_in_flight=3)
    make_deliveries(db, sub, 10)
    first = claim(db, "a")
    assert len(first.claimed) == 3
    assert first.kept_back == {sub: "slot"}
    assert claim(db, "b").claimed == ()
    finish(db, first.claimed[0])
    assert len(claim(db, "b").claimed) == 1
    assert claim(db, "a").claimed == ()


def test_expired_lease_counts_towards_max_in_flight_until_reclaimed(db: Connection[Any]) -> None:
    sub = make_subscription(db, max_in_flight=1)
    make_deliveries(db, sub, 2)
    assert len(claim(db, "a").claimed) == 1
    pass_time(db, 31)
    assert claim(db, "b").claimed == ()
    reclaim_expired_leases(db, worker_id="b")
    assert len(claim(db, "b").claimed) == 1


@pytest.mark.slow
@pytest.mark.parametrize("rate", [5, 50, 500])
@pytest.mark.parametrize("workers", [1, 2, 4])
def test_a_rate_holds_in_any_ten_seconds_over_all_workers(superuser_url, request, rate, workers):
    # In the shared database, the plan would depend on statistics that other tests left behind.
    db = psycopg.connect(superuser_url, autocommit=True)
    request.addfinalizer(db.close)
    sub = make_subscription(db, rate_limit_per_second=rate)
    make_deliveries(db, sub, rate * 45)
    chance, starts = random.Random(rate * workers), []
    began = last = claim(db, slots=1).now
    # A clock that reads a setting: with stop_time, each of a thousand claims is planned again.
    db.execute(
        "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE"
        " RETURN current_setting('test.now')::timestamptz;"
        " ANALYZE webhook_deliveries; SET plan_cache_mode = force_generic_plan"
    )
    while last - began < timedelta(seconds=30):
        # A worker claims when it was told to, or a little later.
        db.execute("SELECT set_config('test.now', %s, false)", (last.isoformat(),))
        found = claim(db, f"w{chance.randrange(workers)}", slots=200)
        starts += [(last - began).total_seconds()] * len(found.claimed)
        wait = found.ready_in or (0.0 if found.claimed else 0.25)
        last += timedelta(seconds=min(0.25, max(0.02, wait)) * chance.uniform(1, 1.2))
    for begin in range(2, 20):
        seen = sum(begin <= start < begin + 10 for start in starts)
        assert 0.9 * rate * 10 <= seen <= 1.1 * rate * 10


def test_rate_limited_delivery_records_rate_as_its_wait_reason(db: Connection[Any]) -> None:
    sub = make_subscription(db, rate_limit_per_second=1)
    make_deliveries(db, sub, 3)
    found = claim(db)
    assert found.kept_back == {sub: "rate"}
    assert found.ready_in is not None
    assert 0 < found.ready_in <= 1
    pass_time(db, 1.01)
    waited = {sub: ("rate", found.now)}
    (one,) = claim_due_deliveries(
        db, worker_id="a", lease=LEASE, room=FreeWorkerCapacity(slots=9, share=9, waited=waited)
    ).claimed
    row = db.execute(
        "SELECT detail ->> 'waited_for' FROM webhook_delivery_attempts"
        " WHERE delivery_id = %s AND state = 'LEASED'",
        (one.lease.delivery_id,),
    ).fetchone()
    assert row == ("rate",)


def test_limits_of_one_subscription_do_not_slow_another(db: Connection[Any]) -> None:
    limited = make_subscription(db, max_in_flight=1, rate_limit_per_second=1)
    free = make_subscription(db)
    make_deliveries(db, limited, 5)
    make_deliveries(db, free, 5)
    found = claim(db).claimed
    assert sum(one.subscription_id == free for one in found) == 5
    assert sum(one.subscription_id == limited for one in found) == 1


def test_concurrent_claims_do_not_exceed_max_in_flight(db_url: str) -> None:
    with psycopg.connect(db_url) as a, psycopg.connect(db_url) as b:
        sub = make_subscription(a, max_in_flight=2)
        make_deliveries(a, sub, 10)
        a.commit()
        assert len(claim(a, "a").claimed) == 2
        assert claim(b, "b").claimed == ()  # the flow row is locked
        a.commit()
        assert claim(b, "b").claimed == ()  # and now the limit is reached


def test_claim_with_a_stale_snapshot_does_not_exceed_max_in_flight(superuser_url: str) -> None:
    """The claim's snapshot lacks the leases that another worker has taken since."""
    with (
        psycopg.connect(superuser_url, autocommit=True) as db,
        psycopg.connect(superuser_url, application_name="early") as early,
        ThreadPoolExecutor() as pool,
    ):
        make_deliveries(db, make_subscription(db, max_in_flight=2), 10)
        db.execute(
            "CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE plpgsql AS $$"
            " BEGIN IF current_setting('application_name') = 'early' THEN"
            " PERFORM pg_advisory_xact_lock(1); END IF; RETURN clock_timestamp(); END $$"
        )
        db.execute("SELECT pg_advisory_lock(1)")
        found = pool.submit(claim, early, "a")
        waits = (
            "SELECT FROM pg_stat_activity WHERE application_name = 'early'"
            " AND datname = current_database() AND wait_event = 'advisory'"
        )
        eventually(lambda: db.execute(waits).fetchone() is not None)
        assert len(claim(db, "b").claimed) == 2
        db.execute("SELECT pg_advisory_unlock(1)")
        assert found.result().claimed == ()


def test_an_ordered_subscription_goes_one_at_a_time_in_order(db: Connection[Any]) -> None:
    sub = make_subscription(db, ordered=True)
    first, second, third = in_order(db, sub, 3)
    for expected in (first, second, third):
        found = claim(db)
        assert ids(found) == [expected]
        assert claim(db, "b").claimed == ()
        finish(db, found.claimed[0])
    assert claim(db).claimed == ()


def test_ordered_delivery_waits_while_a_later_delivery_is_in_flight(db: Connection[Any]) -> None:
    sub = make_subscription(db, ordered=True)
    first, second = in_order(db, sub, 2)
    db.execute("UPDATE webhook_deliveries SET position = 9 WHERE id = %s", (first,))
    (held,) = claim(db).claimed
    assert held.lease.delivery_id == second
    db.execute("UPDATE webhook_deliveries SET position = 0 WHERE id = %s", (first,))
    assert claim(db, "b").claimed == ()
    finish(db, held)
    assert ids(claim(db)) == [first]


def test_waiting_retry_blocks_an_ordered_queue_but_a_dead_letter_does_not(
    db: Connection[Any],
) -> None:
    sub = make_subscription(db, ordered=True)
    first, second = in_order(db, sub, 2)
    finish(db, claim(db).claimed[0], Cause.RETRY)
    found = claim(db)
    assert found.claimed == ()
    assert found.kept_back == {sub: "order"}
    pass_time(db, 3601)
    found = claim(db)
    assert ids(found) == [first]
    finish(db, found.claimed[0], Cause.REJECT)
    assert ids(claim(db)) == [second]


def test_a_replayed_dead_letter_re_enters_at_its_old_place(db: Connection[Any]) -> None:
    sub = make_subscription(db, ordered=True)
    first, second, third = in_order(db, sub, 3)
    finish(db, claim(db).claimed[0], Cause.REJECT)
    held = claim(db).claimed[0]
    assert held.lease.delivery_id == second
    db.execute(
        "INSERT INTO webhook_events (id, event_type, content_type, payload_bytes, node)"
        " SELECT event_id, event_type, 'text/plain', 1, 'n' FROM webhook_deliveries"
    )
    replay_delivery(db, first, actor="dana", reason="repaired")
    assert claim(db).claimed == ()
    finish(db, held)
    found = claim(db)
    assert ids(found) == [first]
    finish(db, found.claimed[0])
    assert ids(claim(db)) == [third]


@pytest.mark.parametrize("limit", ["max_in_flight", "rate_limit_per_second"])
def test_lone_suspect_of_a_limited_subscription_is_claimed(db, limit):
    make_deliveries(db, make_subscription(db, **{limit: 2}), 1, lane=2)
    (suspect,) = claim(db).claimed
    assert suspect.is_suspect


def test_ordered_suspect_waits_for_a_worker_that_may_take_suspects(db: Connection[Any]) -> None:
    sub = make_subscription(db, ordered=True)
    first, _ = in_order(db, sub, 2)
    db.execute("UPDATE webhook_deliveries SET lane = 2 WHERE id = %s", (first,))
    room = FreeWorkerCapacity(slots=9, share=9, may_take_suspect=False)
    assert claim_due_deliveries(db, worker_id="a", lease=LEASE, room=room).claimed == ()
    (one,) = claim(db).claimed
    assert one.is_suspect


def test_changing_ordered_applies_to_waiting_deliveries(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    made = make_deliveries(db, sub, 3)
    db.execute("UPDATE webhook_subscriptions SET ordered = true WHERE id = %s", (sub,))
    assert len(ids(claim(db))) == 1
    db.execute("UPDATE webhook_subscriptions SET ordered = false WHERE id = %s", (sub,))
    assert len(ids(claim(db))) == len(made) - 1
    assert db.execute("SELECT count(*) FROM webhook_flows").fetchone() == (0,)


def test_a_removed_ordered_subscription_is_emptied_without_order(db: Connection[Any]) -> None:
    sub = make_subscription(db, ordered=True)
    in_order(db, sub, 5)
    db.execute(
        "UPDATE webhook_subscriptions SET removed_at = fencepost_now() WHERE id = %s", (sub,)
    )
    assert len(claim(db).claimed) == 5
