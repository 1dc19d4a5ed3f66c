"""A delivery's timeline as its page shows it: stages, waterfall bars and trail lines."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

from fencepost.dashboard.charts.axis import (
    IDLE_RATIO_FOR_AXIS_BREAK,
    AxisBreak,
    TimeIntervalMs,
    WaterfallTick,
    WaterfallTimeAxis,
    subtract_intervals,
)
from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.presentation import StateStyle
from fencepost.deliveries import customer_wording, explanation
from fencepost.deliveries.explanation import (
    FENCED_OUT_LABEL,
    describe_fenced_write,
    describe_trail_row,
    format_time_offset,
)
from fencepost.deliveries.states import UNDER_LEASE, Fact, State
from fencepost.deliveries.timeline import AWAITING_CLAIM_KINDS, Segment, SegmentKind, Timeline
from fencepost.models import ErrorClass, FencedWrite, TrailRow, source_name_from_event_host

IDLE_SEGMENT_KINDS: Final = frozenset(
    {SegmentKind.WAITING, SegmentKind.SLEEPING, SegmentKind.KEPT_BACK, SegmentKind.PARKED}
)
_MIN_VISIBLE_WIDTH_PERCENT: Final = (
    0.4  # percent (about three pixels); a narrower bar is hard to see
)
_AXIS_HEADROOM_FRACTION: Final = 0.06
_MIN_AXIS_HEADROOM_MS: Final = 4_000
_LEASED_SEGMENT_KINDS: Final = frozenset({SegmentKind.PREPARING, SegmentKind.IN_FLIGHT})
_LEASED_OR_FENCED_KINDS: Final = _LEASED_SEGMENT_KINDS | {SegmentKind.FENCED}
_OPERATOR_ACTION_STATES: Final = frozenset({Fact.REPLAYED, Fact.DISCARDED})
_MAX_UNCOLLAPSED_STAGES: Final = 40
_FIRST_STAGES_SHOWN = 4
_LAST_STAGES_SHOWN = 24


@dataclass(frozen=True, slots=True)
class SegmentBar:
    """The bar for one segment. Positions are in percent of the axis."""

    key: str  # the bar's HTML element id
    segment: Segment
    look: StateStyle
    label: str
    offset: str  # the segment's start, measured from when the delivery was received
    took: str
    x: float
    width: float
    end: StateStyle | None  # the outcome icon
    since: datetime | None  # start time, if the segment has not ended yet
    growth: float  # how fast an unfinished segment's bar widens, in percent of the axis per second

    @property
    def tone(self) -> str:
        """The bar's colour. A segment that is still open has the colour of its kind."""
        return self.look.tone if self.since else finished_segment_colour(self.look, self.end)


def finished_segment_colour(look: StateStyle, outcome: StateStyle | None) -> str:
    """Return a finished segment's colour: its outcome's for preparing and in-flight segments."""
    if look.tone != "busy":
        return look.tone
    return outcome.tone if outcome else "quiet"


@dataclass(frozen=True, slots=True)
class StageRow:
    """A stage and its bars. An operator action has no bars, only a position."""

    key: str
    stage: TimelineStage
    bars: tuple[SegmentBar, ...]
    x: float | None
    offset: str | None

    @property
    def has_title_row(self) -> bool:
        """Whether the title gets its own row."""
        return len(self.bars) != 1 or self.bars[0].segment.kind in _LEASED_OR_FENCED_KINDS


@dataclass(frozen=True, slots=True)
class CollapsedStagesRow:
    """A placeholder for collapsed stages."""

    folded: CollapsedStages
    x: float
    width: float


@dataclass(frozen=True, slots=True)
class Waterfall:
    """The complete chart."""

    rows: tuple[StageRow | CollapsedStagesRow, ...]
    ticks: tuple[WaterfallTick, ...]
    cuts: tuple[AxisBreak, ...]
    can_compress: bool  # shortening idle periods would reveal bars that are too narrow to see
    now_x: float | None  # position of the current time, if a bar is growing
    room_ms: int | None  # how long a growing bar has until it reaches the end of the axis
    attempts: tuple[int, ...]  # all attempt numbers, for navigation


