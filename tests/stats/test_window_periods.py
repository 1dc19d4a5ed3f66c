"""Splitting a window of whole hours into rollup periods: hours, days and weeks."""

from datetime import UTC, datetime
from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from fencepost.stats.figures import (
    DAY,
    HOUR,
    PERIOD_ALIGNMENT_EPOCH,
    ROLLUP_PERIOD_LENGTHS,
    WEEK,
    RollupPeriodRange,
    round_down_to_period,
    split_into_rollup_periods,
)

HOURS = st.integers(0, 20 * 365 * 24).map(
    lambda hours: datetime(2020, 1, 1, tzinfo=UTC) + hours * HOUR
)


@given(HOURS, HOURS)
def test_window_splits_into_few_aligned_periods_without_gaps(
    one: datetime, other: datetime
) -> None:
    since, until = sorted((one, other))
    runs = list(split_into_rollup_periods(since, until))
    assert [since, *(run.until for run in runs)] == [*(run.since for run in runs), until]
    assert all(round_down_to_period(at, run.length) == at for run in runs for at in run[1:])
    for shorter, longer in pairwise(ROLLUP_PERIOD_LENGTHS):
        rows = sum((run.until - run.since) // shorter for run in runs if run.length == shorter)
        assert rows <= 2 * (longer // shorter - 1)


def test_weeks_begin_on_mondays() -> None:
    monday = datetime(2026, 11, 30, tzinfo=UTC)
    assert list(split_into_rollup_periods(monday - DAY, monday + 9 * DAY)) == [
        RollupPeriodRange(DAY, monday - DAY, monday),
        RollupPeriodRange(WEEK, monday, monday + WEEK),
        RollupPeriodRange(DAY, monday + WEEK, monday + 9 * DAY),
    ]
    assert (
        round_down_to_period(PERIOD_ALIGNMENT_EPOCH - HOUR, WEEK) == PERIOD_ALIGNMENT_EPOCH - WEEK
    )
