"""How many replays are sent while others are being requeued."""

from __future__ import annotations

from fencepost.worker.claim import (
    THROTTLE_DURATION_SECONDS,
    THROTTLED_INTERVAL_SECONDS,
    THROTTLED_REPLAYS_PER_CLAIM,
    ReplayThrottle,
)
from support.waiting import Clock


def test_nothing_is_kept_back_where_nothing_is_requeued(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    assert throttle.is_open
    assert throttle.next_claim_limit() is None


def test_a_few_pass_now_and_then_while_many_are_requeued(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    throttle.begin()
    assert throttle.is_open
    assert throttle.next_claim_limit() == THROTTLED_REPLAYS_PER_CLAIM
    assert not throttle.is_open
    assert throttle.next_claim_limit() == 0
    clock.now += THROTTLED_INTERVAL_SECONDS
    assert throttle.is_open
    assert throttle.next_claim_limit() == THROTTLED_REPLAYS_PER_CLAIM


def test_all_pass_once_the_last_is_requeued(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    throttle.begin()
    throttle.next_claim_limit()
    throttle.end()
    assert throttle.is_open
    assert throttle.next_claim_limit() is None


def test_a_replay_that_stops_halfway_keeps_nothing_back_for_long(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    throttle.begin()
    throttle.next_claim_limit()
    clock.now += THROTTLE_DURATION_SECONDS
    assert throttle.next_claim_limit() is None