def lay_out_waterfall(
    timeline: Timeline,
    *,
    is_compressed: bool = False,
    attempt: int | None = None,
    is_whole: bool = False,
) -> Waterfall:
    """Lay out a timeline, or only one ``attempt`` of it.

    ``is_compressed`` cuts long idle periods. ``is_whole`` keeps a long timeline from collapsing.
    """
    stages = split_into_stages(timeline)
    attempts = sorted({stage.attempt for stage in stages if stage.attempt and stage.was_sent})
    if attempt is not None:
        stages = stages_of_attempt(stages, attempt)
    segments = [segment for stage in stages for _, segment in stage.segments]
    axis = _build_time_axis(segments, is_compressed=is_compressed)
    growing = [each.end_ms for each in segments if each.is_open and each.end_ms < axis.end]
    row_stages = stages if is_whole else list(collapse_middle_stages(stages))
    return Waterfall(
        rows=tuple(_lay_out_stage_rows(timeline, row_stages, axis)),
        ticks=tuple(axis.ticks),
        cuts=tuple(axis.breaks),
        can_compress=is_compressed or _needs_axis_breaks(segments, axis),
        now_x=axis.x_percent(growing[0]) if growing else None,
        room_ms=axis.end - growing[0] if growing else None,
        attempts=tuple(attempts),
    )


def _needs_axis_breaks(segments: Sequence[Segment], axis: WaterfallTimeAxis) -> bool:
    """Return whether an active bar is too narrow to read, and an idle period could be cut."""
    narrowest = _MIN_VISIBLE_WIDTH_PERCENT * (axis.end - axis.start)
    active = (each for each in segments if each.kind not in IDLE_SEGMENT_KINDS)
    has_sliver = any(100 * each.duration_ms < narrowest for each in active)
    return has_sliver and bool(_idle_intervals_to_shorten(segments, is_compressed=True))


def _build_time_axis(segments: Sequence[Segment], *, is_compressed: bool) -> WaterfallTimeAxis:
    if not segments:
        return WaterfallTimeAxis(0, 1)
    start = segments[0].start_ms
    end = max(segment.end_ms for segment in segments)
    cuts = _idle_intervals_to_shorten(segments, is_compressed=is_compressed)
    is_end_cut = bool(cuts) and cuts[-1][1] == end
    if any(
        each.is_open and not _always_gets_axis_break(each) and not (is_end_cut and each.duration_ms)
        for each in segments
    ):
        # Extend the axis, so that the bar of an unfinished segment can grow until the next redraw.
        scaled_ms = end - start - sum(stop - begin for begin, stop in cuts)
        end += max(_MIN_AXIS_HEADROOM_MS, int(scaled_ms * _AXIS_HEADROOM_FRACTION))
    return WaterfallTimeAxis(start, end, cuts)


def _always_gets_axis_break(segment: Segment) -> bool:
    """Return whether a segment is always drawn shortened, because it can last indefinitely."""
    return segment.kind is SegmentKind.PARKED


def _idle_intervals_to_shorten(
    segments: Sequence[Segment], *, is_compressed: bool
) -> list[TimeIntervalMs]:
    """Return the idle intervals to shorten, in order, except where a fenced worker was running."""
    active = [each for each in segments if each.kind not in IDLE_SEGMENT_KINDS and each.duration_ms]
    min_idle_ms = IDLE_RATIO_FOR_AXIS_BREAK * max(1, sum(each.duration_ms for each in active))
    idle = [
        (each.start_ms, each.end_ms)
        for each in segments
        if each.kind in IDLE_SEGMENT_KINDS
        and each.duration_ms
        and (
            _always_gets_axis_break(each)
            or (is_compressed and active and each.duration_ms > min_idle_ms)
        )
    ]
    fenced_intervals = [
        (each.start_ms, each.end_ms) for each in active if each.kind is SegmentKind.FENCED
    ]
    return list(subtract_intervals(idle, fenced_intervals))


