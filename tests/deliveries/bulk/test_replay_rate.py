"""ReplayThrottle limits claims of replayed deliveries while a bulk replay is requeuing."""

from fencepost.worker.sending.claim import (
    REPLAY_THROTTLE_TTL_SECONDS,
    THROTTLED_REPLAY_INTERVAL_SECONDS,
    THROTTLED_REPLAYS_PER_CLAIM,
    ReplayThrottle,
)
from support.waiting import Clock


def test_replays_are_not_throttled_by_default(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    assert throttle.may_claim_replays
    assert throttle.next_claim_limit() is None


def test_throttle_allows_one_small_claim_per_interval(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    throttle.start_throttling()
    assert throttle.may_claim_replays
    assert throttle.next_claim_limit() == THROTTLED_REPLAYS_PER_CLAIM
    assert not throttle.may_claim_replays
    assert throttle.next_claim_limit() == 0
    clock.now += THROTTLED_REPLAY_INTERVAL_SECONDS
    assert throttle.may_claim_replays
    assert throttle.next_claim_limit() == THROTTLED_REPLAYS_PER_CLAIM


def test_stop_throttling_removes_the_claim_limit(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    throttle.start_throttling()
    throttle.next_claim_limit()
    throttle.stop_throttling()
    assert throttle.may_claim_replays
    assert throttle.next_claim_limit() is None


def test_throttle_expires_after_its_ttl(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    throttle.start_throttling()
    throttle.next_claim_limit()
    clock.now += REPLAY_THROTTLE_TTL_SECONDS
    assert throttle.next_claim_limit() is None
