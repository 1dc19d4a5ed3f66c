"""BatchQueue collects items into batches, without delaying urgent ones."""

import threading
import time
from collections.abc import Callable
from functools import partial

import pytest

from fencepost.worker.sending.settle import BatchQueue

LONG = 10.0


def meanwhile(act: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=act)
    thread.start()
    return thread


def take(queue: BatchQueue[int], maximum: int = 100) -> tuple[list[int], bool]:
    """Take a batch; say whether it came without waiting for long."""
    began = time.monotonic()
    return queue.take_batch(maximum=maximum, within=LONG), time.monotonic() - began < LONG / 2


def test_urgent_item_releases_the_whole_batch_immediately() -> None:
    queue = BatchQueue[int](enough=10, linger=LONG)
    queue.put(1, can_wait=True)
    queue.put(2, can_wait=False)
    queue.put(3, can_wait=True)
    assert take(queue) == ([1, 2, 3], True)


def test_batch_is_returned_once_it_has_enough_items() -> None:
    queue = BatchQueue[int](enough=3, linger=LONG)
    queue.put(1, can_wait=True)
    others = [meanwhile(partial(queue.put, number, can_wait=True)) for number in (2, 2)]
    batch, was_prompt = take(queue)
    for other in others:
        other.join()
    assert (batch, was_prompt) == ([1, 2, 2], True)


def test_urgent_item_from_another_thread_ends_the_wait() -> None:
    queue = BatchQueue[int](enough=100, linger=LONG)
    queue.put(1, can_wait=True)
    other = meanwhile(lambda: queue.put(2, can_wait=False))
    batch, was_prompt = take(queue)
    other.join()
    assert (batch, was_prompt) == ([1, 2], True)


def test_partial_batch_is_returned_after_the_linger_time() -> None:
    queue = BatchQueue[int](enough=100, linger=0.01)
    queue.put(1, can_wait=True)
    assert take(queue) == ([1], True)


def test_the_least_patient_item_ends_the_wait() -> None:
    queue = BatchQueue[int](enough=100, linger=LONG)
    queue.put(1, can_wait=True, for_seconds=LONG)
    other = meanwhile(lambda: queue.put(2, can_wait=True, for_seconds=0.01))
    assert take(queue) == ([1, 2], True)
    other.join()


def test_first_item_wakes_a_waiting_consumer() -> None:
    queue = BatchQueue[int](enough=100, linger=0.01)
    first = meanwhile(lambda: queue.put(1, can_wait=True))
    assert take(queue) == ([1], True)
    first.join()


def test_empty_queue_returns_an_empty_batch() -> None:
    assert BatchQueue[int]().take_batch(maximum=5, within=0) == []


def test_items_over_the_maximum_go_into_the_next_batch() -> None:
    queue = BatchQueue[int](enough=2)
    for number in range(5):
        queue.put(number, can_wait=True)
    assert [queue.take_batch(maximum=2, within=0) for _ in range(3)] == [[0, 1], [2, 3], [4]]


@pytest.mark.parametrize("can_wait", [True, False])
def test_items_of_concurrent_producers_arrive_once_and_in_order(*, can_wait: bool) -> None:
    queue, each = BatchQueue[int](enough=50, linger=0.001), 2000

    def lay(first: int) -> None:
        for number in range(first, first + each):
            queue.put(number, can_wait=can_wait)

    threads = [threading.Thread(target=lay, args=(place * each,)) for place in range(3)]
    for thread in threads:
        thread.start()
    taken: list[int] = []
    while len(taken) < 3 * each:
        batch, was_prompt = take(queue)
        assert batch
        assert was_prompt
        taken += batch
    assert sorted(taken) == list(range(3 * each))
    for place in range(3):  # each producer's items keep their order
        own = [number for number in taken if number // each == place]
        assert own == sorted(own)


def test_stale_wake_up_does_not_end_the_next_wait() -> None:
    queue = BatchQueue[int](enough=2, linger=LONG)
    queue.put(1, can_wait=True)
    other = threading.Timer(0.05, partial(queue.put, 2, can_wait=True))
    other.start()  # signals the consumer while the first item lingers
    assert take(queue) == ([1, 2], True)
    other.join()
    began = time.monotonic()
    assert queue.take_batch(maximum=9, within=0.05) == []
    assert time.monotonic() - began >= 0.05
