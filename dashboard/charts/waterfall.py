"""A delivery's timeline as its page shows it: stages, waterfall bars and trail lines."""

import json
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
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
_KINDS_BEFORE_A_REQUEST: Final = AWAITING_CLAIM_KINDS | {
    SegmentKind.SLEEPING,
    SegmentKind.PREPARING,
}
_NEGLIGIBLE_SHARE: Final = 0.05
_NEGLIGIBLE_MS: Final = 250  # whatever its share
_OPERATOR_ACTION_STATES: Final = frozenset({Fact.REPLAYED, Fact.DISCARDED})
_MAX_UNCOLLAPSED_STAGES: Final = 40
_FIRST_STAGES_SHOWN = 4
_LAST_STAGES_SHOWN = 24


@dataclass(frozen=True, slots=True)
class SegmentBar:
    """The bar for one segment. Positions are in percent of the axis."""

    segment: Segment
    look: StateStyle
    label: str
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
    """A stage and its bars, its own last. An operator action has no bars, only a position."""

    key: str  # the row's HTML element id
    stage: TimelineStage
    bars: tuple[SegmentBar, ...]
    x: float
    offset: str  # the stage's start, measured from when the delivery was received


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


def lay_out_waterfall(
    timeline: Timeline, *, is_compressed: bool = False, is_whole: bool = False
) -> Waterfall:
    """Lay out a timeline.

    ``is_compressed`` cuts long idle periods. ``is_whole`` keeps a long timeline from collapsing.
    """
    stages = split_into_stages(timeline)
    segments = timeline.segments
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
        yield StageRow(
            key=f"attempt-{stage.attempt}" if stage.attempt else f"stage-{number}",
            stage=stage,
            bars=tuple(_lay_out_bar(timeline, segment, axis) for segment in stage.segments),
            x=axis.x_percent(stage.start_ms),
            offset=format_time_offset(timedelta(milliseconds=stage.start_ms)),
        )


