"""Concurrent and repeated claims, heartbeats and outcome writes."""

import random
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries.states import Cause, State
from fencepost.models import ErrorClass, Lease
from fencepost.store.sending.leases import (
    INITIAL_CLAIM_CURSOR,
    ClaimedDelivery,
    ClaimResult,
    FreeWorkerCapacity,
    claim_due_deliveries,
    reclaim_expired_leases,
    renew_leases,
)
from fencepost.store.sending.settlements import (
    LeaseOutcome,
    OutcomeWriteResult,
    pause_after_410_gone,
    record_lease_outcomes,
)
from fencepost.worker.sending.in_flight import LeaseRegistry
from support.factories import make_deliveries, make_subscription, pass_time, trail
from support.transitions import LEASE, attempt_claimed, claim, fenced


def failed(lease: Lease, **more: Any) -> LeaseOutcome:
    """The outcome of a request that may be tried again in 15 s."""
    told: dict[str, Any] = {"status": 503, "error": ErrorClass.HTTP_5XX, **more}
    return LeaseOutcome(lease, State.ATTEMPTED, Cause.RETRY, delay=timedelta(seconds=15), **told)


def delivered(lease: Lease) -> LeaseOutcome:
    return LeaseOutcome(lease, State.ATTEMPTED, Cause.SUCCEED, status=200, latency_ms=1)


def settle(db: Connection[Any], *settlements: LeaseOutcome) -> list[OutcomeWriteResult]:
    return record_lease_outcomes(db, settlements, worker_id=settlements[0].lease.worker_id)


# fairness


class Traffic:
    """A worker's claims, with as many slots free each time as the test says."""

    def __init__(self, db: Connection[Any], *, share: int) -> None:
        self._db, self._share = db, share
        self._cursor, self._chance = INITIAL_CLAIM_CURSOR, random.Random(1)

    def claim(self, slots: int) -> Sequence[ClaimedDelivery]:
        found = claim_due_deliveries(
            self._db,
            worker_id="a",
            lease=LEASE,
            room=FreeWorkerCapacity(slots=slots, share=self._share),
            cursor=self._cursor,
            turn=self._chance.randrange(5),
        )
        self._cursor = found.cursor
        return found.claimed


@pytest.mark.parametrize("slots", [1, 4, 8])
def test_no_subscription_starves_when_several_have_a_backlog(
    db: Connection[Any], slots: int
) -> None:
    """Slots come free a few at a time: the first subscription scanned must not get them all."""
    subs = [make_subscription(db) for _ in range(4)]
    for sub in subs:
        make_deliveries(db, sub, 200)
    traffic = Traffic(db, share=32)
    got = Counter(one.subscription_id for _ in range(20) for one in traffic.claim(slots))
    assert set(got) == set(subs)
    assert max(got.values()) - min(got.values()) <= 2 * slots


@pytest.mark.slow
def test_replays_get_their_share_when_only_one_slot_is_free(db: Connection[Any]) -> None:
    subs = [make_subscription(db) for _ in range(5)]
    lanes: dict[UUID, int] = {}
    for sub in subs:
        for lane in (0, 1):
            lanes |= dict.fromkeys(make_deliveries(db, sub, 100, lane=lane), lane)
    traffic = Traffic(db, share=32)
    got: Counter[tuple[UUID, int]] = Counter()
    for _ in range(200):
        got.update((one.subscription_id, lanes[one.lease.delivery_id]) for one in traffic.claim(1))
    for sub in subs:
        live, replays = got[sub, 0], got[sub, 1]
        assert live + replays >= 30
        assert replays >= (live + replays) // 12
        assert live >= replays


