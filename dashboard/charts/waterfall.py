"""Where each stage of a story stands on the page: rows of bars on one time axis."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

from fencepost.dashboard import presentation
from fencepost.dashboard.charts.axis import Axis, Cut, Interval, Tick, without
from fencepost.dashboard.presentation import Look
from fencepost.deliveries.explanation import FENCED_OUT, describe, describe_fenced, format_offset
from fencepost.deliveries.models import FencedWrite, TrailRow
from fencepost.deliveries.states import Fact, State
from fencepost.deliveries.timeline import Segment, SegmentKind, Timeline
from fencepost.text import format_moment

_IDLE: Final = frozenset(
    {SegmentKind.WAITING, SegmentKind.SLEEPING, SegmentKind.HELD, SegmentKind.PARKED}
)
_LONG: Final = 3
"""An idle stretch is cut when it is longer than so many times all that was active."""
_SLIVER: Final = 0.4
"""Percent of the axis: a bar below it is hard to see, about three pixels."""
_HEADROOM: Final = 0.06
_LEAST_HEADROOM_MS: Final = 4_000
_ENDS: Final = frozenset({State.DELIVERED, Fact.FAILED, Fact.LEASE_EXPIRED, Fact.RELEASED})


@dataclass(frozen=True, slots=True)
class Bar:
    """One segment.

    Attributes:
        key: of its element.
        look: its tone; bars differ by their fill as well.
        label: what it was doing.
        offset: when it began, since receipt.
        took: how long.
        x: where it begins, percent.
        width: likewise.
        end: how it ended, where that is worth a mark.
        since: when it began, of one that has not ended yet.
        growth: how many percent it grows a second.
    """

    key: str
    segment: Segment
    look: Look
    label: str
    offset: str
    took: str
    x: float
    width: float
    end: Look | None
    since: datetime | None
    growth: float


@dataclass(frozen=True, slots=True)
class Group:
    """One stage with its bars; an act of a person has none, but a place."""

    key: str
    stage: Stage
    bars: tuple[Bar, ...]
    x: float | None
    offset: str | None

    @property
    def has_head(self) -> bool:
        """Whether its title stands on a line of its own."""
        return len(self.bars) != 1 or self.stage.worker_id is not None


@dataclass(frozen=True, slots=True)
class Gap:
    """Stages that are left out."""

    folded: Folded
    x: float
    width: float


@dataclass(frozen=True, slots=True)
class Waterfall:
    """The whole picture.

    Attributes:
        rows: groups, and gaps between them.
        ticks: of the axis.
        cuts: what of the axis is not to scale.
        is_compressed: long idle stretches are cut.
        can_compress: cutting them would make something visible that is not.
        now_x: where now is; None when nothing that is open grows.
        room_ms: how long an open bar can grow before the page must be drawn anew.
        attempts: the numbers of all attempts, for stepping through them.
    """

    rows: tuple[Group | Gap, ...]
    ticks: tuple[Tick, ...]
    cuts: tuple[Cut, ...]
    is_compressed: bool
    can_compress: bool
    now_x: float | None
    room_ms: int | None
    attempts: tuple[int, ...]


def draw(
    timeline: Timeline,
    *,
    is_compressed: bool = False,
    attempt: int | None = None,
    is_whole: bool = False,
) -> Waterfall:
    """Place a story on an axis.

    Args:
        timeline: the story.
        is_compressed: cut long idle stretches.
        attempt: show this attempt alone, on an axis of its own; None: everything.
        is_whole: leave nothing out of a very long story.
    """
    told = stages(timeline)
    attempts = sorted({stage.attempt for stage in told if stage.attempt and stage.was_sent})
    if attempt is not None:
        told = of_attempt(told, attempt)
    segments = [segment for stage in told for _, segment in stage.segments]
    axis = _axis(segments, is_compressed=is_compressed)
    # Compared with the longest, what would be cut is what hides the rest.
    would_cut = is_compressed or (any(
        segment.kind not in _IDLE and 100 * segment.duration_ms < _SLIVER * (axis.end - axis.start)
        for segment in segments
    ) and bool(_cuts(segments, is_compressed=True)))  # fmt: skip
    growing = [each.end_ms for each in segments if each.is_open and not _is_cut(each)]
    return Waterfall(
        rows=tuple(_rows(timeline, told if is_whole else list(fold(told)), axis)),
        ticks=tuple(axis.ticks),
        cuts=tuple(axis.cuts),
        is_compressed=is_compressed,
        can_compress=would_cut,
        now_x=axis.x(growing[0]) if growing else None,
        room_ms=axis.end - growing[0] if growing else None,
        attempts=tuple(attempts),
    )


def _axis(segments: Sequence[Segment], *, is_compressed: bool) -> Axis:
    if not segments:
        return Axis(0, 1)
    start, end = segments[0].start_ms, max(segment.end_ms for segment in segments)
    if any(segment.is_open and not _is_cut(segment) for segment in segments):
        # Room to grow until the page is drawn anew.
        end += max(_LEAST_HEADROOM_MS, int((end - start) * _HEADROOM))
    return Axis(start, end, _cuts(segments, is_compressed=is_compressed))


def _is_cut(segment: Segment) -> bool:
    """Say whether a segment is never to scale: it lasts for as long as nobody does anything."""
    return segment.kind is SegmentKind.PARKED


def _cuts(segments: Sequence[Segment], *, is_compressed: bool) -> list[Interval]:
    """Find what is not drawn to scale: in order, and without what runs beside it."""
    active = [each for each in segments if each.kind not in _IDLE and each.duration_ms]
    long = _LONG * max(1, sum(each.duration_ms for each in active))
    idle = [
        (each.start_ms, each.end_ms)
        for each in segments
        if each.kind in _IDLE
        and each.duration_ms
        and (_is_cut(each) or (is_compressed and active and each.duration_ms > long))
    ]
    lanes = [(each.start_ms, each.end_ms) for each in active if each.kind is SegmentKind.FENCED]
    return list(without(idle, lanes))


def _rows(timeline: Timeline, told: Sequence[Stage | Folded], axis: Axis) -> Iterator[Group | Gap]:
    for number, stage in enumerate(told):
        if isinstance(stage, Folded):
            x = axis.x(stage.start_ms)
            yield Gap(stage, x, round(axis.x(stage.end_ms) - x, 3))
            continue
        at = stage.act_ms
        first = stage.segments[0][1] if stage.segments else None
        begin = at if at is not None else first.start_ms if first else None
        yield Group(
            key=f"stage-{first.seq if first else f'act-{number}'}-{number}",
            stage=stage,
            bars=tuple(_bar(timeline, index, segment, axis) for index, segment in stage.segments),
            x=None if at is None else axis.x(at),
            offset=None if begin is None else format_offset(timedelta(milliseconds=begin)),
        )


def _bar(timeline: Timeline, index: int, segment: Segment, axis: Axis) -> Bar:
    x, ending = axis.x(segment.start_ms), timeline.ended_by(segment)
    began = timedelta(milliseconds=segment.start_ms)
    end = None
    if segment.kind is SegmentKind.FENCED:
        end = presentation.STATES["FENCED_OUT"]
    elif ending is not None and ending.state in _ENDS:
        end = presentation.STATES[ending.state]
    return Bar(
        key=f"bar-{index}",
        segment=segment,
        look=presentation.SEGMENTS[segment.kind],
        label=presentation.segment_label(segment),
        offset=format_offset(began),
        took=presentation.milliseconds(segment.duration_ms),
        x=x,
        width=round(axis.x(segment.end_ms) - x, 3),
        end=end,
        since=timeline.origin + began if segment.is_open and timeline.origin else None,
        growth=axis.percent_per_second(segment.end_ms) if segment.is_open else 0.0,
    )


# A timeline as the delivery page tells it: stages, each with its bars, and what people did.

_WAITS: Final = frozenset({SegmentKind.WAITING, SegmentKind.HELD})
_OF_A_VISIT: Final = frozenset({SegmentKind.PREPARING, SegmentKind.IN_FLIGHT})
_INTO_A_VISIT: Final = frozenset({State.LEASED, State.ATTEMPTED})
_ACTS: Final = frozenset({Fact.REPLAYED, Fact.DISCARDED})
_MOST_STAGES: Final = 40
_FIRST_STAGES, _LAST_STAGES = 4, 24


@dataclass(slots=True)
class Stage:
    """A part of the story that belongs together: one claim with its wait, one sleep, one act.

    Attributes:
        title: a few words.
        look: how it came out.
        said: the outcome in words.
        note: what else there is to know.
        segments: with their places in the timeline, in order.
        worker_id: who held it.
        fencing_token: of that holder.
        attempt: the attempt that it is or waits for.
        act_ms: when, where it is what somebody did and took no time.
        is_lane: it runs beside the others: a worker without its lease.
        was_sent: a request left.
    """

    title: str
    look: Look
    said: str = ""
    note: str = ""
    segments: list[tuple[int, Segment]] = field(default_factory=list)
    worker_id: str | None = None
    fencing_token: int | None = None
    attempt: int | None = None
    act_ms: int | None = None
    is_lane: bool = False
    was_sent: bool = False


@dataclass(frozen=True, slots=True)
class Folded:
    """Stages in the middle of a long story, told in one line."""

    count: int
    said: str
    start_ms: int
    end_ms: int


@dataclass(frozen=True, slots=True)
class Share:
    """How much of the whole time went into one kind of segment, and its place in the bar."""

    look: Look
    kind: SegmentKind
    took: str
    percent: float
    x: float
    width: float


def stages(timeline: Timeline) -> list[Stage]:
    """Divide a timeline into its stages, in order."""
    told: list[Stage] = []
    late = {(each.worker_id, each.fencing_token) for each in timeline.fenced}
    for index, segment in enumerate(timeline.segments):
        ending = timeline.ended_by(segment)
        stage = told[-1] if told and _goes_on(told[-1], segment) else None
        if stage is None:
            stage = _open(timeline, segment)
            told.append(stage)
        stage.segments.append((index, segment))
        if segment.kind in _OF_A_VISIT:
            stage.worker_id, stage.fencing_token = segment.worker_id, segment.fencing_token
            stage.was_sent |= segment.kind is SegmentKind.IN_FLIGHT
        if segment.kind in _OF_A_VISIT | _WAITS:
            stage.title, stage.look, stage.said = _came_out(segment, ending)
        if ending is None:
            continue
        if ending.state in _ACTS:
            told.append(_act(timeline, ending))
        elif ending.state == Fact.LEASE_EXPIRED and _lease(ending) not in late:
            told.append(_no_further_sign(segment))
    return told


def _goes_on(stage: Stage, segment: Segment) -> bool:
    """Say whether a segment belongs to the stage before it: a wait, its claim, its request."""
    if segment.kind not in _OF_A_VISIT or not stage.segments:
        return False
    before = stage.segments[-1][1]
    return before.kind in _WAITS | _OF_A_VISIT and before.outcome in _INTO_A_VISIT


def _open(timeline: Timeline, segment: Segment) -> Stage:
    look = presentation.SEGMENTS[segment.kind]
    stage = Stage(look.label.capitalize(), look, attempt=segment.attempt)
    match segment.kind:
        case SegmentKind.INGEST:
            stage.title, stage.note = (
                "Taken in",
                f"by {segment.worker_id}" if segment.worker_id else "",
            )
        case SegmentKind.SLEEPING:
            stage.title, stage.note = "Sleeping", _why_asleep(timeline, segment)
        case SegmentKind.PARKED:
            stage.title = "Parked" if segment.is_open else "Parked in between"
        case SegmentKind.FENCED:
            stage.title, stage.is_lane = f"{segment.worker_id} without its lease", True
            stage.worker_id, stage.fencing_token = segment.worker_id, segment.fencing_token
            stage.look = presentation.STATES[FENCED_OUT]
            stage.said = (
                "noticed that its lease was gone"
                if segment.outcome == "heartbeat"
                else f"{segment.outcome} refused"
            )
        case _:
            pass
    return stage


def _why_asleep(timeline: Timeline, segment: Segment) -> str:
    first = timeline.rows[0].seq
    place = (segment.seq or first) - first
    row = timeline.rows[place]
    said = describe(row, before=timeline.rows[place - 1] if place else None)
    why = said.partition("(")[2].rstrip(")") if "(" in said else ""
    due = (row.detail or {}).get("due_at")
    if not isinstance(due, str):
        return why
    return f"{why} until {format_moment(presentation.read_moment(due))[11:19]}Z".strip()


def _came_out(segment: Segment, ending: TrailRow | None) -> tuple[str, Look, str]:
    title = f"Attempt {segment.attempt}"
    if ending is None:
        look = presentation.SEGMENTS[segment.kind]
        return title, look, look.label
    look, detail = presentation.STATES[ending.state], ending.detail or {}
    failed_as = str(detail.get("class") or "failed").replace("_", " ")
    code = ending.http_status_code
    match ending.state:
        case State.DELIVERED:
            said = f"delivered {code or ''}".strip()
        case Fact.FAILED:
            said = f"failed: {code or failed_as}"
        case Fact.LEASE_EXPIRED:
            said = "lease lost"
        case Fact.RELEASED:
            said = f"given back: {str(detail.get('reason')).replace('_', ' ')}"
        case Fact.REPLAYED | Fact.DISCARDED:
            title, said = f"Before attempt {segment.attempt}", "ended by an operator"
        case _:
            look, said = presentation.SEGMENTS[segment.kind], ""
    if segment.kind is SegmentKind.PREPARING and said:
        title = f"Before attempt {segment.attempt}"
    return title, look, said


def _act(timeline: Timeline, row: TrailRow) -> Stage:
    at = timeline.offset_ms(row.created_at)
    return Stage(
        "Replayed" if row.state == Fact.REPLAYED else "Discarded",
        presentation.STATES[row.state],
        note=describe(row),
        act_ms=at,
    )


def _no_further_sign(segment: Segment) -> Stage:
    return Stage(
        f"{segment.worker_id} without its lease",
        presentation.STATES[FENCED_OUT],
        said="no further sign of it",
        attempt=segment.attempt,
        worker_id=segment.worker_id,
        fencing_token=segment.fencing_token,
        act_ms=segment.end_ms,
        is_lane=True,
    )


def _lease(row: TrailRow) -> tuple[str, int]:
    return row.worker_id or "", row.fencing_token or 0


@dataclass(frozen=True, slots=True)
class Sending:
    """One request in a list of them; ``ended`` is None while it is open."""

    stage: Stage
    sent: TrailRow
    ended: TrailRow | None
    took: str


def sending(timeline: Timeline, stage: Stage) -> Sending:
    """Give what a list of attempts shows of a stage in which a request left."""
    flight = next(each for _, each in stage.segments if each.kind is SegmentKind.IN_FLIGHT)
    place = (flight.seq or 0) - timeline.rows[0].seq
    return Sending(
        stage,
        sent=timeline.rows[place],
        ended=timeline.ended_by(flight),
        took=presentation.milliseconds(flight.duration_ms),
    )


def of_attempt(told: Sequence[Stage], attempt: int) -> list[Stage]:
    """Choose what belongs to one attempt: its claims with their waits, and lanes beside them."""
    return [
        stage
        for stage in told
        if stage.attempt == attempt
        and all(segment.kind is not SegmentKind.SLEEPING for _, segment in stage.segments)
    ]


def fold(told: Sequence[Stage]) -> Iterator[Stage | Folded]:
    """Leave the middle of a very long story out, but for one line that counts it."""
    if len(told) <= _MOST_STAGES:
        yield from told
        return
    hidden = told[_FIRST_STAGES:-_LAST_STAGES]
    segments = [segment for stage in hidden for _, segment in stage.segments]
    said = Counter(stage.said for stage in hidden if stage.said)
    yield from told[:_FIRST_STAGES]
    yield Folded(
        count=len(hidden),
        said=", ".join(f"{count} times {what}" for what, count in said.most_common(3)),
        start_ms=segments[0].start_ms if segments else 0,
        end_ms=segments[-1].end_ms if segments else 0,
    )
    yield from told[-_LAST_STAGES:]


_SMALLEST_SHARE: Final = 0.4
"""Percent of the bar; what is shorter is still to be seen."""


def shares(timeline: Timeline) -> Sequence[Share]:
    """Say where the time went, the segments of each kind together, in the order of the legend."""
    totals: dict[SegmentKind, int] = {}
    for segment in timeline.segments:
        if segment.kind is not SegmentKind.FENCED:
            totals[segment.kind] = totals.get(segment.kind, 0) + segment.duration_ms
    whole = sum(totals.values())
    if not whole:
        return []
    found, x = [], 0.0
    widths = {kind: max(_SMALLEST_SHARE, 100 * spent / whole) for kind, spent in totals.items()}
    scale = 100 / sum(widths.values())
    for kind, spent in totals.items():
        width = widths[kind] * scale
        look = presentation.SEGMENTS[kind]
        took = presentation.milliseconds(spent)
        found.append(Share(look, kind, took, 100 * spent / whole, round(x, 3), round(width, 3)))
        x += width
    return found


# The rows of a trail in words, with refused writes where they arrived.


@dataclass(frozen=True, slots=True)
class Line:
    """One row of the trail, or a late write that was refused.

    Attributes:
        key: of its element.
        look: of its state.
        offset: since the first row.
        at: the database's clock.
        text: what happened.
        worker_id: who wrote it, or would have.
        fencing_token: as presented.
        row: the row itself; None for a refused write.
        detail: as JSON.
        is_backwards: its clock is behind that of the row before it.
    """

    key: str
    look: Look
    offset: str
    at: datetime
    text: str
    worker_id: str | None
    fencing_token: int | None
    row: TrailRow | None
    detail: str
    is_backwards: bool = False


def lines(timeline: Timeline) -> Iterator[Line]:
    """Go through a trail; a refused write stands before the first row that is later."""
    if timeline.origin is None:
        return
    late = list(timeline.fenced)
    before: TrailRow | None = None
    for row in timeline.rows:
        while late and late[0].noted_at < row.created_at:
            yield _refused(late.pop(0), timeline.origin)
        yield Line(
            key=f"row-{row.seq}",
            look=presentation.STATES[row.state],
            offset=format_offset(row.created_at - timeline.origin),
            at=row.created_at,
            text=describe(row, before=before),
            worker_id=row.worker_id,
            fencing_token=row.fencing_token,
            row=row,
            detail=as_json(row.detail),
            is_backwards=before is not None and row.created_at < before.created_at,
        )
        before = row
    for write in late:
        yield _refused(write, timeline.origin)


def _refused(write: FencedWrite, origin: datetime) -> Line:
    return Line(
        key=f"fenced-{write.worker_id}-{write.fencing_token}",
        look=presentation.STATES[FENCED_OUT],
        offset=format_offset(write.noted_at - origin),
        at=write.noted_at,
        text=describe_fenced(write),
        worker_id=write.worker_id,
        fencing_token=write.fencing_token,
        row=None,
        detail=as_json(write.detail),
    )


def as_json(detail: object) -> str:
    """Write what a row keeps besides its columns; nothing for nothing."""
    return json.dumps(detail, ensure_ascii=False, default=str) if detail else ""
