"""A worker runs each job of its table as often as the job's row says."""

import random
from contextlib import closing
from unittest.mock import Mock

import pytest

from fencepost.worker.jobs import USUAL_PAUSE, Job
from fencepost.worker.jobs.idle import IDLE_AFTER_SECONDS, IdleDetector
from fencepost.worker.loop import ReconnectingDbConnection
from support.workers import SteppedWorker


@pytest.fixture
def link(db_url):
    with closing(ReconnectingDbConnection(db_url, name="test")) as link:
        yield link


@pytest.mark.parametrize(("returned", "pause"), [(USUAL_PAUSE, 5), (0, 0), (15, 15)])
def test_job_waits_for_its_interval_unless_its_step_names_a_pause(returned, pause):
    assert Job("a", lambda: returned, "upkeep", every=5).run() == pause


@pytest.mark.parametrize(
    ("idle", "is_busy", "runs"), [(300, False, 1), (300, True, 2), (0, False, 2)]
)
def test_idle_worker_skips_only_jobs_that_may_slow_down(link, monkeypatch, idle, is_busy, runs):
    monkeypatch.setattr("fencepost.worker.jobs.idle.has_work_to_poll_for", lambda _: False)
    clock = Mock(return_value=0)
    detector = IdleDetector(link, while_quiet=Mock(), clock=clock)
    detector.is_notified = lambda: True
    clock.return_value = IDLE_AFTER_SECONDS
    detector()
    step = Mock(return_value=2)
    slowed = detector.run_less_often_when_idle(step, idle, lambda: is_busy)
    assert [slowed(), slowed()] == [2, 2]
    assert step.call_count == runs


def test_worker_corrects_future_times_once_a_minute(db_url, link, settings, monkeypatch):
    correct = Mock(return_value=None)
    monkeypatch.setattr("fencepost.worker.schedule.correct_future_times", correct)
    clock = Mock(return_value=0)
    worker = SteppedWorker(
        settings(db_url), link, name="w", clock=clock, rng=random.Random(0), on_request=print
    )
    with closing(worker):
        for seconds, calls in ((0, 1), (59, 1), (60, 2)):
            clock.return_value = seconds
            worker.steps["upkeep"]()
            assert correct.call_count == calls
