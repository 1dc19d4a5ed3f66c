"""Backoff for deliveries whose encryption key is missing."""

from datetime import timedelta

from fencepost.worker.sending.prepare import (
    MAX_MISSING_KEY_DELAY,
    MIN_MISSING_KEY_DELAY,
    KeyOrProxyOutageBackoff,
)


class Clock:
    now = 5.0

    def __call__(self) -> float:
        return self.now


def test_delay_grows_the_longer_a_key_is_missing() -> None:
    clock = Clock()
    waits = KeyOrProxyOutageBackoff(clock)
    looks = [waits.delay_after_failure("k1")]
    while looks[-1] < MAX_MISSING_KEY_DELAY:
        clock.now += looks[-1].total_seconds()
        looks.append(waits.delay_after_failure("k1"))
    assert looks[0] == MIN_MISSING_KEY_DELAY
    assert looks == sorted(looks)
    assert waits.delay_after_failure("k2") == MIN_MISSING_KEY_DELAY, "each key has its own delay"
    assert len(looks) < 20, "too many retries before the delay reaches its maximum"


def test_delay_resets_after_twenty_minutes_without_a_failure() -> None:
    clock = Clock()
    waits = KeyOrProxyOutageBackoff(clock)
    waits.delay_after_failure("k1")
    clock.now += timedelta(minutes=19).total_seconds()
    assert waits.delay_after_failure("k1") == timedelta(minutes=4, seconds=45)
    clock.now += timedelta(minutes=21).total_seconds()
    assert waits.delay_after_failure("k1") == MIN_MISSING_KEY_DELAY
