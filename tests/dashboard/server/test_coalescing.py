"""Concurrent calls with one key share a result, but never one begun before they arrived."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from fencepost.dashboard.runtime import CallCoalescer
from support.waiting import LIMIT, eventually

CROWD = 20


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(CROWD) as found:
        yield found


class Work:
    """Returns 1, 2, 3 and so on. Each call blocks until ``let`` is set."""

    def __init__(self) -> None:
        self.begun = 0
        self.let = threading.Event()

    def __call__(self) -> int:
        self.begun += 1
        number = self.begun
        assert self.let.wait(LIMIT)
        return number


def test_concurrent_callers_share_a_call_that_starts_after_they_arrive(
    pool: ThreadPoolExecutor,
) -> None:
    work, asked = Work(), [0]

    def gather() -> float:
        eventually(lambda: len(asked) in {1, CROWD})
        return 0

    coalescer = CallCoalescer[int](gather)

    def ask() -> int:
        asked.append(work.begun)
        return coalescer.run_or_join("q", work)

    first = pool.submit(coalescer.run_or_join, "q", work)
    eventually(lambda: work.begun == 1)
    others = [pool.submit(ask) for _ in range(CROWD - 1)]
    work.let.set()
    assert first.result(LIMIT) == 1
    assert min(other.result(LIMIT) for other in others) == 2
    assert work.begun < CROWD / 2  # 2, unless some threads were scheduled late


def test_calls_with_different_keys_do_not_block_each_other(pool: ThreadPoolExecutor) -> None:
    coalescer, work = CallCoalescer[int](lambda: 0), Work()
    slow = pool.submit(coalescer.run_or_join, "slow", work)
    eventually(lambda: work.begun == 1)
    assert coalescer.run_or_join("quick", lambda: 7) == 7
    work.let.set()
    assert slow.result(LIMIT) == 1


def test_failed_call_does_not_affect_the_next_call_with_its_key() -> None:
    coalescer = CallCoalescer[int](lambda: 0)
    with pytest.raises(ZeroDivisionError):
        coalescer.run_or_join("q", lambda: 1 // 0)
    assert coalescer.run_or_join("q", lambda: 1) == 1
