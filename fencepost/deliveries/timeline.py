"""Splits a delivery's trail into time segments, by rules that the statistics share."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from enum import StrEnum
from itertools import zip_longest
from typing import Any, Final, NamedTuple

from fencepost.deliveries.states import Fact, State
from fencepost.models import Delivery, FencedWrite, TrailRow


class SegmentKind(StrEnum):
    """What a delivery was doing."""

    INGEST = "ingest"  # received, not encrypted yet
    WAITING = "waiting"  # due, but no worker has claimed it
    SLEEPING = "sleeping"  # not due yet
    KEPT_BACK = "held"  # due, but kept back for one of the KEPT_BACK_REASONS
    PREPARING = "preparing"  # leased, no request yet
    IN_FLIGHT = "in_flight"  # the request was sent
    FENCED = "fenced"  # a worker kept running after losing its lease; overlaps other segments
    PARKED = "parked"  # the delivery is finished, and stays so unless it is replayed


class WaitReason(StrEnum):
    """The reason for a wait, as recorded by the row that ended it."""

    WORKER = "worker"  # no worker was available
    SLOT = "slot"  # the concurrency limit was reached
    RATE = "rate"  # the rate limit was reached
    ORDER = "order"  # an older delivery of an ordered subscription had to finish first
    PAUSED = "paused"  # the subscription or its tenant was paused
    ENDPOINT = "endpoint"  # the endpoint was down, or had asked us to wait
    HOLD = "hold"  # its event type was on hold


KEPT_BACK_REASONS: Final = (WaitReason.PAUSED, WaitReason.ENDPOINT, WaitReason.HOLD)
"""The reasons that keep a delivery out of the queue, so that no worker could have sent it."""


class PartOfTimeBetweenRows(StrEnum):
    """A part of the time between two trail rows."""

    WHOLE = "whole"
    UNTIL_DUE = "until_due"  # from the earlier row to the due time; none if already due by then
    SINCE_DUE = "since_due"  # from the due time to the later row; none if not yet due by then


class SegmentKindRule(NamedTuple):
    """Assigns ``kind`` to one part of the time that follows a row in ``state``."""

    state: State
    part: PartOfTimeBetweenRows
    kind: SegmentKind


SEGMENT_KIND_RULES: Final = (
    SegmentKindRule(State.RECEIVED, PartOfTimeBetweenRows.WHOLE, SegmentKind.INGEST),
    SegmentKindRule(State.ENCRYPTED, PartOfTimeBetweenRows.UNTIL_DUE, SegmentKind.SLEEPING),
    SegmentKindRule(State.ENCRYPTED, PartOfTimeBetweenRows.SINCE_DUE, SegmentKind.WAITING),
    SegmentKindRule(State.RETRIED, PartOfTimeBetweenRows.UNTIL_DUE, SegmentKind.SLEEPING),
    SegmentKindRule(State.RETRIED, PartOfTimeBetweenRows.SINCE_DUE, SegmentKind.WAITING),
    SegmentKindRule(State.LEASED, PartOfTimeBetweenRows.WHOLE, SegmentKind.PREPARING),
    SegmentKindRule(State.ATTEMPTED, PartOfTimeBetweenRows.WHOLE, SegmentKind.IN_FLIGHT),
    SegmentKindRule(State.DELIVERED, PartOfTimeBetweenRows.WHOLE, SegmentKind.PARKED),
    SegmentKindRule(State.DLQ, PartOfTimeBetweenRows.WHOLE, SegmentKind.PARKED),
)
"""The kinds of segment that follow each state, in time order. The SQL rollups use these rules too.

Facts have no rule: a fact ends a segment, and the row written with it starts the next.
"""


class SegmentKindAndTimes(NamedTuple):
    """A segment's kind, start time and end time."""

    kind: SegmentKind
    begin: datetime
    end: datetime


