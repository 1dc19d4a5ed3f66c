"""Formatting timestamps for display."""

from datetime import UTC, datetime, timedelta, timezone

from fencepost.text import format_timestamp


def test_timestamp_is_formatted_in_utc() -> None:
    at = datetime(2026, 11, 30, 22, 38, 20, 123_999, tzinfo=timezone(timedelta(hours=5.75)))
    assert format_timestamp(at) == "2026-11-30 16:53:20.123Z"


def test_whole_seconds_keep_their_milliseconds_so_that_columns_align() -> None:
    assert format_timestamp(datetime(2026, 11, 30, tzinfo=UTC)) == "2026-11-30 00:00:00.000Z"