def _lay_out_stage_rows(
    timeline: Timeline, stages: Sequence[TimelineStage | CollapsedStages], axis: WaterfallTimeAxis
) -> Iterator[StageRow | CollapsedStagesRow]:
    for number, stage in enumerate(stages):
        if isinstance(stage, CollapsedStages):
            x = axis.x_percent(stage.start_ms)
            yield CollapsedStagesRow(stage, x, round(axis.x_percent(stage.end_ms) - x, 3))
            continue
        at = stage.act_ms
        first = stage.segments[0][1] if stage.segments else None
        begin = first.start_ms if at is None and first else at
        stage_id = first.seq if first else f"act-{number}"
        yield StageRow(
            key=f"stage-{stage_id}-{number}",
            stage=stage,
            bars=tuple(
                _lay_out_bar(timeline, index, segment, axis) for index, segment in stage.segments
            ),
            x=None if at is None else axis.x_percent(at),
            offset=None if begin is None else format_time_offset(timedelta(milliseconds=begin)),
        )


def _lay_out_bar(
    timeline: Timeline, index: int, segment: Segment, axis: WaterfallTimeAxis
) -> SegmentBar:
    x = axis.x_percent(segment.start_ms)
    began = timedelta(milliseconds=segment.start_ms)
    end_icon = presentation.attempt_outcome_style(timeline.row_that_ended_segment(segment))
    if segment.kind is SegmentKind.FENCED:
        end_icon = presentation.TRAIL_ROW_STYLES[FENCED_OUT_LABEL]
    return SegmentBar(
        key=f"bar-{index}",
        segment=segment,
        look=presentation.timeline_segment_style(segment.kind),
        label=presentation.timeline_segment_label(segment),
        offset=format_time_offset(began),
        took=presentation.format_duration_ms(segment.duration_ms),
        x=x,
        width=round(axis.x_percent(segment.end_ms) - x, 3),
        end=end_icon,
        since=timeline.origin + began if segment.is_open and timeline.origin else None,
        growth=axis.bar_growth_percent_per_second(segment.end_ms) if segment.is_open else 0.0,
    )


# Stages


@dataclass(slots=True)
class TimelineStage:
    """Related segments: an attempt and its queueing, a wait to retry, or an operator's action."""

    title: str
    look: StateStyle
    outcome: str = ""
    note: str = ""
    # Each segment is paired with its index in the timeline.
    segments: list[tuple[int, Segment]] = field(default_factory=list)
    worker_id: str | None = None
    fencing_token: int | None = None
    attempt: int | None = None
    # The time of a stage that has no duration, such as an operator's action.
    act_ms: int | None = None
    # The stage shows a worker that had lost its lease, so it overlaps the other stages in time.
    is_lane: bool = False
    was_sent: bool = False


@dataclass(frozen=True, slots=True)
class CollapsedStages:
    """A summary of the collapsed middle of a long timeline."""

    count: int
    summary: str
    start_ms: int
    end_ms: int


@dataclass(frozen=True, slots=True)
class TimeSpentInSegmentKind:
    """The share of the total time spent in one kind of segment."""

    look: StateStyle
    kind: SegmentKind
    took: str
    percent: float
    x: float
    width: float


def split_into_stages(timeline: Timeline) -> list[TimelineStage]:
    """Divide a timeline into its stages, in order."""
    result: list[TimelineStage] = []
    fenced_leases = {(each.worker_id, each.fencing_token) for each in timeline.fenced}
    for index, segment in enumerate(timeline.segments):
        ending = timeline.row_that_ended_segment(segment)
        if not result or not _segment_continues_stage(result[-1], segment):
            result.append(_new_stage_for_segment(timeline, segment))
        stage = result[-1]
        stage.segments.append((index, segment))
        if segment.kind in _LEASED_SEGMENT_KINDS:
            stage.worker_id = segment.worker_id
            stage.fencing_token = segment.fencing_token
            stage.was_sent |= segment.kind is SegmentKind.IN_FLIGHT
        if segment.kind in _LEASED_SEGMENT_KINDS | AWAITING_CLAIM_KINDS:
            stage.title, stage.look, stage.outcome = _describe_attempt_outcome(segment, ending)
        if not ending:
            continue
        if extra := _operator_or_lost_worker_stage(timeline, segment, ending, fenced_leases):
            result.append(extra)
    return result


