"""Leases: recording attempts, renewal, expiry, and fencing of stale workers."""

from contextlib import closing
from datetime import timedelta
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries.states import Cause, State
from fencepost.models import Lease
from fencepost.store.sending.leases import (
    reclaim_expired_leases,
    record_attempt_starts,
    renew_leases,
)
from fencepost.store.sending.refused_rows import write_batch_bisecting
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.heartbeat import ExpiredLeaseReaper
from support.factories import make_deliveries, make_subscription, pass_time, trail
from support.transitions import LEASE, attempt_claimed, claim, fenced, row_of, settle


def test_attempt_start_is_counted_and_renews_the_lease(
    db: Connection[Any],
) -> None:
    (id_,) = make_deliveries(db, make_subscription(db))
    (claimed,) = claim(db)
    row = attempt_claimed(db, claimed)[id_]
    assert row.attempt_count == 1
    after = row_of(db, id_)
    assert after["current_state"] == "ATTEMPTED"
    assert after["first_attempt_at"] == row.first_attempt_at == row.now
    assert after["lease_expires_at"] == row.now + LEASE
    assert trail(db, id_)[-1] == "ATTEMPTED"


def test_a_repeated_attempt_is_neither_counted_again_nor_called_fenced(
    db: Connection[Any],
) -> None:
    make_deliveries(db, make_subscription(db))
    (claimed,) = claim(db)
    assert len(attempt_claimed(db, claimed)) == 1
    (again,) = attempt_claimed(db, claimed).values()
    assert again.is_repeat
    assert row_of(db, again.id)["attempt_count"] == 1
    assert fenced(db) == []


STALE = [
    (Cause.SUCCEED, "DELIVERED"),
    (Cause.RETRY, "RETRIED"),
    (Cause.EXHAUST, "DLQ"),
    (Cause.RELEASE, "RETRIED"),
    (Cause.REFUSE, "DLQ"),
]


@pytest.mark.parametrize("has_moved_on", [False, True])
@pytest.mark.parametrize(("cause", "would"), STALE)
def test_stale_worker_changes_nothing_and_its_fenced_write_is_recorded(
    db: Connection[Any], cause: Cause, would: str, *, has_moved_on: bool
) -> None:
    (id_,) = make_deliveries(db, make_subscription(db))
    (old,) = claim(db, "a")
    if cause not in (Cause.RELEASE, Cause.REFUSE):
        attempt_claimed(db, old)
    pass_time(db, 31)
    reclaim_expired_leases(db, worker_id="b")
    (new,) = claim(db, "b")
    if has_moved_on:
        attempt_claimed(db, new)
    before, told = row_of(db, id_), trail(db, id_)
    assert settle(db, old.lease, cause) == (False, True)
    assert all(row.is_repeat for row in attempt_claimed(db, old).values())  # nothing may be sent
    assert renew_leases(db, [old.lease], worker_id="a", lease=LEASE) == {old.lease}
    assert row_of(db, id_) == before
    assert trail(db, id_) == told
    assert fenced(db) == [("a", 1, would)]
    assert new.lease.fencing_token == 2


def test_success_without_a_recorded_attempt_is_fenced(db):
    make_deliveries(db, make_subscription(db), 2)
    early, sent = claim(db)
    attempt_claimed(db, sent)
    ends = [LeaseOutcome(one.lease, State.ATTEMPTED, Cause.SUCCEED) for one in (early, sent)]
    rows = {
        row.id: (row.settled, row.fenced) for row in record_lease_outcomes(db, ends, worker_id="a")
    }
    assert rows == {early.lease.delivery_id: (False, True), sent.lease.delivery_id: (True, False)}


def test_each_attempt_of_a_batch_records_its_own_number_and_endpoint(db):
    sub = make_subscription(db)
    make_deliveries(db, sub)
    (retried,) = claim(db)
    attempt_claimed(db, retried)
    settle(db, retried.lease, Cause.RETRY, delay=timedelta())
    make_deliveries(db, sub, 3)
    claims = claim(db)
    attempts = list(zip([one.lease for one in claims], "xyxx", (1, 1, 2, 1), strict=True))
    record_attempt_starts(db, attempts, worker_id="a", lease=LEASE)
    for lease, url, version in attempts:
        (detail,) = db.execute(
            "SELECT detail FROM webhook_delivery_attempts WHERE delivery_id = %s ORDER BY seq DESC",
            (lease.delivery_id,),
        ).fetchone()
        assert detail == {"attempt": lease.fencing_token, "url": url, "config_version": version}


