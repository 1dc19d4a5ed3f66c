"""Schedules the evaluation of expressions fairly between tenants.

Expressions start in the quick lane, whose process allows each a few milliseconds. An expression
that needs more moves to the slow lane, which has its own process, and stays there until it is quick
again. In each lane, the owner (tenant) that has used the least processor time goes next. Usage is
measured in processor time, so load on the machine does not affect the order.

Schema checks have limits and processes of their own, and always run from the slow lane.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

from fencepost.caches import put_with_eviction
from fencepost.expressions.comparisons import evaluate_simple_filter
from fencepost.expressions.sandbox import (
    CPU_LIMIT_EXCEEDED_RESULT,
    EVALUATOR_DOWN_RESULT,
    OUT_OF_MEMORY_RESULT,
    EvaluationJob,
    EvaluationResult,
    Sandbox,
    TransformedBody,
)
from fencepost.expressions.schemas import SchemaChecks

QUICK_JOB_MAX_SECONDS: Final = 0.005
"""The processor time that a job may take in the quick lane."""

TIME_SLICE_SECONDS: Final = 0.002
"""A lane picks the next tenant after this much processor time, or after one longer job."""

FREE_CPU_SECONDS_PER_JOB = 0.0005
"""Processor time per job that ``evaluate_quick_jobs`` does not count: about a delivery's cost."""
QUICK_BATCH_BUDGET_SECONDS = 0.01
"""The total processor time that one call of ``evaluate_quick_jobs`` may count before it stops."""

_MIN_JOB_COST_SECONDS: Final = 0.00002
_BODY_WRITE_BYTES_PER_SECOND: Final = (
    50_000_000  # the assumed rate of encrypting and storing a transformation's result
)
_COST_DECAY_FACTOR: Final = 0.75
_MAX_COST_ESTIMATES_KEPT: Final = 20_000


@dataclass(eq=False, slots=True)
class QueuedJob:
    """A job that is queued in a lane, with its result once it has run."""

    job: EvaluationJob
    result: EvaluationResult | None = None
    is_slow: bool = False


class CpuCostEstimator:
    """Estimates each expression's processor time as its recent peak, which decays with each run.

    A new expression inherits the estimate of its owner's other new expressions. Otherwise an owner
    could block the quick lane with a stream of new slow ones. The caller must hold a lock.
    """

    def __init__(self) -> None:
        # The estimated seconds for each expression and each tenant, least recently run first.
        self._estimates: dict[object, float] = {}

    def estimate_seconds(self, job: EvaluationJob) -> float:
        """Return the seconds that a job will probably take."""
        estimate = self._estimates.get((job.owner, job.purpose, hash(job.text)))
        return (
            self._estimates.get(job.owner, _MIN_JOB_COST_SECONDS) if estimate is None else estimate
        )

    def record_cost(self, job: EvaluationJob, seconds: float) -> None:
        """Update the estimate with the processor time that a job took."""
        expression_key = job.owner, job.purpose, hash(job.text)
        keys: tuple[object, ...] = (
            (expression_key,) if expression_key in self._estimates else (expression_key, job.owner)
        )
        for key in keys:
            expected = max(
                seconds, _MIN_JOB_COST_SECONDS, _COST_DECAY_FACTOR * self._estimates.get(key, 0)
            )
            put_with_eviction(self._estimates, key, expected, limit=_MAX_COST_ESTIMATES_KEPT)


@dataclass(slots=True)
class _FairJobQueue:
    """A start-time fair queue of tasks by owner. An owner earns no credit while idle."""

    sandbox: Sandbox
    is_busy: bool = False
    queues: dict[str | None, deque[QueuedJob]] = field(default_factory=dict)
    used: dict[str | None, float] = field(default_factory=dict)
    level: float = 0.0

    def queue_of_tenant(self, owner: str | None) -> deque[QueuedJob]:
        if owner not in self.queues:
            self.queues[owner] = deque()
            self.used[owner] = max(self.used.get(owner, 0), self.level)
        return self.queues[owner]

    def take_next_jobs(self, cost: Callable[[EvaluationJob], float]) -> list[QueuedJob]:
        """Dequeue the tasks for one turn, whose time is divided equally among the owners."""
        owners = sorted(self.queues, key=lambda o: self.used[o] + cost(self.queues[o][0].job))
        self.level = min(self.used[owner] for owner in owners)
        if len(self.used) > len(owners) + _MAX_COST_ESTIMATES_KEPT:
            self.used = {owner: self.used[owner] for owner in owners}
        tasks = []
        total = 0.0
        for owner in owners:
            queue = self.queues[owner]
            until = total + TIME_SLICE_SECONDS / len(owners)
            while queue and total < until:
                tasks.append(queue.popleft())
                total += cost(tasks[-1].job)
            if not queue:
                del self.queues[owner]
            if total >= TIME_SLICE_SECONDS:
                break
        return tasks


