"""The period that statistics can answer for, and its steps in the reader's calendar."""

from bisect import bisect_right
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import pairwise
from typing import Final

from fencepost.deliveries.filters import to_absolute_time
from fencepost.stats.figures import (
    HOUR,
    MINUTE,
    TimeWindow,
    round_down_to_period,
    round_up_to_period,
)

MINUTE_ROLLUP_RETENTION: Final = timedelta(hours=25)
"""How long per-minute rollups are kept before they are compacted into hourly ones.

A busy subscription needs about 0.8 kB per minute. That makes 1.2 MB for the minutes, 1.5 MB for 30
days of hours, and a sixth of that for days and weeks.
"""

_MAX_STEPS: Final = 60
_STEP_LENGTHS: Final = (
    *(timedelta(minutes=minutes) for minutes in (1, 2, 5, 10, 15, 30)),
    *(timedelta(hours=hours) for hours in (1, 2, 3, 6)),
    *(timedelta(days=days) for days in (1, 2, 7, 28)),
)


def resolution_at(at: datetime, now: datetime) -> timedelta:
    """Return how finely the statistics of a time are kept: by the minute, or by the hour."""
    return HOUR if at < round_down_to_period(now - MINUTE_ROLLUP_RETENTION, HOUR) else MINUTE


def resolve_period(
    since: datetime | timedelta, until: datetime | timedelta | None, now: datetime
) -> TimeWindow:
    """Widen a period to the minutes or hours that are kept of it, and end it now at the latest."""
    first, last = _cut_off_future(since, until, now)
    start = round_down_to_period(first, resolution_at(first, now))
    if first >= last:
        return TimeWindow(start, start)
    end = round_up_to_period(last, resolution_at(last, now))
    return TimeWindow(start, min(end, now.astimezone(UTC)))


def _cut_off_future(
    since: datetime | timedelta, until: datetime | timedelta | None, now: datetime
) -> tuple[datetime, datetime]:
    now = now.astimezone(UTC)
    first = to_absolute_time(since, now)
    last = to_absolute_time(until or now, now)
    return min(first, now).astimezone(UTC), min(last, now).astimezone(UTC)


def choose_step_length(
    since: datetime | timedelta, until: datetime | timedelta | None, now: datetime
) -> timedelta:
    """Return a length that divides a period into about 60 steps, or fewer."""
    first, last = _cut_off_future(since, until, now)
    shortest = max((last - first) / _MAX_STEPS, resolution_at(first, now))
    longest = _STEP_LENGTHS[-1]
    multiple_of_longest = longest * -(-shortest // longest)
    return next((each for each in _STEP_LENGTHS if each >= shortest), multiple_of_longest)


@dataclass(frozen=True, slots=True)
class Steps:
    """A window's steps, which lie between ``edges``. The outer edges may be outside the window.

    A step in which the clocks change is longer or shorter than ``length``.
    """

    window: TimeWindow
    length: timedelta
    edges: tuple[datetime, ...]
    zone: tzinfo = UTC

    @property
    def windows(self) -> list[TimeWindow]:
        """The part of the window that each step covers."""
        return [
            TimeWindow(max(since, self.window.since), min(until, self.window.until))
            for since, until in pairwise(self.edges)
        ]

    def index_of(self, at: datetime) -> int:
        """Return the step that has a time, or else the nearest one."""
        return bisect_right(self.edges, at, 1, len(self.edges) - 1) - 1

    def share_before(self, at: datetime) -> float:
        """Return a time's place from 0 to 1, where all steps are equally wide."""
        n = self.index_of(at)
        since, until = self.edges[n : n + 2]
        return (n + (at - since) / (until - since)) / (len(self.edges) - 1)


def divide_into_steps(
    window: TimeWindow, length: timedelta, now: datetime, zone: tzinfo = UTC
) -> Steps:
    """Divide a resolved window at a zone's round times, or just after where those are not kept."""
    resolution = resolution_at(window.since, now)
    on_clock = window.since.astimezone(zone).replace(tzinfo=UTC)
    first_on_clock = round_down_to_period(on_clock, length)

    def find_edge(n: int) -> datetime:
        if length <= HOUR:  # an hour that the clocks repeat has steps of its own
            at = window.since - (on_clock - first_on_clock) + n * length
        else:
            at = (first_on_clock + n * length).replace(tzinfo=zone)
        return round_up_to_period(at.astimezone(UTC), resolution)

    edges = [find_edge(0)]
    while edges[-1] < window.until:
        edges.append(find_edge(len(edges)))
    return Steps(window, length, tuple(dict.fromkeys(edges)), zone)
