"""The small timeline in each row of a list. All rows share one logarithmic scale."""

import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple

from fencepost.deliveries.states import FINISHED, UNDER_LEASE, Fact, State
from fencepost.deliveries.timeline import time_of_receipt
from fencepost.models import Delivery
from fencepost.store.history.row_timelines import FENCED_STATE, TimelineMarker

LOG_SCALE_KNEE_SECONDS: Final = 0.25
"""A time's position is proportional to ``ln(1 + seconds / this unit)``, as in ``rows.js``."""

TICK_LABELS_BY_AXIS_SECONDS: Final[Mapping[int, Mapping[int, str]]] = {
    600: {0: "0", 1: "1 s", 10: "10 s", 60: "1 min", 600: "10 min"},
    6 * 3600: {0: "0", 1: "1 s", 60: "1 min", 900: "15 min", 6 * 3600: "6 h"},
    4 * 86400: {0: "0", 10: "10 s", 300: "5 min", 3 * 3600: "3 h", 4 * 86400: "4 d"},
    30 * 86400: {0: "0", 10: "10 s", 600: "10 min", 12 * 3600: "12 h", 30 * 86400: "30 d"},
}
"""For each time scale, keyed by its length in seconds: its tick labels, keyed by their seconds."""

_MARKER_STYLE_BY_STATE: Final[Mapping[str, str]] = {
    State.DELIVERED: "done",
    State.DLQ: "dead",
    Fact.FAILED: "fail",
    FENCED_STATE: "fenced",
}


@dataclass(frozen=True, slots=True)
class RowTimeScale:
    """Maps the time since a delivery was received to a position in percent."""

    end: int  # the scale's length in seconds; a key of TICK_LABELS_BY_AXIS_SECONDS

    @classmethod
    def smallest_that_fits(
        cls, rows: Iterable[tuple[Delivery, Sequence[TimelineMarker]]], now: datetime
    ) -> RowTimeScale:
        """Return the shortest scale with room for every row, or else the longest."""
        longest = max(
            (
                (_timeline_end_time(row, now) - _received_at(row, marks)).total_seconds()
                for row, marks in rows
            ),
            default=0,
        )
        return cls(
            next(
                (end for end in TICK_LABELS_BY_AXIS_SECONDS if end >= longest),
                max(TICK_LABELS_BY_AXIS_SECONDS),
            )
        )

    @property
    def ticks(self) -> list[tuple[float, str]]:
        """The position and text of each label."""
        return [
            (self.x_percent(seconds), text)
            for seconds, text in TICK_LABELS_BY_AXIS_SECONDS[self.end].items()
        ]

    def x_percent(self, seconds: float) -> float:
        """Return the position of a time in percent. Times beyond the scale are drawn at its end."""
        inside = min(max(seconds, 0), self.end)
        return round(
            100
            * math.log1p(inside / LOG_SCALE_KNEE_SECONDS)
            / math.log1p(self.end / LOG_SCALE_KNEE_SECONDS),
            2,
        )


class AttemptXRange(NamedTuple):
    """Where one HTTP request starts and stops on the timeline."""

    start: float
    stop: float
    is_lost: bool  # the worker's lease expired before it recorded the request's outcome


@dataclass(frozen=True, slots=True)
class DeliveryRowTimeline:
    """One delivery's timeline."""

    received_at: datetime  # when the timeline begins
    seconds: float  # how long it took, or has taken so far
    stop: float  # where the timeline ends: at the delivery's outcome, or at the current time
    is_open: bool  # the delivery is unfinished, so its timeline keeps growing
    requests: Sequence[AttemptXRange]
    sending: float | None  # the position at which the request in flight started, if there is one
    # Each marker's position, and the name of the shape that ``deliveries/_rows.html`` draws for it.
    points: Sequence[tuple[float, str]]
    due: float | None  # the position of the next attempt, if it is scheduled for the future


def lay_out_row_timeline(
    row: Delivery, marks: Sequence[TimelineMarker], scale: RowTimeScale, now: datetime
) -> DeliveryRowTimeline:
    """Lay out a delivery's attempts, waits and outcome."""
    received_at = _received_at(row, marks)

    def x_percent_at(at: datetime) -> float:
        return scale.x_percent((at - received_at).total_seconds())

    is_open = row.current_state not in FINISHED
    trail = [mark for mark in marks if mark.state not in {State.RECEIVED, FENCED_STATE}]
    last = trail[-1] if trail else None
    last_at = last.at if last else row.updated_at
    is_sending = last is not None and last.state == row.current_state == State.ATTEMPTED
    due = _next_attempt_time(row, now)
    stop_at = now if is_open else last_at
    return DeliveryRowTimeline(
        received_at=received_at,
        seconds=max(0, (stop_at - received_at).total_seconds()),
        stop=x_percent_at(stop_at),
        is_open=is_open,
        requests=[
            AttemptXRange(
                x_percent_at(sent.at), x_percent_at(end.at), end.state == Fact.LEASE_EXPIRED
            )
            for sent, end in itertools.pairwise(trail)
            if sent.state == State.ATTEMPTED
        ],
        sending=x_percent_at(last_at) if is_sending else None,
        points=[
            (x_percent_at(mark.at), _MARKER_STYLE_BY_STATE[mark.state])
            for mark in marks
            if mark.state in _MARKER_STYLE_BY_STATE
        ],
        due=x_percent_at(due) if due else None,
    )


def _received_at(row: Delivery, marks: Sequence[TimelineMarker]) -> datetime:
    trail_began_at = next((mark.at for mark in marks if mark.state == State.RECEIVED), None)
    return time_of_receipt(row, trail_began_at)


def _next_attempt_time(row: Delivery, now: datetime) -> datetime | None:
    """Return when a waiting delivery is due, if that is in the future."""
    if row.current_state in FINISHED or row.current_state in UNDER_LEASE or row.deferred_for:
        return None
    due = row.next_attempt_at
    return due if due and due > now else None


def _timeline_end_time(row: Delivery, now: datetime) -> datetime:
    if row.current_state in FINISHED:
        return row.dead_at or row.updated_at
    return _next_attempt_time(row, now) or now
