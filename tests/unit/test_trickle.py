"""How many replays are sent while others are being requeued."""

from __future__ import annotations

from fencepost.worker.claim import EVERY_SECONDS, FEW, MEMORY_SECONDS, ReplayThrottle
from support.waiting import Clock


def test_nothing_is_kept_back_where_nothing_is_requeued(clock: Clock) -> None:
    trickle = ReplayThrottle(clock)
    assert trickle.is_open
    assert trickle.pass_on() is None


def test_a_few_pass_now_and_then_while_many_are_requeued(clock: Clock) -> None:
    trickle = ReplayThrottle(clock)
    trickle.begin()
    assert trickle.is_open
    assert trickle.pass_on() == FEW
    assert not trickle.is_open
    assert trickle.pass_on() == 0
    clock.now += EVERY_SECONDS
    assert trickle.is_open
    assert trickle.pass_on() == FEW


def test_all_pass_once_the_last_is_requeued(clock: Clock) -> None:
    trickle = ReplayThrottle(clock)
    trickle.begin()
    trickle.pass_on()
    trickle.end()
    assert trickle.is_open
    assert trickle.pass_on() is None


def test_a_replay_that_stops_halfway_keeps_nothing_back_for_long(clock: Clock) -> None:
    trickle = ReplayThrottle(clock)
    trickle.begin()
    trickle.pass_on()
    clock.now += MEMORY_SECONDS
    assert trickle.pass_on() is None