def test_a_suspect_is_part_of_its_subscriptions_share(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    make_deliveries(db, sub, 5)
    make_deliveries(db, sub, lane=2)
    assert len(claim(db, slots=10, share=2)) == 2


# one delivery, two leases of one process


def twice(db: Connection[Any]) -> tuple[Lease, Lease]:
    """One process holds a delivery under two tokens: it reclaimed its own expired lease."""
    make_deliveries(db, make_subscription(db))
    (old,) = claim(db)
    attempt_claimed(db, old)
    pass_time(db, 31)
    reclaim_expired_leases(db, worker_id="a")
    (new,) = claim(db)
    attempt_claimed(db, new)
    return old.lease, new.lease


def test_heartbeat_reports_only_the_older_lease_of_a_delivery_as_lost(db: Connection[Any]) -> None:
    old, new = twice(db)
    assert renew_leases(db, [old, new], worker_id="a", lease=LEASE) == {old}


def test_marking_a_lease_lost_keeps_the_newer_lease_of_its_delivery() -> None:
    registry = LeaseRegistry(concurrency=4, share=4, backlog=4, clock=lambda: 0.0)
    id_, sub = uuid4(), uuid4()
    old, new = (
        ClaimedDelivery(Lease(id_, "a", token), uuid4(), "x", sub, 0, 0, 5, None, is_suspect=False)
        for token in (1, 2)
    )
    now = datetime(2026, 11, 30, tzinfo=UTC)
    found = ClaimResult(
        (old, new),
        now,
        visited=1,
        cursor=INITIAL_CLAIM_CURSOR,
        kept_back={},
        ready_in=None,
        due_in=None,
    )
    registry.register_claim_and_limit_hits(found, until=9)
    assert registry.mark_leases_lost([old.lease]) == [old.lease]
    assert registry.leases_to_renew() == [new.lease]


def test_batch_fences_the_stale_outcome_and_writes_the_current_outcome(db: Connection[Any]) -> None:
    old, new = twice(db)
    first, second = settle(db, delivered(old), delivered(new))
    assert (first.settled, first.fenced) == (False, True)
    assert (second.settled, second.fenced) == (True, False)
    assert fenced(db) == [("a", 1, "DELIVERED")]


@pytest.mark.parametrize("cause", [Cause.RETRY, Cause.EXHAUST])
def test_late_outcome_is_fenced_after_a_worker_reclaimed_its_own_lease(
    db: Connection[Any], cause: Cause
) -> None:
    (id_,) = make_deliveries(
        db, make_subscription(db), max_attempts=1 if cause is Cause.EXHAUST else 5
    )
    (old,) = claim(db)
    attempt_claimed(db, old)
    pass_time(db, 31)
    reclaim_expired_leases(db, worker_id="a")
    late = (
        failed(old.lease)
        if cause is Cause.RETRY
        else LeaseOutcome(old.lease, State.ATTEMPTED, cause, reason="x", error=ErrorClass.TIMEOUT)
    )
    told = trail(db, id_)
    (row,) = settle(db, late)
    assert (row.settled, row.fenced) == (False, True)
    assert trail(db, id_) == told
    assert len(fenced(db)) == 1
    # A repeat, as after a lost database response, records no second fenced write.
    settle(db, late)
    assert len(fenced(db)) == 1


def test_c22_duplicate_outcome_in_a_batch_does_not_fail_the_batch(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    ids = make_deliveries(db, sub, 3)
    claims = claim(db)
    attempt_claimed(db, *claims)
    some = [delivered(one.lease) for one in claims]
    rows = settle(db, some[0], *some)
    assert all(row.settled for row in rows)
    for id_ in ids:
        assert trail(db, id_)[-2:] == ["ATTEMPTED", "DELIVERED"]
    assert fenced(db) == []


def test_deliveries_of_a_removed_subscription_are_claimed_before_due(db: Connection[Any]) -> None:
    sub, other = make_subscription(db), make_subscription(db)
    later = "fencepost_now() + interval '20 hours'"
    ids = {make_deliveries(db, sub, due=later, lane=lane)[0] for lane in (0, 1, 2)}
    make_deliveries(db, other, due=later)
    assert claim(db) == ()
    db.execute(
        "UPDATE webhook_subscriptions SET removed_at = fencepost_now() WHERE id = %s", (sub,)
    )
    assert {one.lease.delivery_id for one in claim(db)} == ids


# locked subscriptions


def test_a_locked_subscription_holds_up_no_outcome_and_is_paused_afterwards(db_url: str) -> None:
    with psycopg.connect(db_url, autocommit=True) as conn, psycopg.connect(db_url) as operator:
        conn.execute("SET lock_timeout = '2s'")
        gone, well = make_subscription(conn), make_subscription(conn)
        make_deliveries(conn, gone)
        make_deliveries(conn, well)
        claims = claim(conn)
        attempt_claimed(conn, *claims)
        operator.execute("SELECT FROM webhook_subscriptions WHERE id = %s FOR UPDATE", (gone,))
        rows = settle(
            conn,
            *(
                LeaseOutcome(
                    one.lease, State.ATTEMPTED, Cause.REJECT, status=410, reason="x", pauses=True
                )
                if one.subscription_id == gone
                else delivered(one.lease)
                for one in claims
            ),
        )
        assert [row.settled for row in rows] == [True, True]
        assert {row.still_to_pause for row in rows} == {gone, None}
        assert pause_after_410_gone(conn, [gone], worker_id="a") == {gone}
        operator.rollback()
        assert pause_after_410_gone(conn, [gone], worker_id="a") == set()
        assert pause_after_410_gone(conn, [gone], worker_id="a") == set()
        found = conn.execute("SELECT id, state FROM webhook_subscriptions").fetchall()
        assert dict(found) == {gone: "paused", well: "active"}
        row = conn.execute("SELECT count(*) FROM webhook_operator_actions").fetchone()
        assert row == (1,)


def test_concurrent_410_outcomes_do_not_block_each_other(
    db_url: str,
) -> None:
    with psycopg.connect(db_url) as a, psycopg.connect(db_url) as b:
        for sub in [make_subscription(a) for _ in range(2)]:
            make_deliveries(a, sub, 2)
        a.commit()
        for conn in (a, b):
            conn.execute("SET lock_timeout = '2s'")
        for conn, name in ((a, "a"), (b, "b")):
            claims = claim(conn, name, share=1)
            attempt_claimed(conn, *claims)
            conn.commit()
            gone = [
                LeaseOutcome(
                    one.lease, State.ATTEMPTED, Cause.REJECT, status=410, reason="x", pauses=True
                )
                for one in claims
            ]
            # The first has not committed yet when the second settles.
            assert all(row.settled for row in settle(conn, *gone))
        a.commit()
        b.commit()
        row = a.execute("SELECT count(*) FROM webhook_operator_actions").fetchone()
        assert row == (2,)