def _lay_out_bar(timeline: Timeline, segment: Segment, axis: WaterfallTimeAxis) -> SegmentBar:
    x = axis.x_percent(segment.start_ms)
    began = timedelta(milliseconds=segment.start_ms)
    end_icon = presentation.attempt_outcome_style(timeline.row_that_ended_segment(segment))
    if segment.kind is SegmentKind.FENCED:
        end_icon = presentation.TRAIL_ROW_STYLES[FENCED_OUT_LABEL]
    return SegmentBar(
        segment=segment,
        look=presentation.timeline_segment_style(segment.kind),
        label=presentation.timeline_segment_label(segment),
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
    """A row of the waterfall: an attempt, a wait, or an operator's action."""

    title: str
    look: StateStyle
    start_ms: int
    outcome: str = ""
    note: str = ""
    segments: Sequence[Segment] = ()  # the negligible waits before it, then its own
    attempt: int | None = None  # if it sent a request
    # The stage shows a worker that had lost its lease, so it overlaps the other stages in time.
    is_lane: bool = False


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
    label: str
    kind: SegmentKind
    took: str
    percent: float
    x: float
    width: float


def split_into_stages(timeline: Timeline) -> list[TimelineStage]:
    """Return a stage for each segment. A negligible wait joins the stage that follows it."""
    result: list[TimelineStage] = []
    fenced_leases = {(each.worker_id, each.fencing_token) for each in timeline.fenced}
    parked = (each for each in timeline.segments if each.kind is SegmentKind.PARKED)
    total_ms = timeline.total_ms - sum(each.duration_ms for each in parked)
    gathered: list[Segment] = []
    for segment in timeline.segments:
        gathered.append(segment)
        if _is_negligible_wait(segment, total_ms) and segment is not timeline.segments[-1]:
            continue
        stage = _new_stage_for_segment(timeline, segment)
        stage.segments, gathered = gathered, []
        result.append(stage)
        ending = timeline.row_that_ended_segment(segment)
        extra = ending and _operator_or_lost_worker_stage(timeline, segment, ending, fenced_leases)
        if extra:
            result.append(extra)
    return result


def _is_negligible_wait(segment: Segment, total_ms: int) -> bool:
    led_on = segment.outcome is None or segment.outcome in UNDER_LEASE
    is_short = segment.duration_ms < max(_NEGLIGIBLE_MS, _NEGLIGIBLE_SHARE * total_ms)
    return segment.kind in _KINDS_BEFORE_A_REQUEST and led_on and is_short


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
        return _stage_without_lease(segment, "never reported back", segment.end_ms)
    return None


def _new_stage_for_segment(timeline: Timeline, segment: Segment) -> TimelineStage:
    label = presentation.timeline_segment_label(segment)
    look = presentation.timeline_segment_style(segment.kind)
    stage = TimelineStage(label.capitalize(), look, segment.start_ms)
    if segment.kind in _LEASED_SEGMENT_KINDS and segment.outcome != State.ATTEMPTED:
        ending = timeline.row_that_ended_segment(segment)
        stage.look, stage.outcome = _describe_attempt_outcome(ending) if ending else (look, label)
        stage.attempt = segment.attempt if segment.kind is SegmentKind.IN_FLIGHT else None
        stage.title = f"{'Attempt' if stage.attempt else 'Before attempt'} {segment.attempt}"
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
            stage.note = _retry_wait_note(timeline, segment)
        case SegmentKind.PARKED:
            stage.title = _name_finished_state(timeline, segment).capitalize()
        case SegmentKind.PREPARING | SegmentKind.IN_FLIGHT:
            stage.note = f"{segment.worker_id} · token {segment.fencing_token}"
        case SegmentKind.FENCED:
            outcome = f"{segment.outcome} refused"
            if segment.outcome == "heartbeat":
                outcome = "detected the lost lease"
            return _stage_without_lease(segment, outcome, segment.start_ms)
        case _:
            pass
    return stage


def _name_finished_state(timeline: Timeline, segment: Segment) -> str:
    states = {row.seq: row.state for row in timeline.rows}
    seq = segment.seq or 0
    if states.get(seq) == State.DELIVERED:
        return "delivered"
    return "closed" if states.get(seq - 1) == Fact.DISCARDED else "dead letter"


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


def _describe_attempt_outcome(ending: TrailRow) -> tuple[StateStyle, str]:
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
        case Fact.REPLAYED | Fact.DISCARDED if not customer_wording.unmet_filter_condition(ending):
            outcome_text = "ended by an operator"
        case _:
            outcome_text = look.label
    return look, customer_wording.describe_trail_row(
        ending
    ) if is_portal_request() else outcome_text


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
        return TimelineStage(customer_wording.describe_trail_row(row), look, at)
    return TimelineStage(look.label.capitalize(), look, at, note=describe_trail_row(row))


def _stage_without_lease(segment: Segment, outcome: str, start_ms: int) -> TimelineStage:
    return TimelineStage(
        f"{segment.worker_id} without its lease",
        presentation.TRAIL_ROW_STYLES[FENCED_OUT_LABEL],
        start_ms,
        outcome=outcome,
        note=f"token {segment.fencing_token}",
        is_lane=True,
    )


def collapse_middle_stages(
    all_stages: Sequence[TimelineStage],
) -> Iterator[TimelineStage | CollapsedStages]:
    """Collapse the middle of a very long timeline into one summary."""
    if len(all_stages) <= _MAX_UNCOLLAPSED_STAGES:
        yield from all_stages
        return
    hidden = all_stages[_FIRST_STAGES_SHOWN:-_LAST_STAGES_SHOWN]
    segments = [segment for stage in hidden for segment in stage.segments]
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
    """Return the total time per kind of segment, in order of first occurrence.

    The time after an outcome, such as that of a dead letter, would dwarf the rest.
    """
    totals = Counter[tuple[SegmentKind, str]]()
    for segment in timeline.segments:
        if segment.kind not in {SegmentKind.FENCED, SegmentKind.PARKED}:
            totals[segment.kind, _name_share(segment)] += segment.duration_ms
    total_ms = sum(totals.values())
    if not total_ms:
        return []
    result = []
    x = 0.0
    widths = [max(_MIN_VISIBLE_WIDTH_PERCENT, 100 * spent / total_ms) for spent in totals.values()]
    for ((kind, label), spent), unscaled in zip(totals.items(), widths, strict=True):
        width = unscaled * 100 / sum(widths)
        look = presentation.timeline_segment_style(kind)
        took = presentation.format_duration_ms(spent)
        result.append(
            TimeSpentInSegmentKind(
                look, label, kind, took, 100 * spent / total_ms, round(x, 3), round(width, 3)
            )
        )
        x += width
    return result


def _name_share(segment: Segment) -> str:
    if segment.kind is SegmentKind.KEPT_BACK:
        return presentation.timeline_segment_label(segment)
    return presentation.timeline_segment_style(segment.kind).label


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
