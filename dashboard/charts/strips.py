"""The deliveries of one event, drawn one per line on a shared time axis."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from uuid import UUID

from fencepost.dashboard.charts.axis import (
    IDLE_RATIO_FOR_AXIS_BREAK,
    AxisBreak,
    TimeIntervalMs,
    WaterfallTick,
    WaterfallTimeAxis,
    subtract_intervals,
)
from fencepost.dashboard.charts.waterfall import IDLE_SEGMENT_KINDS, finished_segment_colour
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.presentation import StateStyle
from fencepost.deliveries.timeline import Segment, SegmentKind, Timeline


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
    shown = {id_: _unparked_segments_from(origin, each) for id_, each in timelines.items()}
    segments = [segment for each in shown.values() for segment in each]
    end = max((each.end_ms for each in segments), default=1)
    parked = _gaps_between(segments, end)
    active = [each for each in segments if each.kind not in IDLE_SEGMENT_KINDS]
    idle = _gaps_worth_axis_break(_gaps_between(active, end), end)
    cuts = idle if is_compressed else parked
    axis = WaterfallTimeAxis(0, end, cuts)
    return EventDeliveriesChart(
        of={id_: _lay_out_strip(timelines[id_], each, axis) for id_, each in shown.items()},
        ticks=tuple(axis.ticks),
        cuts=tuple(axis.breaks),
        can_compress=idle != parked,
        is_open=any(segment.is_open for segment in segments),
    )


def _unparked_segments_from(origin: datetime | None, timeline: Timeline) -> list[Segment]:
    """Return the segments to draw, with their starts measured from the chart's ``origin``."""
    if timeline.origin is None or origin is None:
        return []
    offset = (timeline.origin - origin) // timedelta(milliseconds=1)
    return [
        replace(each, start_ms=offset + each.start_ms)
        for each in timeline.segments
        if each.kind is not SegmentKind.PARKED
    ]


def _gaps_between(segments: Sequence[Segment], end: int) -> list[TimeIntervalMs]:
    busy = [(each.start_ms, each.end_ms) for each in segments]
    return list(subtract_intervals([(0, end)], busy)) if busy else []


def _gaps_worth_axis_break(gaps: Sequence[TimeIntervalMs], end: int) -> list[TimeIntervalMs]:
    """Return the gaps that are long enough to dwarf everything else."""
    busy = max(1, end - sum(stop - start for start, stop in gaps))
    return [gap for gap in gaps if gap[1] - gap[0] > IDLE_RATIO_FOR_AXIS_BREAK * busy]


def _lay_out_strip(
    timeline: Timeline, segments: Sequence[Segment], axis: WaterfallTimeAxis
) -> DeliveryTimelineStrip:
    marks = []
    for segment in segments:
        x = axis.x_percent(segment.start_ms)
        label = presentation.timeline_segment_label(segment)
        duration_text = presentation.format_duration_ms(segment.duration_ms)
        suffix = " so far" if segment.is_open else ""
        mark = StripSegment(
            kind=segment.kind,
            look=presentation.TIMELINE_SEGMENT_STYLES[segment.kind],
            x=x,
            width=round(axis.x_percent(segment.end_ms) - x, 3),
            start_ms=segment.start_ms,
            duration_ms=segment.duration_ms,
            title=f"{label} {duration_text}{suffix}",
            end=presentation.attempt_outcome_style(timeline.row_that_ended_segment(segment)),
        )
        marks.append(mark)
    return DeliveryTimelineStrip(tuple(marks), ", then ".join(mark.title for mark in marks))
