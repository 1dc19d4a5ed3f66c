"""Request rates and CPU costs from a benchmark's samples, with and without warm-up."""

import pytest

from fencepost.bench.results import ProgressAndCpuSample, ProgressSampleSeries


def samples(*points: tuple[float, int, float]) -> list[ProgressAndCpuSample]:
    """Make samples from (time, requests, worker's CPU seconds). Each has 1 MB more memory."""
    return [
        ProgressAndCpuSample(at=at, done=done, cpu={"worker": cpu}, memory_mb=100.0 + place)
        for place, (at, done, cpu) in enumerate(points)
    ]


RUN = ProgressSampleSeries(
    samples(
        (0.0, 0, 0.0),
        (2.0, 100, 5.0),  # a slow and costly start
        (3.0, 500, 5.2),
        (4.0, 900, 5.4),
        (9.0, 1000, 9.0),  # and a slow end
    ),
    1000,
)


def test_trimmed_series_excludes_warm_up_and_cool_down() -> None:
    even = RUN.without_warm_up_and_cool_down()
    assert even.requests_per_second == pytest.approx(800 / 2)
    assert even.cpu_us_per_request("worker") == pytest.approx(0.4 / 800 * 1e6)


def test_untrimmed_series_includes_warm_up_and_cool_down() -> None:
    assert RUN.requests_per_second == pytest.approx(1000 / 9)
    assert RUN.cpu_us_per_request("worker") == pytest.approx(9000)


def test_a_series_of_two_samples_is_not_trimmed() -> None:
    leap = ProgressSampleSeries(samples((0.0, 0, 0.0), (0.5, 1000, 0.1)), 1000)
    assert leap.without_warm_up_and_cool_down().requests_per_second == pytest.approx(2000)


def test_a_series_is_not_trimmed_if_too_little_time_would_remain() -> None:
    short = ProgressSampleSeries(samples((0.0, 0, 0.0), (0.5, 200, 0.1), (0.55, 1000, 0.1)), 1000)
    assert short.without_warm_up_and_cool_down().cpu_us_per_request("worker") == pytest.approx(100)


def test_first_sample_at_progress_is_the_earliest_to_reach_the_fraction() -> None:
    assert RUN.first_sample_at_progress(0.2).memory_mb == pytest.approx(102)
    assert RUN.first_sample_at_progress(1).memory_mb == pytest.approx(104)


def test_rate_and_cpu_cost_are_none_without_measurements_or_requests() -> None:
    assert RUN.cpu_us_per_request("store") is None
    nothing = ProgressSampleSeries(samples((0.0, 0, 0.0), (1.0, 0, 0.1)), 1000)
    assert nothing.requests_per_second is None
    assert nothing.cpu_us_per_request("worker") is None