def test_older_token_is_fenced_even_for_the_same_worker(db: Connection[Any]) -> None:
    (id_,) = make_deliveries(db, make_subscription(db))
    (old,) = claim(db, "a")
    attempt_claimed(db, old)
    pass_time(db, 31)
    reclaim_expired_leases(db, worker_id="a")
    (new,) = claim(db, "a")
    attempt_claimed(db, new)
    assert settle(db, old.lease, Cause.SUCCEED) == (False, True)
    assert row_of(db, id_)["current_state"] == "ATTEMPTED"


@pytest.mark.parametrize(("worker", "token"), [("b", 2), ("a", 1), ("a", 3)])
@pytest.mark.parametrize("attempted", [False, True])
def test_writes_require_both_the_right_worker_and_the_right_token(
    db: Connection[Any], worker: str, token: int, *, attempted: bool
) -> None:
    (id_,) = make_deliveries(db, make_subscription(db))
    (first,) = claim(db, "a")
    settle(db, first.lease, Cause.RELEASE, delay=timedelta())
    (held,) = claim(db, "a")
    assert held.lease.fencing_token == 2
    if attempted:
        attempt_claimed(db, held)
    before = row_of(db, id_)
    wrong = Lease(id_, worker, token)
    assert record_attempt_starts(db, [(wrong, "u", 1)], worker_id=worker, lease=LEASE) == {}
    assert renew_leases(db, [wrong], worker_id=worker, lease=LEASE) == {wrong}
    causes = (Cause.SUCCEED, Cause.RETRY) if attempted else (Cause.RELEASE, Cause.REFUSE)
    for cause in causes:
        assert settle(db, wrong, cause)[0] is False
    assert row_of(db, id_) == before


def test_outcome_from_the_wrong_state_is_not_written(db: Connection[Any]) -> None:
    (id_,) = make_deliveries(db, make_subscription(db))
    (held,) = claim(db)
    assert settle(db, held.lease, Cause.SUCCEED) == (False, True)
    attempt_claimed(db, held)
    assert settle(db, held.lease, Cause.RELEASE)[0] is False
    assert trail(db, id_)[-1] == "ATTEMPTED"


def test_heartbeat_renews_held_leases_and_reports_lost_leases(
    db: Connection[Any],
) -> None:
    make_deliveries(db, make_subscription(db), 2)
    first, second = claim(db)
    attempt_claimed(db, second)
    leases = [first.lease, second.lease]
    pass_time(db, 20)
    assert renew_leases(db, leases, worker_id="a", lease=LEASE) == frozenset()
    pass_time(db, 45)
    assert reclaim_expired_leases(db, worker_id="b") == []
    pass_time(db, 51)
    assert len(reclaim_expired_leases(db, worker_id="b")) == 2
    assert renew_leases(db, leases, worker_id="a", lease=LEASE) == set(leases)


def test_expired_lease_can_be_settled_until_it_is_reclaimed(db: Connection[Any]) -> None:
    (id_,) = make_deliveries(db, make_subscription(db))
    (claimed,) = claim(db)
    attempt_claimed(db, claimed)
    pass_time(db, 300)
    assert settle(db, claimed.lease, Cause.SUCCEED) == (True, False)
    assert row_of(db, id_)["current_state"] == "DELIVERED"


def test_an_expiry_names_the_old_holder_and_the_reaper(db: Connection[Any]) -> None:
    (id_,) = make_deliveries(db, make_subscription(db))
    (claimed,) = claim(db, "a")
    attempt_claimed(db, claimed)
    pass_time(db, 31)
    (row,) = reclaim_expired_leases(db, worker_id="b")
    assert (row.id, row.holder, row.from_state, row.current_state) == (
        id_, "a", "ATTEMPTED", "RETRIED",
    )  # fmt: skip
    rows = db.execute(
        "SELECT state, worker_id, fencing_token FROM webhook_delivery_attempts"
        " WHERE delivery_id = %s AND seq > 4 ORDER BY seq",
        (id_,),
    ).fetchall()
    assert rows == [("LEASE_EXPIRED", "a", 1), ("RETRIED", "b", 1)]
    after = row_of(db, id_)
    assert (after["attempt_count"], after["fencing_token"]) == (1, 1)