def _operator_or_lost_worker_stage(
    timeline: Timeline,
    segment: Segment,
    ending: TrailRow,
    fenced_leases: Collection[tuple[str, int]],
) -> TimelineStage | None:
    """Return the stage for an operator's action, or for a worker that was never heard of again."""
    if ending.state in _OPERATOR_ACTION_STATES and not customer_wording.unmet_filter_condition(
        ending
    ):
        return _replay_or_discard_stage(timeline, ending)
    lease = (ending.worker_id or "", ending.fencing_token or 0)
    if ending.state == Fact.LEASE_EXPIRED and ending.worker_id and lease not in fenced_leases:
        return _stage_without_lease(segment, "never reported back", act_ms=segment.end_ms)
    return None


def _segment_continues_stage(stage: TimelineStage, segment: Segment) -> bool:
    """Return whether a segment continues the stage's sequence of wait, claim and request."""
    if segment.kind not in _LEASED_SEGMENT_KINDS or not stage.segments:
        return False
    before = stage.segments[-1][1]
    return (
        before.kind in AWAITING_CLAIM_KINDS | _LEASED_SEGMENT_KINDS
        and before.outcome in UNDER_LEASE
    )


def _new_stage_for_segment(timeline: Timeline, segment: Segment) -> TimelineStage:
    look = presentation.timeline_segment_style(segment.kind)
    stage = TimelineStage(look.label.capitalize(), look, attempt=segment.attempt)
    if is_portal_request():
        return stage
    match segment.kind:
        case SegmentKind.INGEST if source := source_name_from_event_host(segment.worker_id):
            stage.title = "In the outbox"
            stage.note = f"of source {source}"
        case SegmentKind.INGEST:
            stage.title = "Received"
            stage.note = f"by {segment.worker_id}" if segment.worker_id else ""
        case SegmentKind.SLEEPING:
            stage.title = "Waiting to retry"
            stage.note = _retry_wait_note(timeline, segment)
        case SegmentKind.PARKED:
            states = {row.seq: row.state for row in timeline.rows}
            seq = segment.seq or 0
            is_dead = states.get(seq) == State.DLQ and states.get(seq - 1) != Fact.DISCARDED
            stage.title = "Dead letter" if is_dead else "Closed"
        case SegmentKind.FENCED:
            if segment.outcome == "heartbeat":
                return _stage_without_lease(segment, "detected the lost lease")
            return _stage_without_lease(segment, f"{segment.outcome} refused")
        case _:
            pass
    return stage


def _retry_wait_note(timeline: Timeline, segment: Segment) -> str:
    first = timeline.rows[0].seq
    place = (segment.seq or first) - first
    row = timeline.rows[place]
    previous_row = timeline.rows[place - 1] if place else None
    text = describe_trail_row(row, before=previous_row)
    why = text.partition("(")[2].rstrip(")") if "(" in text else ""
    due = (row.detail or {}).get("due_at")
    if not isinstance(due, str):
        return why
    time_of_day = presentation.format_time_to_second(datetime.fromisoformat(due))[11:]
    return f"{why} until {time_of_day}".strip()