class EvaluationScheduler:
    """The quick and the slow lane. Thread-safe. Whoever submits jobs must also run the lanes."""

    def __init__(self, make_sandbox: Callable[..., Sandbox] = Sandbox) -> None:
        self._lanes = {slow: _FairJobQueue(make_sandbox(is_gentle=slow)) for slow in (False, True)}
        self._costs = CpuCostEstimator()
        self._schema_checks = SchemaChecks()
        self._changed = threading.Condition()

    def close(self) -> None:
        """End the evaluator process of each lane."""
        for lane in self._lanes.values():
            lane.sandbox.close()

    def submit(self, tasks: Iterable[QueuedJob]) -> None:
        """Queue each task in the quick or the slow lane, according to its estimated cost."""
        with self._changed:
            for task in tasks:
                task.is_slow |= not self._quick_lane_cost_or_zero(task.job)
                self._lanes[task.is_slow].queue_of_tenant(task.job.owner).append(task)

    def withdraw_queued_jobs(self, tasks: Iterable[QueuedJob]) -> list[QueuedJob]:
        """Remove the given tasks from their queues if they are still waiting, and return those."""
        withdrawn = []
        with self._changed:
            for task in tasks:
                queues = self._lanes[task.is_slow].queues
                queue = queues.get(task.job.owner, deque())
                if task in queue:
                    queue.remove(task)
                    withdrawn.append(task)
                    if not queue:
                        del queues[task.job.owner]
        return withdrawn

    def has_queued_jobs(self, *, is_slow: bool) -> bool:
        """Return whether any task waits in a lane."""
        return bool(self._lanes[is_slow].queues)

    def run_next_time_slice(self, *, is_slow: bool) -> list[QueuedJob]:
        """Run one time slice of a lane, unless another thread is. Return the finished tasks."""
        lane = self._lanes[is_slow]
        with self._changed:
            if lane.is_busy or not lane.queues:
                return []
            estimate_cost = (
                self._costs.estimate_seconds if is_slow else self._quick_lane_cost_or_zero
            )
            tasks = lane.take_next_jobs(estimate_cost)
            if not is_slow:  # a queued task's expression may have proved slow in the meantime
                self.submit([task for task in tasks if not self._quick_lane_cost_or_zero(task.job)])
                tasks = [task for task in tasks if not task.is_slow]
                if not tasks:
                    return []
            lane.is_busy = True
        results: Sequence[tuple[EvaluationResult | None, float]] = ()
        try:
            results = self._run_time_slice([task.job for task in tasks], is_slow=is_slow)
        finally:
            with self._changed:
                self._requeue_unfinished_jobs(lane, tasks, results)
                lane.is_busy = False
                self._changed.notify_all()
        return [task for task in tasks if task.result is not None]

    def _requeue_unfinished_jobs(
        self,
        lane: _FairJobQueue,
        tasks: Sequence[QueuedJob],
        results: Sequence[tuple[EvaluationResult | None, float]],
    ) -> None:
        """Move tasks that ran out of time to the slow lane, and requeue those not reached."""
        for task, (result, seconds) in zip(tasks, results, strict=False):
            lane.used[task.job.owner] += seconds
            task.result = result
            if result is None:
                task.is_slow = True
                self.submit([task])
        for task in reversed(tasks[len(results) :]):
            lane.queue_of_tenant(task.job.owner).appendleft(task)

    def run_jobs_and_wait(self, jobs: Sequence[EvaluationJob]) -> list[EvaluationResult]:
        """Return the result of each job. While waiting, a thread also runs other threads' jobs."""
        return [self._submit_and_wait_for_result(QueuedJob(job)) for job in jobs]

    def _submit_and_wait_for_result(self, task: QueuedJob) -> EvaluationResult:
        self.submit([task])
        while True:
            with self._changed:
                while task.result is None and self._lanes[task.is_slow].is_busy:
                    self._changed.wait()
                if task.result is not None:
                    return task.result
            self.run_next_time_slice(is_slow=task.is_slow)

    def evaluate_quick_jobs(self, jobs: Sequence[EvaluationJob]) -> list[EvaluationResult | None]:
        """Return the results of the jobs that are quick, and None for the rest."""
        results: list[EvaluationResult | None] = [evaluate_simple_filter(job) for job in jobs]
        pending = deque(n for n, result in enumerate(results) if result is None)
        deferred = set()
        seconds_left = QUICK_BATCH_BUDGET_SECONDS
        while pending and seconds_left > 0:
            slice_indexes = []
            total = 0.0
            with self._changed:
                while pending and total < TIME_SLICE_SECONDS:
                    n = pending.popleft()
                    cost = self._quick_lane_cost_or_zero(jobs[n])
                    if cost > FREE_CPU_SECONDS_PER_JOB and n not in deferred:
                        deferred.add(n)
                        pending.append(n)
                    elif cost:
                        slice_indexes.append(n)
                        total += cost
            slice_results = (
                self._run_time_slice([jobs[n] for n in slice_indexes], is_slow=False)
                if slice_indexes
                else []
            )
            for n, (result, seconds) in zip(slice_indexes, slice_results, strict=False):
                if result is EVALUATOR_DOWN_RESULT:
                    return results
                results[n] = result
                seconds_left -= max(0, seconds - FREE_CPU_SECONDS_PER_JOB)
            pending.extendleft(reversed(slice_indexes[len(slice_results) :]))
        return results

    def _quick_lane_cost_or_zero(self, job: EvaluationJob) -> float:
        """Return a job's estimated cost, or 0 if the job belongs in the slow lane."""
        cost = self._costs.estimate_seconds(job)
        return cost if cost < QUICK_JOB_MAX_SECONDS and job.purpose != "schema" else 0

    def _run_time_slice(
        self, jobs: Sequence[EvaluationJob], *, is_slow: bool
    ) -> list[tuple[EvaluationResult | None, float]]:
        """Run jobs for one turn, and return results and costs. None means "needs the slow lane"."""
        limits = {} if is_slow else {"limit": QUICK_JOB_MAX_SECONDS, "spare": QUICK_JOB_MAX_SECONDS}
        expressions = list(takewhile(lambda job: job.purpose != "schema", jobs))
        if expressions:
            responses = self._lanes[is_slow].sandbox.run_within_time_budget(
                expressions, budget=TIME_SLICE_SECONDS, **limits
            )
        else:
            responses = self._run_schema_checks(jobs)
        results: list[tuple[EvaluationResult | None, float]] = []
        with self._changed:
            for job, (result, seconds) in zip(jobs, responses, strict=False):
                size = len(result.data) if isinstance(result, TransformedBody) else 0
                cost = seconds + size / _BODY_WRITE_BYTES_PER_SECOND
                is_stopped = not is_slow and result in (
                    CPU_LIMIT_EXCEEDED_RESULT,
                    OUT_OF_MEMORY_RESULT,
                )
                if is_stopped:
                    self._costs.record_cost(job, 2 * cost)
                    results.append((None, cost))
                else:
                    self._costs.record_cost(job, cost)
                    results.append((result, cost))
        return results

    def _run_schema_checks(
        self, jobs: Sequence[EvaluationJob]
    ) -> list[tuple[EvaluationResult, float]]:
        """Run the schema checks with which the jobs begin, for one turn."""
        results = []
        until = time.monotonic() + TIME_SLICE_SECONDS
        for job in takewhile(lambda job: job.purpose == "schema", jobs):
            began = time.monotonic()
            result = self._schema_checks.run(job)
            results.append((result, time.monotonic() - began))
            if time.monotonic() >= until:
                break
        return results


shared_scheduler: Final = EvaluationScheduler()
"""The lanes for validating and trying out expressions. A worker has its own."""