def expire(db: Connection[Any], seconds: float, *, attempted: bool, worker: str = "a") -> str:
    (claimed,) = claim(db, worker)
    if attempted:
        attempt_claimed(db, claimed)
    pass_time(db, seconds)
    (row,) = reclaim_expired_leases(db, worker_id="r")
    return row.current_state


def test_a_crash_before_the_request_uses_no_attempt_and_ends_as_a_crash_loop(
    db: Connection[Any],
) -> None:
    (id_,) = make_deliveries(db, make_subscription(db, backoff_cap_seconds=15))
    states = []
    for n in range(11):
        pass_time(db, 60 * n)
        states.append(expire(db, 60 * n + 31, attempted=False, worker=f"w{n}"))
    assert states == ["RETRIED"] * 10 + ["DLQ"]
    after = row_of(db, id_)
    assert (after["attempt_count"], after["dead_reason"]) == (0, "crash_loop")


def test_lease_expiry_refunds_even_the_last_attempt(db: Connection[Any]) -> None:
    (id_,) = make_deliveries(db, make_subscription(db), max_attempts=1)
    assert [expire(db, 31 * n, attempted=True) for n in (1, 2, 3)] == ["RETRIED"] * 3
    after = row_of(db, id_)
    assert (after["attempt_count"], after["budget_start"]) == (3, 3)


@pytest.mark.parametrize("meanwhile", ["renewed", "claimed again"])
def test_reaper_skips_a_lease_that_was_renewed_or_claimed_concurrently(db, monkeypatch, meanwhile):
    make_deliveries(db, make_subscription(db))
    (claimed,) = claim(db)
    pass_time(db, 31)

    def write_later(*args):
        monkeypatch.undo()
        if meanwhile == "renewed":
            renew_leases(db, [claimed.lease], worker_id="a", lease=LEASE)
        else:
            settle(db, claimed.lease, Cause.RELEASE, delay=timedelta())
            claim(db, "b")
            pass_time(db, 62)
        return write_batch_bisecting(*args)

    monkeypatch.setattr("fencepost.store.sending.leases.write_batch_bisecting", write_later)
    assert reclaim_expired_leases(db, worker_id="r") == []


def test_outcome_moves_a_suspect_back_to_the_live_lane(db: Connection[Any]) -> None:
    (id_,) = make_deliveries(db, make_subscription(db), max_attempts=9)
    expire(db, 31, attempted=True)
    expire(db, 62, attempted=True)
    assert row_of(db, id_)["lane"] == 2
    (claimed,) = claim(db)
    assert claimed.is_suspect
    attempt_claimed(db, claimed)
    settle(db, claimed.lease, Cause.RETRY)
    after = row_of(db, id_)
    assert (after["lane"], after["expiries"]) == (0, 0)


def test_expired_leases_are_reclaimed_in_batches(db: Connection[Any]) -> None:
    make_deliveries(db, make_subscription(db), 450)
    claim(db, slots=450, share=450)
    pass_time(db, 31)
    sizes = [len(reclaim_expired_leases(db, worker_id="r", batch=200)) for _ in range(4)]
    assert sizes == [200, 200, 50, 0]


def test_repeated_fenced_write_is_recorded_once(db: Connection[Any]) -> None:
    lease = Lease(uuid4(), "a", 1)
    for _ in range(3):
        settle(db, lease, Cause.SUCCEED)
    assert len(fenced(db)) == 1


def test_a_reaper_waits_one_lease_after_its_own_heartbeats_were_late(superuser_url):
    with (
        psycopg.connect(superuser_url, autocommit=True) as db,
        closing(ReconnectingDbConnection(superuser_url, name="test reaper")) as link,
    ):
        (id_,) = make_deliveries(db, make_subscription(db))
        claim(db)
        fresh = iter([False, True, True])
        reap = ExpiredLeaseReaper(
            link, worker_id="b", lease=LEASE, may_reap=fresh.__next__, kept=list, on_new=list
        )
        for leases, state in ((2, "LEASED"), (4, "LEASED"), (6, "RETRIED")):
            pass_time(db, leases * LEASE.total_seconds())
            reap()
            assert row_of(db, id_)["current_state"] == state
