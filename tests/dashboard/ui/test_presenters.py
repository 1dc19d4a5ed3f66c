"""Formatting of durations, timestamps and axis labels."""

from datetime import UTC, datetime, timedelta

import pytest

from fencepost.dashboard.ui import presentation

START = datetime(2026, 11, 30, 16, 53, 20, tzinfo=UTC)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0 ms"), (0.38, "380 ms"), (0.9999, "1000 ms"), (6.48, "6.48 s"), (98.04, "1 min 38 s"),
        (119.99, "2 min"), (4 * 3600 + 120, "4 h 02 min"), (3 * 86400 + 4 * 3600, "3 d 04 h"),
        (-5, "-5 s"),
    ],
)  # fmt: skip
def test_duration_is_formatted_in_readable_units(seconds: float, text: str) -> None:
    assert presentation.format_duration_seconds(seconds) == text


@pytest.mark.parametrize(
    ("ago", "text"),
    [
        (0.2, "just now"), (12, "12 s ago"), (59.9, "59 s ago"), (240, "4 min ago"),
        (7200, "2 h ago"),
        (4830, "1 h 20 min ago"),
        (-38, "in 38 s"), (86400 * 6, "2026-11-24 16:53Z"), (-86400 * 6, "2026-12-06 16:53Z"),
    ],
)  # fmt: skip
def test_time_is_formatted_relative_to_now_unless_days_away(ago: float, text: str) -> None:
    assert presentation.format_relative_time(START - timedelta(seconds=ago), START) == text


def test_timestamp_is_formatted_with_milliseconds_and_zone() -> None:
    elsewhere = START.astimezone() + timedelta(microseconds=123_999)
    assert presentation.format_time_to_millisecond(elsewhere) == "2026-11-30 16:53:20.123Z"
    assert presentation.format_rfc3339(elsewhere) == "2026-11-30T16:53:20.123Z"


@pytest.mark.parametrize(
    ("ms", "text"),
    [
        (0, "0"), (250, "250 ms"), (31_400, "31.4 s"), (60_000, "1 min"), (150_000, "2 min 30 s"),
        (3_600_000, "1 h"), (5_400_000, "1 h 30 min"), (2 * 86_400_000, "2 d"),
    ],
)  # fmt: skip
def test_time_axis_label_is_short(ms: int, text: str) -> None:
    assert presentation.format_time_axis_label(ms) == text