def _describe_attempt_outcome(
    segment: Segment, ending: TrailRow | None
) -> tuple[str, StateStyle, str]:
    title = f"Attempt {segment.attempt}"
    if ending is None:
        look = presentation.timeline_segment_style(segment.kind)
        return title, look, presentation.timeline_segment_label(segment)
    look = presentation.trail_row_style(ending)
    match ending.state:
        case State.DELIVERED:
            remark = ", not read to its end" if ending.did_receiver_close_early else ""
            outcome_text = f"delivered {ending.http_status_code or ''}{remark}".strip()
        case Fact.FAILED:
            outcome_text = f"failed: {_attempt_failure_label(ending)}"
        case Fact.LEASE_EXPIRED:
            outcome_text = "lease lost"
        case Fact.RELEASED:
            reason = str((ending.detail or {}).get("reason"))
            outcome_text = f"released: {reason.replace('_', ' ')}"
        case Fact.DISCARDED if customer_wording.unmet_filter_condition(ending):
            outcome_text = look.label
        case Fact.REPLAYED | Fact.DISCARDED:
            title = f"Before attempt {segment.attempt}"
            outcome_text = "ended by an operator"
        case _:
            look = presentation.timeline_segment_style(segment.kind)
            outcome_text = ""
    if outcome_text and is_portal_request():
        outcome_text = customer_wording.describe_trail_row(ending)
    if segment.kind is SegmentKind.PREPARING and outcome_text:
        title = f"Before attempt {segment.attempt}"
    return title, look, outcome_text


def _attempt_failure_label(row: TrailRow) -> str:
    """Return a failed attempt's HTTP status or, if it has none, its error class in words."""
    error = (row.detail or {}).get("class")
    if not row.http_status_code:
        return str(error or "failed").removesuffix("_failed").replace("_", " ")
    if error == ErrorClass.BAD_RESPONSE:
        return f"{row.http_status_code}, not a success"
    return str(row.http_status_code)


def _replay_or_discard_stage(timeline: Timeline, row: TrailRow) -> TimelineStage:
    look = presentation.trail_row_style(row)
    at = timeline.ms_since_first_row(row.created_at)
    if is_portal_request():
        return TimelineStage(customer_wording.describe_trail_row(row), look, act_ms=at)
    return TimelineStage(look.label.capitalize(), look, note=describe_trail_row(row), act_ms=at)


def _stage_without_lease(
    segment: Segment, outcome: str, act_ms: int | None = None
) -> TimelineStage:
    return TimelineStage(
        f"{segment.worker_id} without its lease",
        presentation.TRAIL_ROW_STYLES[FENCED_OUT_LABEL],
        outcome=outcome,
        attempt=segment.attempt,
        worker_id=segment.worker_id,
        fencing_token=segment.fencing_token,
        act_ms=act_ms,
        is_lane=True,
    )


@dataclass(frozen=True, slots=True)
class AttemptsTableRow:
    """A row of the attempts tab. ``ended`` is None while the request is in flight."""

    stage: TimelineStage
    sent: TrailRow
    ended: TrailRow | None
    took: str


def build_attempt_row(timeline: Timeline, stage: TimelineStage) -> AttemptsTableRow:
    """Return the row of the attempts tab for a stage that sent a request."""
    flight = next(each for _, each in stage.segments if each.kind is SegmentKind.IN_FLIGHT)
    sent = timeline.rows[(flight.seq or 0) - timeline.rows[0].seq]
    took = presentation.format_duration_ms(flight.duration_ms)
    return AttemptsTableRow(stage, sent, timeline.row_that_ended_segment(flight), took)


def stages_of_attempt(all_stages: Sequence[TimelineStage], attempt: int) -> list[TimelineStage]:
    """Return the stages of one attempt, including fenced workers but not the wait to retry."""
    return [
        stage
        for stage in all_stages
        if stage.attempt == attempt
        and all(segment.kind is not SegmentKind.SLEEPING for _, segment in stage.segments)
    ]