def split_time_between_rows(
    state: State, *, begin: datetime, end: datetime, due: datetime | None, waited_for: str | None
) -> tuple[SegmentKindAndTimes, ...]:
    """Split the time from a row (``begin``) to the next row or now (``end``) into spans.

    A ``due`` of None means due immediately. The spans are contiguous, and there is at least one. A
    span runs backwards only if ``begin`` is after ``end`` because the clock was set back.
    """
    spans = []
    for rule in SEGMENT_KIND_RULES:
        if rule.state is not state:
            continue
        if rule.part is PartOfTimeBetweenRows.UNTIL_DUE:
            if due is not None and due > begin:
                spans.append(SegmentKindAndTimes(rule.kind, begin, min(due, end)))
        elif rule.part is PartOfTimeBetweenRows.WHOLE or due is None or due <= begin:
            spans.append(SegmentKindAndTimes(_kind_for_reason(rule.kind, waited_for), begin, end))
        elif due <= end:
            spans.append(SegmentKindAndTimes(_kind_for_reason(rule.kind, waited_for), due, end))
    return tuple(spans)


def _kind_for_reason(kind: SegmentKind, waited_for: str | None) -> SegmentKind:
    is_kept_back = kind is SegmentKind.WAITING and waited_for in KEPT_BACK_REASONS
    return SegmentKind.KEPT_BACK if is_kept_back else kind


@dataclass(frozen=True, slots=True)
class Segment:
    """A period that a delivery spent on one activity.

    ``outcome`` is the state of the row that ended it, or None if it is open or is a sleep that ran
    to its due time. For a fenced segment, ``outcome`` is the refused write and ``seq`` is the row
    that records the lease expiry, if there is one.
    """

    kind: SegmentKind
    start_ms: int  # milliseconds since the first trail row
    duration_ms: int  # never negative; an open segment lasts until now
    worker_id: str | None = (
        None  # the lease holder or, in an ``ingest`` segment, the producer's host
    )
    fencing_token: int | None = None
    attempt: int | None = None  # the attempt's number; None in ``ingest`` and ``parked`` segments
    outcome: str | None = None
    waited_for: str | None = None  # a ``WaitReason`` value; an open wait has one if deferred
    seq: int | None = None  # the sequence number of the trail row that started the segment
    is_open: bool = False
    is_tenant_wait: bool = False  # the wait was for a pause or limit of the tenant

    @property
    def end_ms(self) -> int:
        """The end of the segment, measured from the first trail row."""
        return self.start_ms + self.duration_ms


@dataclass(frozen=True, slots=True)
class Timeline:
    """The history of one delivery, or an excerpt of it.

    Segments are contiguous, except that a fenced one follows the segment whose lease expired.
    """

    origin: datetime | None  # time of the first trail row; None if the trail is empty
    rows: tuple[TrailRow, ...]
    segments: tuple[Segment, ...]
    fenced: tuple[FencedWrite, ...]  # the writes that fencing refused, oldest first
    total_ms: int  # the combined duration of all segments except the fenced ones

    def ms_since_first_row(self, moment: datetime) -> int:
        """Return the milliseconds since the first trail row."""
        return 0 if self.origin is None else (moment - self.origin) // timedelta(milliseconds=1)

    def row_that_ended_segment(self, segment: Segment) -> TrailRow | None:
        """Return the row that ended a segment, if any."""
        if segment.outcome is None or segment.seq is None or segment.kind is SegmentKind.FENCED:
            return None
        return self.rows[segment.seq + 1 - self.rows[0].seq]


@dataclass(frozen=True, slots=True)
class PagePlaceInTrail:
    """The position of one page of rows within a long trail."""

    origin: datetime  # time of the first row of the whole trail
    attempts: int  # the number of attempts in the trail rows before this page
    is_last: bool  # the page includes the newest row


