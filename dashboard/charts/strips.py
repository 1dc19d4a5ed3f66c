"""The deliveries of one event, drawn one per line on a shared time axis."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from fencepost.dashboard.charts.axis import (
    AxisBreak,
    TimeIntervalMs,
    WaterfallTick,
    WaterfallTimeAxis,
    subtract_intervals,
)
from fencepost.dashboard.charts.waterfall import finished_segment_colour
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.presentation import StateStyle
from fencepost.deliveries.timeline import Segment, SegmentKind, Timeline

_IDLE_SEGMENT_KINDS: Final = frozenset(
    {SegmentKind.WAITING, SegmentKind.SLEEPING, SegmentKind.HELD}
)
# A period in which no delivery is worked on can be shortened on the time axis if it lasts over this
# many times the total time in which any is.
_IDLE_RATIO_FOR_AXIS_BREAK: Final = 3


@dataclass(frozen=True, slots=True)
class StripSegment:
    """One segment of a strip."""

    kind: SegmentKind
    look: StateStyle
    x: float
    width: float
    start_ms: int  # measured from when the event's first delivery was received
    duration_ms: int
    title: str
    end: StateStyle | None  # the outcome icon

    @property
    def tone(self) -> str:
        """The segment's colour, which is its outcome's colour if it has an outcome."""
        return self.end.tone if self.end else finished_segment_colour(self.look, None)


@dataclass(frozen=True, slots=True)
class DeliveryTimelineStrip:
    """One delivery's line in the chart. ``says`` describes it for screen readers."""

    marks: tuple[StripSegment, ...]
    says: str


@dataclass(frozen=True, slots=True)
class EventDeliveriesChart:
    """The strips by delivery id, and their shared axis."""

    of: Mapping[UUID, DeliveryTimelineStrip]
    ticks: tuple[WaterfallTick, ...]
    cuts: tuple[AxisBreak, ...]
    can_compress: bool  # there are long idle periods that could be shortened on the axis
    is_open: bool  # a delivery is still in progress


def lay_out_delivery_strips(
    timelines: Mapping[UUID, Timeline], *, is_compressed: bool = False
) -> EventDeliveriesChart:
    """Lay out deliveries on one axis, from the first receipt to the last outcome.

    Periods in which every delivery is parked (finished, unless it is replayed) are always
    shortened. ``is_compressed`` also shortens long waits.
    """
    origins = [each.origin for each in timelines.values() if each.origin is not None]
    origin = min(origins, default=None)
    offset_segments = {
        id_: [
            (_timeline_start_offset_ms(timeline, origin), segment) for segment in timeline.segments
        ]
        for id_, timeline in timelines.items()
    }
    spans = [
        (offset + segment.start_ms, offset + segment.end_ms, segment)
        for segments in offset_segments.values()
        for offset, segment in segments
        if segment.kind is not SegmentKind.PARKED
    ]
    end = max((stop for _, stop, _ in spans), default=1)
    parked, idle = _parked_and_idle_periods(spans, end)
    cuts = idle if is_compressed else parked
    axis = WaterfallTimeAxis(0, end, cuts)
    return EventDeliveriesChart(
        of={
            id_: _lay_out_strip(timelines[id_], segments, axis)
            for id_, segments in offset_segments.items()
        },
        ticks=tuple(axis.ticks),
        cuts=tuple(axis.breaks),
        can_compress=idle != parked,
        is_open=any(segment.is_open for *_, segment in spans),
    )


def _parked_and_idle_periods(
    spans: Sequence[tuple[int, int, Segment]], end: int
) -> tuple[list[tuple[int, int]], list[tuple[int, int]]]:
    """Return when all deliveries are parked, and the long periods in which all wait."""
    alive = [(start, stop) for start, stop, _ in spans]
    active = [
        (start, stop) for start, stop, segment in spans if segment.kind not in _IDLE_SEGMENT_KINDS
    ]
    parked = list(subtract_intervals([(0, end)], alive)) if alive else []
    idle = (
        list(_gaps_worth_axis_break(subtract_intervals([(0, end)], active), end)) if active else []
    )
    return parked, idle


def _timeline_start_offset_ms(timeline: Timeline, origin: datetime | None) -> int:
    if timeline.origin is None or origin is None:
        return 0
    return (timeline.origin - origin) // timedelta(milliseconds=1)


def _gaps_worth_axis_break(gaps: Iterator[TimeIntervalMs], end: int) -> Iterator[TimeIntervalMs]:
    """Return the gaps that are long enough to dwarf everything else."""
    candidates = list(gaps)
    busy = max(1, end - sum(stop - start for start, stop in candidates))
    return (gap for gap in candidates if gap[1] - gap[0] > _IDLE_RATIO_FOR_AXIS_BREAK * busy)


def _lay_out_strip(
    timeline: Timeline, segments: list[tuple[int, Segment]], axis: WaterfallTimeAxis
) -> DeliveryTimelineStrip:
    marks = []
    for offset, segment in segments:
        if segment.kind is SegmentKind.PARKED:
            continue
        start = offset + segment.start_ms
        x = axis.x_percent(start)
        label = presentation.timeline_segment_label(segment)
        duration_text = presentation.format_duration_ms(segment.duration_ms)
        suffix = " so far" if segment.is_open else ""
        mark = StripSegment(
            kind=segment.kind,
            look=presentation.TIMELINE_SEGMENT_STYLES[segment.kind],
            x=x,
            width=round(axis.x_percent(start + segment.duration_ms) - x, 3),
            start_ms=start,
            duration_ms=segment.duration_ms,
            title=f"{label} {duration_text}{suffix}",
            end=presentation.attempt_outcome_style(timeline.row_that_ended_segment(segment)),
        )
        marks.append(mark)
    return DeliveryTimelineStrip(tuple(marks), ", then ".join(mark.title for mark in marks))
