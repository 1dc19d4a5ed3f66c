"""How many replays are sent while others are being requeued."""

from __future__ import annotations

from fencepost.worker.claim import (
    REPLAY_THROTTLE_TTL_SECONDS,
    THROTTLED_REPLAY_INTERVAL_SECONDS,
    THROTTLED_REPLAYS_PER_CLAIM,
    ReplayThrottle,
)
from support.waiting import Clock


def test_nothing_is_kept_back_where_nothing_is_requeued(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    assert throttle.may_claim_replays
    assert throttle.next_claim_limit() is None


def test_a_few_pass_now_and_then_while_many_are_requeued(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    throttle.start_throttling()
    assert throttle.may_claim_replays
    assert throttle.next_claim_limit() == THROTTLED_REPLAYS_PER_CLAIM
    assert not throttle.may_claim_replays
    assert throttle.next_claim_limit() == 0
    clock.now += THROTTLED_REPLAY_INTERVAL_SECONDS
    assert throttle.may_claim_replays
    assert throttle.next_claim_limit() == THROTTLED_REPLAYS_PER_CLAIM


def test_all_pass_once_the_last_is_requeued(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    throttle.start_throttling()
    throttle.next_claim_limit()
    throttle.stop_throttling()
    assert throttle.may_claim_replays
    assert throttle.next_claim_limit() is None


def test_a_replay_that_stops_halfway_keeps_nothing_back_for_long(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    throttle.start_throttling()
    throttle.next_claim_limit()
    clock.now += REPLAY_THROTTLE_TTL_SECONDS
    assert throttle.next_claim_limit() is None