_FACT_ROW_STATES: Final = frozenset(Fact)
_SEGMENT_KINDS_WITH_WORKER: Final = frozenset(
    {SegmentKind.INGEST, SegmentKind.PREPARING, SegmentKind.IN_FLIGHT}
)
AWAITING_CLAIM_KINDS: Final = frozenset({SegmentKind.WAITING, SegmentKind.KEPT_BACK})
_KINDS_WITHOUT_ATTEMPT: Final = frozenset({SegmentKind.INGEST, SegmentKind.PARKED})


def time_of_receipt(delivery: Delivery, trail_began_at: datetime | None) -> datetime:
    """Return when a delivery was received. It is created later, by the wait for the fan-out."""
    return min(trail_began_at or delivery.created_at, delivery.created_at)


def build_timeline(
    rows: Sequence[TrailRow],
    *,
    delivery: Delivery,
    fenced: Sequence[FencedWrite],
    now: datetime,
    is_paused: bool = False,
    is_tenant_paused: bool = False,
    excerpt: PagePlaceInTrail | None = None,
) -> Timeline:
    """Build a timeline from trail rows sorted by ``seq``.

    ``now`` (the database clock) and the pauses affect only the open segment. ``delivery``
    supplies the due time if the newest row lacks one. With ``excerpt``, only the refused writes of
    leases in ``rows`` are included.
    """
    fenced_writes = tuple(sorted(fenced, key=lambda write: write.noted_at))
    if not rows:
        return Timeline(None, (), (), fenced_writes, 0)
    page = excerpt or PagePlaceInTrail(rows[0].created_at, attempts=0, is_last=True)
    segment_list = _SegmentList(page.origin, begins=rows[0].created_at)
    attempts = page.attempts
    for row, ending in zip_longest(rows, rows[1:]):
        if row.state == State.ATTEMPTED:
            attempts += 1
        if row.state in _FACT_ROW_STATES:
            # A row such as FAILED, which only explains a transition, ends a segment. The row after
            # it starts the next segment.
            continue
        if ending is None and (row.state == State.DELIVERED or not page.is_last):
            break  # the last row starts no segment if it is DELIVERED or another page follows
        waited_for = _read_wait_reason(ending, delivery, is_paused=is_paused or is_tenant_paused)
        end = now if ending is None else ending.created_at
        *earlier_spans, last = split_time_between_rows(
            State(row.state),
            begin=row.created_at,
            end=end,
            due=_next_attempt_due_at(row, delivery),
            waited_for=waited_for,
        )
        for span in earlier_spans:
            segment_list.append_ending_at(_begin_segment(row, span.kind, attempts), span.end)
        segment = _begin_segment(row, last.kind, attempts)
        if last.kind in AWAITING_CLAIM_KINDS:
            segment = _add_cause_of_wait(
                segment, ending, waited_for, is_tenant_paused=is_tenant_paused
            )
        segment_list.append_ending_at(
            segment, end, outcome=ending and ending.state, is_open=ending is None
        )
    if excerpt is not None:
        fenced_writes = _fenced_writes_of_rows(rows, fenced_writes)
    return Timeline(
        page.origin,
        tuple(rows),
        _insert_fenced_segments(segment_list, fenced_writes),
        fenced_writes,
        segment_list.total_ms,
    )


def _add_cause_of_wait(
    segment: Segment, ending: TrailRow | None, waited_for: str | None, *, is_tenant_paused: bool
) -> Segment:
    """Note what a wait was for, and whether the tenant's pause or limits caused it."""
    if ending is not None:
        return replace(
            segment, waited_for=waited_for, is_tenant_wait="tenant_wait" in (ending.detail or {})
        )
    is_deferred = segment.kind is SegmentKind.KEPT_BACK and waited_for != WaitReason.PAUSED
    return replace(
        segment, waited_for=waited_for if is_deferred else None, is_tenant_wait=is_tenant_paused
    )


