"""Rates and costs of a benchmark's samples: what start and end of a run cost is not in them."""

from __future__ import annotations

import pytest

from fencepost.bench.results import ProgressAndCpuSample, ProgressSampleSeries


def samples(*points: tuple[float, int, float]) -> list[ProgressAndCpuSample]:
    """Make samples of moments, requests and the worker's seconds; memory grows by 1 MB each."""
    return [
        ProgressAndCpuSample(at=at, done=done, cpu={"worker": cpu}, memory_mb=100.0 + place)
        for place, (at, done, cpu) in enumerate(points)
    ]


RUN = ProgressSampleSeries(
    samples(
        (0.0, 0, 0.0),
        (2.0, 100, 5.0),  # a slow and dear start
        (3.0, 500, 5.2),
        (4.0, 900, 5.4),
        (9.0, 1000, 9.0),  # and a slow end
    ),
    1000,
)


def test_the_steady_stretch_has_neither_start_nor_end() -> None:
    even = RUN.without_warm_up_and_cool_down()
    assert even.requests_per_second == pytest.approx(800 / 2)
    assert even.cpu_us_per_request("worker") == pytest.approx(0.4 / 800 * 1e6)


def test_all_of_it_has_both() -> None:
    assert RUN.requests_per_second == pytest.approx(1000 / 9)
    assert RUN.cpu_us_per_request("worker") == pytest.approx(9000)


def test_a_run_of_one_leap_counts_as_a_whole() -> None:
    leap = ProgressSampleSeries(samples((0.0, 0, 0.0), (0.5, 1000, 0.1)), 1000)
    assert leap.without_warm_up_and_cool_down().requests_per_second == pytest.approx(2000)


def test_a_stretch_too_short_to_time_counts_as_a_whole() -> None:
    short = ProgressSampleSeries(samples((0.0, 0, 0.0), (0.5, 200, 0.1), (0.55, 1000, 0.1)), 1000)
    assert short.without_warm_up_and_cool_down().cpu_us_per_request("worker") == pytest.approx(100)


def test_a_share_is_the_first_sample_that_reaches_it() -> None:
    assert RUN.first_sample_at_progress(0.2).memory_mb == pytest.approx(102)
    assert RUN.first_sample_at_progress(1).memory_mb == pytest.approx(104)


def test_what_nobody_measured_or_did_has_no_figure() -> None:
    assert RUN.cpu_us_per_request("store") is None
    nothing = ProgressSampleSeries(samples((0.0, 0, 0.0), (1.0, 0, 0.1)), 1000)
    assert nothing.requests_per_second is None
    assert nothing.cpu_us_per_request("worker") is None