def collapse_middle_stages(
    all_stages: Sequence[TimelineStage],
) -> Iterator[TimelineStage | CollapsedStages]:
    """Collapse the middle of a very long timeline into one summary."""
    if len(all_stages) <= _MAX_UNCOLLAPSED_STAGES:
        yield from all_stages
        return
    hidden = all_stages[_FIRST_STAGES_SHOWN:-_LAST_STAGES_SHOWN]
    segments = [segment for stage in hidden for _, segment in stage.segments]
    outcomes = Counter(stage.outcome for stage in hidden if stage.outcome)
    yield from all_stages[:_FIRST_STAGES_SHOWN]
    yield CollapsedStages(
        count=len(hidden),
        summary=", ".join(f"{count} times {what}" for what, count in outcomes.most_common(3)),
        start_ms=segments[0].start_ms if segments else 0,
        end_ms=segments[-1].end_ms if segments else 0,
    )
    yield from all_stages[-_LAST_STAGES_SHOWN:]


def time_per_segment_kind(timeline: Timeline) -> Sequence[TimeSpentInSegmentKind]:
    """Return the total time per kind of segment, in order of first occurrence."""
    totals: dict[SegmentKind, int] = {}
    for segment in timeline.segments:
        if segment.kind is not SegmentKind.FENCED:
            totals[segment.kind] = totals.get(segment.kind, 0) + segment.duration_ms
    total_ms = sum(totals.values())
    if not total_ms:
        return []
    result = []
    x = 0.0
    widths = {
        kind: max(_MIN_VISIBLE_WIDTH_PERCENT, 100 * spent / total_ms)
        for kind, spent in totals.items()
    }
    scale = 100 / sum(widths.values())
    for kind, spent in totals.items():
        width = widths[kind] * scale
        look = presentation.timeline_segment_style(kind)
        took = presentation.format_duration_ms(spent)
        result.append(
            TimeSpentInSegmentKind(
                look, kind, took, 100 * spent / total_ms, round(x, 3), round(width, 3)
            )
        )
        x += width
    return result


# Trail lines


@dataclass(frozen=True, slots=True)
class DisplayedTrailRow:
    """A trail row or a refused write, ready for display."""

    key: str  # the line's HTML element id
    look: StateStyle
    offset: str
    at: datetime
    text: str
    worker_id: str | None
    fencing_token: int | None
    row: TrailRow | None  # None if the line shows a write that fencing refused
    detail: str  # the row's details as JSON text, or empty
    is_backwards: bool = False  # the row's timestamp is earlier than the previous row's


def build_displayed_trail_rows(timeline: Timeline) -> Iterator[DisplayedTrailRow]:
    """Yield the trail rows, with refused writes inserted in time order."""
    if timeline.origin is None:
        return
    for row, before in explanation.interleave_fenced_writes(timeline.rows, timeline.fenced):
        if isinstance(row, FencedWrite):
            yield _build_fenced_write_row(row, timeline.origin)
            continue
        if is_portal_request():
            text = customer_wording.describe_trail_row(row)
        else:
            text = describe_trail_row(row, before=before)
        yield DisplayedTrailRow(
            key=f"row-{row.seq}",
            look=presentation.trail_row_style(row),
            offset=format_time_offset(row.created_at - timeline.origin),
            at=row.created_at,
            text=text,
            worker_id=row.worker_id,
            fencing_token=row.fencing_token,
            row=row,
            detail=format_trail_detail_json(row.detail),
            is_backwards=before is not None and row.created_at < before.created_at,
        )


def _build_fenced_write_row(write: FencedWrite, origin: datetime) -> DisplayedTrailRow:
    return DisplayedTrailRow(
        key=f"fenced-{write.worker_id}-{write.fencing_token}",
        look=presentation.TRAIL_ROW_STYLES[FENCED_OUT_LABEL],
        offset=format_time_offset(write.noted_at - origin),
        at=write.noted_at,
        text=describe_fenced_write(write),
        worker_id=write.worker_id,
        fencing_token=write.fencing_token,
        row=None,
        detail=format_trail_detail_json(write.detail),
    )


def format_trail_detail_json(detail: object) -> str:
    """Format a row's detail as JSON, or as an empty string if there is none."""
    return json.dumps(detail, ensure_ascii=False, default=str) if detail else ""