def _fenced_writes_of_rows(
    rows: Sequence[TrailRow], fenced_writes: Sequence[FencedWrite]
) -> tuple[FencedWrite, ...]:
    leases = {(row.worker_id, row.fencing_token) for row in rows}
    return tuple(each for each in fenced_writes if (each.worker_id, each.fencing_token) in leases)


class _SegmentList:
    """Contiguous segments: each starts where the previous one ended, and none runs backwards."""

    def __init__(self, origin: datetime, *, begins: datetime) -> None:
        self._origin = origin
        self._begins_ms = self.ms_since_first_row(begins)
        self.end_ms = self._begins_ms
        self.segments: list[Segment] = []

    @property
    def total_ms(self) -> int:
        """The combined duration of the segments."""
        return self.end_ms - self._begins_ms

    def ms_since_first_row(self, moment: datetime) -> int:
        """Return the offset from the first row, rounded down so that segments meet exactly."""
        return (moment - self._origin) // timedelta(milliseconds=1)

    def append_ending_at(self, segment: Segment, moment: datetime, **fields: Any) -> None:  # noqa: ANN401
        """Append a segment that ends at ``moment``, with zero length if that has passed."""
        start = self.end_ms
        self.end_ms = max(start, self.ms_since_first_row(moment))
        length = self.end_ms - start
        self.segments.append(replace(segment, start_ms=start, duration_ms=length, **fields))


def _begin_segment(row: TrailRow, kind: SegmentKind, attempts: int) -> Segment:
    attempt = attempts if kind is SegmentKind.IN_FLIGHT else attempts + 1
    has_worker = kind in _SEGMENT_KINDS_WITH_WORKER
    return Segment(
        kind,
        start_ms=0,
        duration_ms=0,
        worker_id=row.worker_id if has_worker else None,
        fencing_token=row.fencing_token if has_worker else None,
        attempt=None if kind in _KINDS_WITHOUT_ATTEMPT else attempt,
        seq=row.seq,
    )


def _next_attempt_due_at(row: TrailRow, delivery: Delivery) -> datetime | None:
    detail = row.detail or {}
    due = detail.get("due_at")
    delay = detail.get("delay_ms")
    if isinstance(due, str):
        return datetime.fromisoformat(due)
    if isinstance(delay, int | float):
        return row.created_at + timedelta(milliseconds=delay)
    is_own_time = delivery.seq == row.seq and not delivery.waited_for  # a deferral moves it
    return delivery.next_attempt_at if is_own_time else None


def _read_wait_reason(
    ending: TrailRow | None, delivery: Delivery, *, is_paused: bool
) -> str | None:
    if ending is None:
        return WaitReason.PAUSED if is_paused else delivery.waited_for
    reason = (ending.detail or {}).get("waited_for")
    return reason if isinstance(reason, str) else None


def _insert_fenced_segments(
    segment_list: _SegmentList, fenced_writes: Sequence[FencedWrite]
) -> tuple[Segment, ...]:
    """Insert each refused write after the segment during which its lease expired."""
    segments = list(segment_list.segments)
    for write in reversed(fenced_writes):
        start = segment_list.ms_since_first_row(write.noted_at)
        attempt = None
        insert_index = len(segments)
        seq = None
        for index, segment in enumerate(segments):
            if (segment.worker_id, segment.fencing_token) == (write.worker_id, write.fencing_token):
                start = segment.start_ms + segment.duration_ms
                attempt = segment.attempt
                insert_index = index + 1
                seq = None if segment.seq is None else segment.seq + 1
        fenced = Segment(
            SegmentKind.FENCED,
            start_ms=start,
            duration_ms=max(0, segment_list.ms_since_first_row(write.noted_at) - start),
            worker_id=write.worker_id,
            fencing_token=write.fencing_token,
            attempt=attempt,
            outcome=write.would_write,
            seq=seq,
        )
        segments.insert(insert_index, fenced)
    return tuple(segments)
