"""StepLoopThread repeats its step, survives exceptions, and stops on request."""

import random
import threading

import pytest

from fencepost.errors import DatabaseUnavailableError
from fencepost.worker.loop import MAX_BACKOFF_SECONDS, StepLoopThread, jittered_backoff_seconds

LIMIT = 10.0


def test_step_is_repeated_immediately_while_it_returns_zero() -> None:
    calls, done = [], threading.Event()

    def step() -> float:
        calls.append(1)
        if len(calls) == 100:
            done.set()
        return 0 if len(calls) < 100 else 60

    loop = StepLoopThread("test", step, rng=random.Random(1))
    loop.start()
    assert done.wait(LIMIT)
    loop.stop()
    assert loop.join(LIMIT)
    assert len(calls) == 100


def test_a_wake_up_ends_a_wait_even_when_it_came_during_the_step() -> None:
    calls, second = [], threading.Event()

    def step() -> float:
        calls.append(1)
        if len(calls) == 1:
            loop.wake()
        else:
            second.set()
        return 3600

    loop = StepLoopThread("test", step, rng=random.Random(1))
    loop.start()
    assert second.wait(LIMIT)
    loop.stop()
    assert loop.join(LIMIT)


@pytest.mark.slow
def test_loop_survives_a_database_outage_and_an_unexpected_exception() -> None:
    faults = [DatabaseUnavailableError("away"), ZeroDivisionError("ours")]
    recovered = threading.Event()

    def step() -> float:
        if faults:
            raise faults.pop()
        recovered.set()
        return 3600

    loop = StepLoopThread("test", step, rng=random.Random(1))
    loop.start()
    assert recovered.wait(LIMIT)
    loop.stop()
    assert loop.join(LIMIT)


def test_wake_ups_do_not_shorten_the_backoff_after_a_failure() -> None:
    calls, failed = [], threading.Event()

    def step() -> float:
        calls.append(1)
        failed.set()
        raise DatabaseUnavailableError("away")

    loop = StepLoopThread("test", step, rng=random.Random(1))
    loop.start()
    assert failed.wait(LIMIT)
    for _ in range(1000):
        loop.wake()
    loop.stop()
    assert loop.join(LIMIT)
    assert len(calls) <= 2


def test_backoff_grows_up_to_its_maximum() -> None:
    pauses = [jittered_backoff_seconds(failures, random.Random(1)) for failures in (1, 2, 3, 60)]
    assert pauses == sorted(pauses)
    assert MAX_BACKOFF_SECONDS / 2 <= pauses[-1] <= MAX_BACKOFF_SECONDS
    assert jittered_backoff_seconds(60, random.Random(1), max_seconds=0.5) <= 0.5
