"""Which deliveries a claim leases, how subscriptions share slots, and the recorded wait reason."""

from collections import Counter
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries.crashes import MAX_SUSPECTS_PER_CLAIM
from fencepost.models import Lease
from fencepost.store.sending.leases import (
    INITIAL_CLAIM_CURSOR,
    FreeWorkerCapacity,
    claim_due_deliveries,
)
from support.factories import make_deliveries, make_subscription, trail
from support.transitions import LEASE, claim


def test_claim_leases_a_due_delivery_once_and_increments_its_fencing_token(
    db: Connection[Any],
) -> None:
    sub = make_subscription(db)
    (due,) = make_deliveries(db, sub)
    make_deliveries(db, sub, due="fencepost_now() + interval '1 hour'")
    (claimed,) = claim(db)
    assert claimed.lease == Lease(due, "a", 1)
    assert claim(db, "b") == ()
    assert trail(db, due) == ["RECEIVED", "ENCRYPTED", "LEASED"]


def test_claim_respects_free_slots_and_subscription_shares(db: Connection[Any]) -> None:
    first, second = make_subscription(db), make_subscription(db)
    make_deliveries(db, first, 50)
    make_deliveries(db, second, 50)
    got = Counter(one.subscription_id for one in claim(db, slots=20, share=15))
    assert sorted(got.values()) == [5, 15]
    got = Counter(
        one.subscription_id for one in claim(db, slots=50, share=15, open_requests={first: 12})
    )
    assert got == {first: 3, second: 15}


def test_the_cursor_goes_round_so_that_the_last_subscription_is_served(
    db: Connection[Any],
) -> None:
    subs = sorted(make_subscription(db) for _ in range(5))
    for sub in subs:
        make_deliveries(db, sub, 10)
    cursor, seen = INITIAL_CLAIM_CURSOR, []
    for _ in range(3):
        found = claim_due_deliveries(
            db,
            worker_id="a",
            lease=LEASE,
            room=FreeWorkerCapacity(slots=100, share=1),
            cursor=cursor,
            visits=2,
        )
        cursor = found.cursor
        seen += [one.subscription_id for one in found.claimed]
    assert seen == subs
    assert cursor == INITIAL_CLAIM_CURSOR


def test_a_claim_says_how_many_subscriptions_it_took_to_fill_the_slots(
    db: Connection[Any],
) -> None:
    for _ in range(5):
        make_deliveries(db, make_subscription(db), 3)
    needed = [
        claim_due_deliveries(
            db, worker_id="a", lease=LEASE, room=FreeWorkerCapacity(slots=slots, share=2)
        ).needed
        for slots in (3, 6, 8)
    ]
    # A claim takes at most two per subscription. The last finds too few to fill its slots.
    assert needed == [2, 4, None]


def test_backlogs_that_fill_all_slots_still_take_turns(db: Connection[Any]) -> None:
    subs = [make_subscription(db) for _ in range(5)]
    for sub in subs:
        make_deliveries(db, sub, 40)
    held: Counter[UUID] = Counter()
    served: Counter[UUID] = Counter()
    cursor = INITIAL_CLAIM_CURSOR
    for _ in range(20):
        room = FreeWorkerCapacity(slots=4 - held.total(), share=2, open_requests=dict(held))
        found = claim_due_deliveries(db, worker_id="a", lease=LEASE, room=room, cursor=cursor)
        cursor = found.cursor
        held.update(one.subscription_id for one in found.claimed)
        served.update(one.subscription_id for one in found.claimed)
        if held.total() == 4:
            held -= Counter([min(held)])  # the first in the order of the scan ends first
    assert min(served[sub] for sub in subs) >= max(served.values()) // 2


@pytest.mark.slow
def test_large_backlog_does_not_delay_another_subscription(db: Connection[Any]) -> None:
    big, small = make_subscription(db), make_subscription(db)
    make_deliveries(db, big, 5_000, due="fencepost_now() - interval '1 hour'")
    (late,) = make_deliveries(db, small)
    got = claim(db, slots=64, share=32)
    assert late in {one.lease.delivery_id for one in got}
    assert len(got) == 33


