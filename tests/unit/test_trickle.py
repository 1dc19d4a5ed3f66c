"""How many replays are sent while others are being requeued."""

from __future__ import annotations

from fencepost.worker.claim import SAMPLE_SECONDS, SAMPLE_SIZE, THROTTLE_SECONDS, ReplayThrottle
from support.waiting import Clock


def test_nothing_is_kept_back_where_nothing_is_requeued(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    assert throttle.is_open
    assert throttle.next_limit() is None


def test_a_few_pass_now_and_then_while_many_are_requeued(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    throttle.begin()
    assert throttle.is_open
    assert throttle.next_limit() == SAMPLE_SIZE
    assert not throttle.is_open
    assert throttle.next_limit() == 0
    clock.now += SAMPLE_SECONDS
    assert throttle.is_open
    assert throttle.next_limit() == SAMPLE_SIZE


def test_all_pass_once_the_last_is_requeued(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    throttle.begin()
    throttle.next_limit()
    throttle.end()
    assert throttle.is_open
    assert throttle.next_limit() is None


def test_a_replay_that_stops_halfway_keeps_nothing_back_for_long(clock: Clock) -> None:
    throttle = ReplayThrottle(clock)
    throttle.begin()
    throttle.next_limit()
    clock.now += THROTTLE_SECONDS
    assert throttle.next_limit() is None
