"""A histogram's percentiles stay within the stated error of the exact ones, merged or not."""

import math
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost.stats.histograms import (
    FIRST_BUCKET_MAX_MS,
    MAX_RELATIVE_ERROR,
    OVERFLOW_BUCKET,
    Histogram,
    bucket_of_duration,
    representative_ms_of_bucket,
)

TEN_YEARS = 10 * 365 * 86_400_000.0
DURATIONS = st.lists(st.floats(0, TEN_YEARS), max_size=200)
SHARES = (0.01, 0.5, 0.95, 0.99, 1.0)


def nearest_rank(durations: list[float], share: float) -> float:
    return sorted(durations)[math.ceil(share * len(durations)) - 1]


@given(DURATIONS.filter(bool))
def test_percentiles_are_within_the_stated_error(durations: list[float]) -> None:
    found = Histogram.from_durations(durations)
    assert found.total_count == len(durations)
    for share in SHARES:
        exact = nearest_rank(durations, share)
        assert found.percentile(share) == pytest.approx(
            exact, rel=MAX_RELATIVE_ERROR * (1 + 1e-9), abs=FIRST_BUCKET_MAX_MS
        )


@pytest.mark.slow
@given(DURATIONS, DURATIONS, DURATIONS)
def test_merged_histograms_equal_the_histogram_of_all_durations(
    one: list[float], two: list[float], three: list[float]
) -> None:
    whole = Histogram.from_durations(one + two + three)
    parts = [Histogram.from_durations(part) for part in (one, two, three)]
    assert (parts[0] + parts[1]) + parts[2] == whole
    assert parts[0] + (parts[1] + parts[2]) == whole
    assert parts[2] + parts[0] + parts[1] == whole


@given(st.floats(0, TEN_YEARS), st.floats(0, TEN_YEARS))
def test_longer_duration_never_has_a_lower_bucket(one: float, two: float) -> None:
    shorter, longer = sorted((one, two))
    assert 0 <= bucket_of_duration(shorter) <= bucket_of_duration(longer) < OVERFLOW_BUCKET


def test_representative_duration_falls_in_its_own_bucket() -> None:
    assert [
        bucket_of_duration(representative_ms_of_bucket(bucket))
        for bucket in range(OVERFLOW_BUCKET + 1)
    ] == list(range(OVERFLOW_BUCKET + 1))
    assert all(
        one < two
        for one, two in pairwise(map(representative_ms_of_bucket, range(OVERFLOW_BUCKET + 1)))
    )


def test_empty_histogram_has_no_percentiles() -> None:
    assert Histogram().percentile(0.5) is None
    assert Histogram().total_count == 0
    assert Histogram() + Histogram() == Histogram.from_durations([])


def test_negative_and_tiny_durations_count_as_zero() -> None:
    assert Histogram.from_durations([-3, 0, FIRST_BUCKET_MAX_MS]).percentile(1) == 0
    assert bucket_of_duration(FIRST_BUCKET_MAX_MS * 1.001) == 1


@pytest.mark.parametrize("share", [0, -0.5, 1.01, 50])
def test_percentile_rejects_a_share_outside_0_to_1(share: float) -> None:
    with pytest.raises(ValueError, match="share must be above 0"):
        Histogram.from_durations([1]).percentile(share)
