"""Scheduling expressions fairly in the quick and slow lanes, with simulated CPU times."""

import threading
from collections import Counter
from datetime import UTC, datetime
from uuid import UUID

import pytest

from fencepost.expressions.lanes import (
    QUICK_BATCH_BUDGET_SECONDS,
    QUICK_JOB_MAX_SECONDS,
    EvaluationScheduler,
    QueuedJob,
)
from fencepost.expressions.sandbox import (
    CPU_LIMIT_EXCEEDED_RESULT,
    MAX_CPU_SECONDS_PER_JOB,
    EvaluationJob,
    FilterMatched,
    InputEvent,
    TransformedBody,
)

EVENT = InputEvent(UUID(int=7), "a.b", None, datetime(2026, 1, 2, tzinfo=UTC), b"{}")
LIGHT, MEDIUM, HEAVY, ENDLESS = 0.00005, 0.003, 0.05, 9.0


def job(owner, seconds, name=""):
    return EvaluationJob("filter", f"{seconds} {name}", EVENT, owner)


class Meter:
    """A sandbox in which a job takes as many seconds as its text says."""

    def __init__(self):
        self.spent = 0.0
        self.is_open = threading.Event()
        self.is_open.set()
        self.is_entered = threading.Event()

    def run_within_time_budget(self, jobs, *, budget, limit=MAX_CPU_SECONDS_PER_JOB, spare=None):
        del spare
        self.is_entered.set()
        assert self.is_open.wait(60)
        done, began = [], self.spent
        for one in jobs:
            seconds = float(one.text.split()[0])
            self.spent += min(seconds, limit)
            result = (
                TransformedBody("", bytes(2**20)) if one.purpose == "transform" else FilterMatched()
            )
            done.append(
                (CPU_LIMIT_EXCEEDED_RESULT, limit) if seconds > limit else (result, seconds)
            )
            if seconds > limit or self.spent - began > budget:
                break
        return done


@pytest.fixture
def meters():
    return {False: Meter(), True: Meter()}


@pytest.fixture
def lanes(meters):
    return EvaluationScheduler(lambda is_gentle: meters[is_gentle])


def drain(lanes, *, is_slow):
    while lanes.has_queued_jobs(is_slow=is_slow):
        lanes.run_next_time_slice(is_slow=is_slow)


@pytest.mark.parametrize("seconds", [LIGHT, MEDIUM, HEAVY, ENDLESS])
def test_a_light_expression_does_not_wait_behind_other_owners_backlogs(lanes, meters, seconds):
    lanes.submit(QueuedJob(job(f"t{n}", seconds)) for n in range(12) for _ in range(2000))
    for _ in range(30):
        lanes.run_next_time_slice(is_slow=False)
    for _ in range(10):
        task, before = QueuedJob(job("small", LIGHT)), meters[False].spent
        lanes.submit([task])
        lanes.run_next_time_slice(is_slow=False)
        assert task.result == FilterMatched()
        assert meters[False].spent - before < 2 * QUICK_JOB_MAX_SECONDS


def test_one_overrun_moves_an_owners_new_expressions_to_the_slow_lane(lanes, meters):
    tasks = [QueuedJob(job("a", HEAVY, n)) for n in range(100)]
    lanes.submit(tasks)
    drain(lanes, is_slow=False)
    assert meters[False].spent == QUICK_JOB_MAX_SECONDS
    drain(lanes, is_slow=True)
    assert {task.result for task in tasks} == {FilterMatched()}


def test_an_owner_s_light_expression_stays_quick_beside_its_heavy_one(lanes):
    lanes.run_jobs_and_wait([job("a", LIGHT), job("a", HEAVY)])
    lanes.submit([QueuedJob(job("a", LIGHT))])
    assert not lanes.has_queued_jobs(is_slow=True)


def test_an_expression_returns_to_the_quick_lane_once_it_is_quick(lanes, meters, monkeypatch):
    lanes.run_jobs_and_wait([job("a", HEAVY)])
    monkeypatch.setattr(
        meters[True], "run_within_time_budget", lambda *_, **__: [(FilterMatched(), LIGHT)]
    )
    lanes.run_jobs_and_wait([job("a", HEAVY)] * 9)
    lanes.submit([QueuedJob(job("a", HEAVY))])
    assert not lanes.has_queued_jobs(is_slow=True)


def test_a_large_body_counts_as_slow(lanes):
    large = job("a", LIGHT)._replace(purpose="transform")
    lanes.run_jobs_and_wait([large])
    lanes.submit([QueuedJob(large)])
    assert lanes.has_queued_jobs(is_slow=True)


def test_the_slow_lane_is_shared_by_processor_time(lanes):
    costs = {"endless": ENDLESS, "heavy": HEAVY, "modest": 0.01}
    lanes.submit(QueuedJob(job(owner, cost)) for owner, cost in costs.items() for _ in range(500))
    drain(lanes, is_slow=False)
    used = Counter()
    while used.total() < 6:
        for task in lanes.run_next_time_slice(is_slow=True):
            used[task.job.owner] += min(MAX_CPU_SECONDS_PER_JOB, costs[task.job.owner])
    assert [used[owner] for owner in costs] == pytest.approx(
        [2, 2, 2], abs=2 * MAX_CPU_SECONDS_PER_JOB
    )


@pytest.mark.parametrize("seconds", [MEDIUM, HEAVY, ENDLESS])
def test_fan_out_limits_time_on_heavy_filters_and_evaluates_all_light_filters(
    lanes, meters, seconds
):
    jobs = [job(f"t{n}", seconds) for n in range(12) for _ in range(50)] + [job("b", LIGHT)] * 500
    for _ in range(12):
        before = meters[False].spent
        results = lanes.evaluate_quick_jobs(jobs)
        assert (
            meters[False].spent - before
            <= 500 * LIGHT + QUICK_BATCH_BUDGET_SECONDS + 2 * QUICK_JOB_MAX_SECONDS
        )
    assert results[-500:] == [FilterMatched()] * 500
    assert CPU_LIMIT_EXCEEDED_RESULT not in results
    assert meters[True].spent == 0


def test_a_caller_does_not_wait_for_another_owners_slow_expression(lanes, meters):
    meters[True].is_open.clear()
    results = []
    threads = [
        threading.Thread(
            target=lambda: results.extend(lanes.run_jobs_and_wait([job("a", ENDLESS)]))
        )
        for _ in range(5)
    ]
    for thread in threads:
        thread.start()
    assert meters[True].is_entered.wait(60)
    assert lanes.run_jobs_and_wait([job("b", LIGHT)]) == [FilterMatched()]
    assert results == []
    meters[True].is_open.set()
    for thread in threads:
        thread.join()
    assert results == [CPU_LIMIT_EXCEEDED_RESULT] * 5
