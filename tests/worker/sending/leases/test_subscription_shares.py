"""A subscription's share of a worker's slots grows with successes and shrinks with failures."""

from uuid import UUID, uuid4

from fencepost.worker.sending import shares
from fencepost.worker.sending.shares import AdaptiveConcurrencyLimits


def test_new_subscription_starts_with_two_slots() -> None:
    limits = AdaptiveConcurrencyLimits(maximum=32, concurrency=64)
    assert limits.first == 2
    assert limits.share_of_subscription(uuid4()) == 2
    assert limits.non_default_shares({}) == {}


def test_a_claim_carries_only_the_grown_shares_that_are_in_use():
    limits = AdaptiveConcurrencyLimits(maximum=32, concurrency=64)
    failing, running, *others = (uuid4() for _ in range(1000))
    limits.record_failure(failing, timed_out=False)
    for sub in (running, *others):
        limits.record_success(sub)
    recent = dict.fromkeys(others[-shares.MAX_CACHED_RAISED_LIMITS :], 3)
    assert limits.non_default_shares({running: 1}) == {failing: 1, running: 3, **recent}


def test_each_success_adds_a_slot_up_to_the_maximum() -> None:
    limits, sub = AdaptiveConcurrencyLimits(maximum=5, concurrency=64), uuid4()
    seen = []
    for _ in range(5):
        limits.record_success(sub)
        seen.append(limits.share_of_subscription(sub))
    assert seen == [3, 4, 5, 5, 5]


def test_each_failure_halves_the_share_down_to_one_slot() -> None:
    limits, sub = AdaptiveConcurrencyLimits(maximum=32, concurrency=64), uuid4()
    for _ in range(14):
        limits.record_success(sub)
    seen = []
    for _ in range(6):
        limits.record_failure(sub, timed_out=False)
        seen.append(limits.share_of_subscription(sub))
    assert seen == [8, 4, 2, 1, 1, 1]


def test_timed_out_subscriptions_together_get_half_of_the_slots() -> None:
    limits = AdaptiveConcurrencyLimits(maximum=32, concurrency=16)
    slow = [uuid4() for _ in range(4)]
    for sub in slow:
        for _ in range(30):
            limits.record_success(sub)
        limits.record_failure(sub, timed_out=True)
    held: dict[UUID, int] = {}
    for _ in range(5):
        for sub, share in limits.non_default_shares(held).items():
            held[sub] = max(held.get(sub, 0), share)
    assert sum(held.values()) == 8


def test_success_lifts_the_limit_imposed_after_a_timeout() -> None:
    limits, sub = AdaptiveConcurrencyLimits(maximum=32, concurrency=2), uuid4()
    for _ in range(10):
        limits.record_success(sub)
    limits.record_failure(sub, timed_out=True)
    assert limits.non_default_shares({sub: 1}) == {sub: 1}
    limits.record_success(sub)
    assert limits.non_default_shares({sub: 1}) == {sub: 7}


def test_memory_is_bounded() -> None:
    limits, first = AdaptiveConcurrencyLimits(maximum=32, concurrency=64), uuid4()
    limits.record_success(first)
    others = [uuid4() for _ in range(shares.MAX_TRACKED_SUBSCRIPTIONS)]
    for sub in others:
        limits.record_success(sub)
    assert limits.share_of_subscription(first) == 2
    assert (
        len(limits.non_default_shares(dict.fromkeys(others, 1))) == shares.MAX_TRACKED_SUBSCRIPTIONS
    )