def test_paused_delivery_is_claimed_after_resume_with_wait_reason_paused(
    db: Connection[Any],
) -> None:
    sub = make_subscription(db)
    (id_,) = make_deliveries(db, sub)
    db.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'x' WHERE id = %s",
        (sub,),
    )
    assert claim(db) == ()
    db.execute(
        "UPDATE webhook_subscriptions SET state = 'active', paused_reason = NULL,"
        " resumed_at = fencepost_now() WHERE id = %s",
        (sub,),
    )
    assert len(claim(db)) == 1
    assert waited_for(db, id_) == "paused"


def waited_for(db: Connection[Any], id_: UUID) -> str:
    row = db.execute(
        "SELECT detail ->> 'waited_for' FROM webhook_delivery_attempts"
        " WHERE delivery_id = %s AND state = 'LEASED' ORDER BY seq DESC LIMIT 1",
        (id_,),
    ).fetchone()
    assert row is not None
    return str(row[0])


def test_claim_records_whether_a_delivery_waited_for_a_worker_or_a_slot(
    db: Connection[Any],
) -> None:
    sub, other = make_subscription(db), make_subscription(db)
    (first,) = make_deliveries(db, sub)
    claim(db)
    assert waited_for(db, first) == "worker"
    (second,), (third,) = make_deliveries(db, sub), make_deliveries(db, other)
    row = db.execute("SELECT fencepost_now()").fetchone()
    assert row is not None
    claim(db, waited={sub: ("slot", row[0])})
    assert waited_for(db, second) == "slot"
    assert waited_for(db, third) == "worker"
    (fourth,) = make_deliveries(db, other)
    row = db.execute("SELECT fencepost_now()").fetchone()
    assert row is not None
    claim(db, slots_full_at=row[0])
    assert waited_for(db, fourth) == "slot"


def test_deliveries_of_a_removed_subscription_are_claimed_despite_a_pause(
    db: Connection[Any],
) -> None:
    sub = make_subscription(db, state="paused", paused_reason="x")
    make_deliveries(db, sub)
    assert claim(db) == ()
    db.execute(
        "UPDATE webhook_subscriptions SET removed_at = fencepost_now() WHERE id = %s", (sub,)
    )
    assert len(claim(db)) == 1


@pytest.mark.parametrize(("turn", "replays"), [(0, 2), (4, 2)])
def test_replays_get_a_fifth_of_the_slots_beside_live_deliveries(
    db: Connection[Any], turn: int, replays: int
) -> None:
    sub = make_subscription(db)
    make_deliveries(db, sub, 20)
    lane = set(make_deliveries(db, sub, 20, lane=1))
    found = claim_due_deliveries(
        db, worker_id="a", lease=LEASE, room=FreeWorkerCapacity(slots=10, share=10), turn=turn
    ).claimed
    assert len(found) == 10
    assert len({one.lease.delivery_id for one in found} & lane) == replays


def test_one_slot_goes_to_a_replay_in_one_of_five_turns(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    make_deliveries(db, sub, 20)
    lane = set(make_deliveries(db, sub, 20, lane=1))
    taken = [
        claim_due_deliveries(
            db, worker_id="a", lease=LEASE, room=FreeWorkerCapacity(slots=1, share=1), turn=turn
        ).claimed
        for turn in range(5)
    ]
    assert [len(some) for some in taken] == [1] * 5
    assert sum(some[0].lease.delivery_id in lane for some in taken) == 1


def test_replays_get_all_slots_when_no_live_delivery_waits(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    make_deliveries(db, sub, 20, lane=1)
    assert len(claim(db, slots=10, share=10)) == 10


def test_a_worker_takes_one_group_of_suspects_at_a_time(db: Connection[Any]) -> None:
    for _ in range(3):
        make_deliveries(db, make_subscription(db), 50, lane=2)
    assert [one.is_suspect for one in claim(db)] == [True] * MAX_SUSPECTS_PER_CLAIM
    assert claim(db, may_take_suspect=False) == ()
    assert len(claim(db, "b")) == MAX_SUSPECTS_PER_CLAIM


def test_concurrent_claims_never_lease_the_same_delivery(db_url: str) -> None:
    with psycopg.connect(db_url) as mine, psycopg.connect(db_url) as theirs:
        ids = set(make_deliveries(mine, make_subscription(mine), 40))
        mine.commit()
        first = {one.lease.delivery_id for one in claim(mine, slots=25)}
        second = {one.lease.delivery_id for one in claim(theirs, "b", slots=100)}
    assert not first & second
    assert first | second == ids
