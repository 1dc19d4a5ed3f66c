"""Evaluators of expressions that tests share, since starting one takes a while."""

from contextlib import closing

import pytest

from fencepost.catalogue import schema_checker
from fencepost.expressions import lanes
from fencepost.expressions.sandbox import Sandbox
from support import leftovers


@pytest.fixture(scope="session")
def sandbox():
    with closing(Sandbox()) as shared, closing(lanes.shared_scheduler):
        yield shared
    schema_checker.shared_pool().close()


@pytest.fixture(autouse=True)
def _keep_shared_evaluators(request, sandbox):
    """These start in the first test that needs them, but end with the session."""
    yield
    of_the_process = [lane.sandbox for lane in lanes.shared_scheduler._lanes.values()]  # noqa: SLF001
    for each in (sandbox, *of_the_process):
        for child in each._processes:  # noqa: SLF001
            leftovers.hand_over(child._process.pid, request.session)  # noqa: SLF001
    for checker in filter(None, schema_checker.shared_pool()._idle.queue):  # noqa: SLF001
        leftovers.hand_over(checker._process.pid, request.session)  # noqa: SLF001


def run_jobs(sandbox, jobs):
    """Return the result of each job."""
    results = []
    while rest := jobs[len(results) :]:
        results += (result for result, _ in sandbox.run_within_time_budget(rest))
    return results
