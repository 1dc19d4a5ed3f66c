"""RoundRobinSteps runs several steps in one loop, each when it is due."""

import pytest
from psycopg.errors import QueryCanceled

from fencepost.errors import DatabaseUnavailableError
from fencepost.worker.loop import RoundRobinSteps
from support.waiting import Clock


def test_each_step_is_called_when_it_is_due() -> None:
    clock, called = Clock(), list[str]()

    def step(name: str, wait: float) -> float:
        called.append(name)
        return wait

    turns = RoundRobinSteps(lambda: step("a", 1.0), lambda: step("b", 0.4), clock=clock)
    for _ in range(4):
        clock.now += turns()
    assert "".join(called) == "abbba"
    assert clock.now == pytest.approx(1_001.2)


def test_failing_step_does_not_starve_other_steps() -> None:
    clock, called = Clock(), list[str]()

    def fails() -> float:
        called.append("fails")
        raise RuntimeError

    def works() -> float:
        called.append("works")
        return 1.0

    turns = RoundRobinSteps(fails, works, clock=clock)
    with pytest.raises(RuntimeError):
        turns()
    for _ in range(5):
        clock.now += turns()
    assert called == ["fails", *["works"] * 5]
    with pytest.raises(RuntimeError):
        turns()


def test_step_stays_due_when_the_database_is_unavailable() -> None:
    clock, called = Clock(), list[str]()

    def finds_none() -> float:
        called.append("away")
        raise DatabaseUnavailableError("away")

    turns = RoundRobinSteps(finds_none, clock=clock)
    for _ in range(2):
        with pytest.raises(DatabaseUnavailableError):
            turns()
    assert called == ["away"] * 2


def test_a_pause_counts_from_the_end_of_the_step() -> None:
    now = [0.0]

    def takes_two_seconds() -> float:
        now[0] += 2
        return 2

    assert RoundRobinSteps(takes_two_seconds, clock=lambda: now[0])() == 2


def test_a_step_that_timed_out_is_not_due_right_away() -> None:
    now = [0.0]

    def times_out() -> float:
        now[0] += 120
        raise QueryCanceled

    turns = RoundRobinSteps(times_out, clock=lambda: now[0])
    with pytest.raises(QueryCanceled):
        turns()
    assert turns() == 120


def test_short_batches_get_as_much_time_as_long_ones() -> None:
    clock, called = Clock(), list[str]()

    def step(name: str, seconds: float) -> float:
        called.append(name)
        clock.now += seconds
        return 0

    turns = RoundRobinSteps(lambda: step("L", 1), lambda: step("s", 0.25), clock=clock)
    turns()
    turns()
    assert "".join(called) == "LssssLssss"
