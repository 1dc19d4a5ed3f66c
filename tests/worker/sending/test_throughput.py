"""RequestRateTracker: a worker's request rate and p95 latency over the last five minutes."""

import pytest

from fencepost.worker.sending.throughput import THROUGHPUT_WINDOW_SECONDS, RequestRateTracker
from support.waiting import Clock


def test_empty_tracker_has_zero_rate_and_no_p95(clock: Clock) -> None:
    assert RequestRateTracker(clock).rate_and_p95_latency() == (0.0, None)


def test_rate_of_a_new_worker_is_measured_over_its_uptime(clock: Clock) -> None:
    pace = RequestRateTracker(clock)
    clock.now += 30
    pace.record_latencies([10.0] * 20)
    assert pace.rate_and_p95_latency()[0] == pytest.approx(40)


def test_requests_older_than_five_minutes_are_excluded(clock: Clock) -> None:
    pace = RequestRateTracker(clock)
    pace.record_latencies([1_000.0] * 100)
    clock.now += THROUGHPUT_WINDOW_SECONDS - 1
    pace.record_latencies([10.0] * 50)
    per_minute, p95 = pace.rate_and_p95_latency()
    assert per_minute == pytest.approx(150 * 60 / 299)
    assert p95 == pytest.approx(1_000, rel=0.02)
    clock.now += 1
    per_minute, p95 = pace.rate_and_p95_latency()
    assert per_minute == pytest.approx(10)
    assert p95 == pytest.approx(10, rel=0.02)


def test_p95_covers_all_latencies_in_the_window(clock: Clock) -> None:
    pace = RequestRateTracker(clock)
    for ms in range(1, 1_001):
        pace.record_latencies([float(ms)])
        clock.now += 0.25
    per_minute, p95 = pace.rate_and_p95_latency()
    assert per_minute == pytest.approx(240)
    assert p95 == pytest.approx(950, rel=0.02)
