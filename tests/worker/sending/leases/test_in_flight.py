"""LeaseRegistry: free capacity, lease renewal, and which outcomes may wait for a batch."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

import pytest

from fencepost.deliveries.crashes import EXPIRIES_UNTIL_CLAIMED_ALONE
from fencepost.models import Lease
from fencepost.store.sending.leases import INITIAL_CLAIM_CURSOR, ClaimedDelivery, ClaimResult
from fencepost.worker.sending.in_flight import (
    MIN_IN_FLIGHT_TO_BATCH_FAILURES,
    RECENT_LIMIT_HIT_WINDOW_SECONDS,
    SUSPECT_CLAIM_INTERVAL_SECONDS,
    LeaseRegistry,
)

NOW = datetime(2026, 11, 30, tzinfo=UTC)


def make(subscription: UUID | None = None, *, is_suspect: bool = False) -> ClaimedDelivery:
    lease = Lease(uuid4(), "w", 1)
    return ClaimedDelivery(lease, uuid4(), "a", subscription or uuid4(), 0, 0, 5, None, is_suspect)


def claims(*claimed: ClaimedDelivery, now: datetime = NOW) -> ClaimResult:
    return ClaimResult(
        claimed,
        now,
        visited=1,
        cursor=INITIAL_CLAIM_CURSOR,
        kept_back={},
        ready_in=None,
        due_in=None,
    )


def new_registry(now: float = 0.0) -> LeaseRegistry:
    return LeaseRegistry(concurrency=4, share=2, backlog=3, clock=lambda: now)


def test_new_registry_has_all_slots_free() -> None:
    room = new_registry().available_capacity(200)
    assert (room.slots, room.share, room.may_take_suspect) == (4, 2, True)


def test_available_capacity_is_capped_at_the_requested_slots() -> None:
    assert new_registry().available_capacity(3).slots == 3


def test_claim_uses_slots_and_records_when_a_limit_was_hit() -> None:
    registry, sub = new_registry(), uuid4()
    registry.register_claim_and_limit_hits(claims(make(sub), make(sub), make()), until=9)
    room = registry.available_capacity(200)
    assert (room.slots, room.open_requests[sub], room.slots_full_at) == (1, 2, None)
    assert room.waited == {sub: ("slot", NOW)}
    registry.register_claim_and_limit_hits(claims(make()), until=9)
    assert registry.available_capacity(200).slots_full_at == NOW


def test_lease_claimed_twice_is_registered_once() -> None:
    registry, one, other = new_registry(), make(), make()
    assert registry.register_claim_and_limit_hits(claims(one), until=9) == [one]
    assert registry.register_claim_and_limit_hits(claims(one, other), until=9) == [other]
    assert registry.slots_used == 2
    for held in (one, other):
        registry.free_slot_of_lease(held.lease)
    assert registry.slots_used == 0


def test_freeing_a_slot_keeps_its_lease_until_it_is_removed() -> None:
    registry, one = new_registry(), make()
    registry.register_claim_and_limit_hits(claims(one), until=9)
    assert registry.free_slot_of_lease(one.lease) is False
    assert registry.available_capacity(200).slots == 4
    assert registry.leases_to_renew() == [one.lease]
    assert not registry.wait_until_no_leases(0)
    registry.remove_leases([one.lease])
    assert registry.wait_until_no_leases(0)


def test_too_many_unwritten_outcomes_stop_claims() -> None:
    registry = new_registry()
    some = [make() for _ in range(4)]
    registry.register_claim_and_limit_hits(claims(*some), until=9)
    for one in some:
        registry.free_slot_of_lease(one.lease)
    assert registry.available_capacity(200).slots == 0
    registry.remove_leases([some[0].lease])
    assert registry.available_capacity(200).slots == 4


def test_one_suspect_at_a_time_until_it_is_settled() -> None:
    registry, one = new_registry(), make(is_suspect=True)
    registry.register_claim_and_limit_hits(claims(one), until=9)
    registry.free_slot_of_lease(one.lease)
    assert not registry.available_capacity(200).may_take_suspect
    registry.remove_leases([one.lease])
    assert registry.available_capacity(200).may_take_suspect


def test_hanging_suspect_blocks_other_suspects_only_if_claimed_alone():
    now = [0.0]
    registry = LeaseRegistry(concurrency=4, share=2, backlog=3, clock=lambda: now[0])
    for expiries in (EXPIRIES_UNTIL_CLAIMED_ALONE - 1, EXPIRIES_UNTIL_CLAIMED_ALONE):
        registry.register_claim_and_limit_hits(
            claims(replace(make(is_suspect=True), expiries=expiries)), until=9
        )
        now[0] += SUSPECT_CLAIM_INTERVAL_SECONDS
        assert registry.available_capacity(200).may_take_suspect == (
            expiries < EXPIRIES_UNTIL_CLAIMED_ALONE
        )


def test_lost_lease_is_reported_once_and_not_renewed() -> None:
    registry, one, other = new_registry(), make(), make()
    registry.register_claim_and_limit_hits(claims(one, other), until=9)
    assert registry.mark_leases_lost([one.lease]) == [one.lease]
    assert registry.mark_leases_lost([one.lease]) == []
    assert registry.leases_to_renew() == [other.lease]
    assert registry.free_slot_of_lease(one.lease) is True


def test_lease_is_not_renewed_past_its_deadline() -> None:
    registry, one = new_registry(now=9.5), make()
    registry.register_claim_and_limit_hits(claims(one), until=9)
    assert registry.leases_to_renew() == []


def test_a_request_is_renewed_until_its_own_deadline_not_the_claims() -> None:
    registry, one = new_registry(now=9.5), make()
    registry.register_claim_and_limit_hits(claims(one), until=9)
    registry.keep_renewing_lease_until(one.lease, until=20)
    assert registry.leases_to_renew() == [one.lease]


def test_limit_hit_is_forgotten_after_ten_minutes() -> None:
    registry, sub = new_registry(), uuid4()
    some = [make(sub), make(sub)]
    registry.register_claim_and_limit_hits(claims(*some), until=9)
    registry.remove_leases(one.lease for one in some)
    registry.register_claim_and_limit_hits(claims(make(), now=NOW + timedelta(minutes=9)), until=9)
    assert registry.available_capacity(200).waited == {sub: ("slot", NOW)}
    registry.register_claim_and_limit_hits(claims(make(), now=NOW + timedelta(minutes=11)), until=9)
    assert registry.available_capacity(200).waited == {}


@pytest.mark.parametrize(
    ("concurrency", "share", "at_most"), [(1, 32, 1), (4, 32, 3), (16, 32, 12), (64, 32, 32)]
)
def test_no_subscription_may_hold_all_slots(concurrency: int, share: int, at_most: int) -> None:
    registry = LeaseRegistry(concurrency=concurrency, share=share, backlog=9, clock=lambda: 0.0)
    sub = uuid4()
    for _ in range(100):
        registry.adapt_subscription_share(sub, None)
    room = registry.available_capacity(200)
    assert room.shares.get(sub, room.share) == at_most


def busy_registry(now: list[float]) -> tuple[LeaseRegistry, list[ClaimedDelivery]]:
    registry = LeaseRegistry(concurrency=100, share=100, backlog=100, clock=lambda: now[0])
    held = [make() for _ in range(MIN_IN_FLIGHT_TO_BATCH_FAILURES)]
    registry.register_claim_and_limit_hits(claims(*held), until=9)
    return registry, held


def test_outcome_may_wait_for_a_batch_while_many_requests_are_in_flight() -> None:
    registry, held = busy_registry([0.0])
    assert registry.may_outcome_wait_for_batch(held[0].lease)
    registry.free_slot_of_lease(held[1].lease)
    assert not registry.may_outcome_wait_for_batch(held[0].lease)
    assert registry.slots_used == MIN_IN_FLIGHT_TO_BATCH_FAILURES - 1


def test_outcome_of_an_unknown_lease_does_not_wait_for_a_batch() -> None:
    registry, _ = busy_registry([0.0])
    assert not registry.may_outcome_wait_for_batch(make().lease)


@pytest.mark.parametrize(
    ("reason", "can_wait"), [("order", False), ("slot", False), ("rate", True)]
)
def test_outcome_that_frees_a_slot_or_ordered_queue_is_not_delayed(
    reason: str, *, can_wait: bool
) -> None:
    now = [0.0]
    registry, held = busy_registry(now)
    kept_back = {held[0].subscription_id: reason}
    registry.register_claim_and_limit_hits(replace(claims(), kept_back=kept_back), until=9)
    assert registry.may_outcome_wait_for_batch(held[0].lease) is can_wait
    assert registry.may_outcome_wait_for_batch(held[1].lease)
    now[0] = RECENT_LIMIT_HIT_WINDOW_SECONDS
    registry.register_claim_and_limit_hits(claims(), until=9)
    assert registry.may_outcome_wait_for_batch(held[0].lease)


def test_success_waits_for_a_batch_unless_it_blocks_an_order_or_a_claim() -> None:
    registry, free, ordered = new_registry(), make(), make()
    kept_back = {ordered.subscription_id: "order"}
    registry.register_claim_and_limit_hits(
        replace(claims(free, ordered), kept_back=kept_back), until=9
    )
    registry.free_slot_of_lease(free.lease)
    assert registry.may_outcome_wait_for_batch(free.lease, is_urgent=False)
    assert not registry.may_outcome_wait_for_batch(ordered.lease, is_urgent=False)
    registry.free_slot_of_lease(ordered.lease)
    assert not registry.may_outcome_wait_for_batch(free.lease, is_urgent=False)
