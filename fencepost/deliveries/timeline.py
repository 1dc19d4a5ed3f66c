"""What a delivery was doing between two rows of its trail: one rule, for timelines and figures."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from enum import StrEnum
from itertools import zip_longest
from typing import Any, Final, NamedTuple

from fencepost.deliveries.models import Delivery, FencedWrite, TrailRow
from fencepost.deliveries.states import Fact, State


class SegmentKind(StrEnum):
    """What a delivery was doing."""

    INGEST = "ingest"  # taken in, not sealed yet
    WAITING = "waiting"  # due, but no worker has claimed it
    SLEEPING = "sleeping"  # not due yet
    HELD = "held"  # due, but its subscription is paused
    PREPARING = "preparing"  # leased, no request yet
    IN_FLIGHT = "in_flight"  # the request is out
    FENCED = "fenced"  # beside the others: a worker ran on without its lease
    PARKED = "parked"  # finished, until somebody replays it


class WaitedFor(StrEnum):
    """What a wait waited for, as the claim that ended it recorded."""

    WORKER = "worker"  # no worker looked
    SLOT = "slot"  # as many in flight as may be
    RATE = "rate"  # the rate limit
    ORDER = "order"  # an older delivery of an ordered subscription
    PAUSED = "paused"  # the subscription was paused


class Part(StrEnum):
    """Which part of the time from one row to the next."""

    WHOLE = "whole"
    UNTIL_DUE = "until_due"  # none unless it fell due later
    SINCE_DUE = "since_due"  # none when it ended before it fell due


class Rule(NamedTuple):
    """After a row of ``state``, for this part of the time until the next, it was ``kind``."""

    state: State
    part: Part
    kind: SegmentKind


RULES: Final = (
    Rule(State.RECEIVED, Part.WHOLE, SegmentKind.INGEST),
    Rule(State.ENCRYPTED, Part.UNTIL_DUE, SegmentKind.SLEEPING),
    Rule(State.ENCRYPTED, Part.SINCE_DUE, SegmentKind.WAITING),
    Rule(State.RETRIED, Part.UNTIL_DUE, SegmentKind.SLEEPING),
    Rule(State.RETRIED, Part.SINCE_DUE, SegmentKind.WAITING),
    Rule(State.LEASED, Part.WHOLE, SegmentKind.PREPARING),
    Rule(State.ATTEMPTED, Part.WHOLE, SegmentKind.IN_FLIGHT),
    Rule(State.DELIVERED, Part.WHOLE, SegmentKind.PARKED),
    Rule(State.DLQ, Part.WHOLE, SegmentKind.PARKED),
)
"""Everything there is, in the order of time. A fact has no rule: it ended the segment before
it, and the row after it, of the same statement, begins the next.

``timeline`` applies this table to one trail, ``store.rollups`` writes it into its SQL.
"""


class Span(NamedTuple):
    """A segment's kind and its two ends."""

    kind: SegmentKind
    begin: datetime
    end: datetime


def divide(
    state: State,
    *,
    begin: datetime,
    end: datetime,
    due: datetime | None,
    waited_for: str | None,
) -> tuple[Span, ...]:
    """Divide the time that follows a row.

    Args:
        state: of the row.
        begin: when the row was written.
        end: when the next one was, or now.
        due: when a claim may come; None: from ``begin`` on.
        waited_for: as the next row says; of a wait that lasts, what is known of it now.

    Returns:
        In order and without a gap; never empty. Only a ``begin`` that is after ``end`` (a clock
        went backwards) makes one that runs backwards.
    """
    found = []
    for rule in RULES:
        if rule.state is not state:
            continue
        if rule.part is Part.UNTIL_DUE:
            if due is not None and due > begin:
                found.append(Span(rule.kind, begin, min(due, end)))
        elif rule.part is Part.WHOLE or due is None or due <= begin:
            found.append(Span(_held(rule.kind, waited_for), begin, end))
        elif due <= end:
            found.append(Span(_held(rule.kind, waited_for), due, end))
    return tuple(found)


def _held(kind: SegmentKind, waited_for: str | None) -> SegmentKind:
    is_held = kind is SegmentKind.WAITING and waited_for == WaitedFor.PAUSED
    return SegmentKind.HELD if is_held else kind


# Trail rows to segments of time: one function for page, API and command line.


@dataclass(frozen=True, slots=True)
class Segment:
    """One stretch of a delivery's time.

    Attributes:
        kind: what it was doing.
        start_ms: since the first row of the trail.
        duration_ms: never negative; an open segment's runs until the timeline's ``now``.
        worker_id: who held it; for ``ingest`` the node; None while nobody did.
        fencing_token: of that holder.
        attempt: the attempt it belongs to or waits for; None for ``ingest`` and ``parked``.
        outcome: the state of the row that ended it; for ``fenced`` what would have been written;
            None for an open segment and for a sleep that ended because its time had come.
        waited_for: of a wait that is over: ``worker``, ``slot``, ``rate``, ``order`` or
            ``paused``, as the claim recorded it.
        seq: of the row that began it; for ``fenced`` of the row that says that its lease ran out,
            None where no row does.
        is_open: it has not ended yet.
    """

    kind: SegmentKind
    start_ms: int
    duration_ms: int
    worker_id: str | None = None
    fencing_token: int | None = None
    attempt: int | None = None
    outcome: str | None = None
    waited_for: str | None = None
    seq: int | None = None
    is_open: bool = False

    @property
    def end_ms(self) -> int:
        """When it ended, or ``now``, since the first row of the trail."""
        return self.start_ms + self.duration_ms


@dataclass(frozen=True, slots=True)
class Timeline:
    """The story of one delivery, or an excerpt of it.

    Attributes:
        origin: when the first row of the trail was written; None for an empty trail.
        rows: the trail, in the order of ``seq``.
        segments: in order; all but the ``fenced`` ones follow each other without a gap, a fenced
            one stands right after the segment whose lease ran out.
        fenced: the late writes that were refused, in the order of their arrival.
        total_ms: what the segments that are not ``fenced`` add up to.
    """

    origin: datetime | None
    rows: tuple[TrailRow, ...]
    segments: tuple[Segment, ...]
    fenced: tuple[FencedWrite, ...]
    total_ms: int

    def offset_ms(self, moment: datetime) -> int:
        """Count the milliseconds from the first row of the trail."""
        return 0 if self.origin is None else (moment - self.origin) // timedelta(milliseconds=1)

    def ended_by(self, segment: Segment) -> TrailRow | None:
        """Give the row that ended a segment: None where it is open or its time had come."""
        if segment.outcome is None or segment.seq is None or segment.kind is SegmentKind.FENCED:
            return None
        return self.rows[segment.seq + 1 - self.rows[0].seq]


@dataclass(frozen=True, slots=True)
class Excerpt:
    """Where the rows at hand stand in a trail that is too long to be told at once.

    Attributes:
        origin: when the first row of the whole trail was written.
        attempts: how many requests had left before the first row at hand.
        is_last: the newest row is among them.
    """

    origin: datetime
    attempts: int
    is_last: bool


_FACTS: Final = frozenset(Fact)
_OWNED: Final = frozenset({SegmentKind.INGEST, SegmentKind.PREPARING, SegmentKind.IN_FLIGHT})
_WAITS: Final = frozenset({SegmentKind.WAITING, SegmentKind.HELD})
_OUTSIDE_ATTEMPTS: Final = frozenset({SegmentKind.INGEST, SegmentKind.PARKED})


def build(
    rows: Sequence[TrailRow],
    *,
    delivery: Delivery,
    fenced: Sequence[FencedWrite],
    now: datetime,
    is_paused: bool = False,
    excerpt: Excerpt | None = None,
) -> Timeline:
    """Turn a trail into segments.

    Args:
        rows: the delivery's trail in the order of ``seq``.
        delivery: tells when the newest row falls due, should the row itself not say.
        fenced: the delivery's refused late writes.
        now: the database's clock, aware; only open segments depend on it.
        is_paused: whether the subscription is paused now: then an open wait is ``held``.
        excerpt: which part of the trail ``rows`` are; None: all of it. Only the late writes
            that belong to leases of that part are told.
    """
    late = tuple(sorted(fenced, key=lambda write: write.noted_at))
    if not rows:
        return Timeline(None, (), (), late, 0)
    whole = Excerpt(rows[0].created_at, attempts=0, is_last=True)
    at = excerpt or whole
    tape = _Tape(at.origin, now, begins=rows[0].created_at)
    attempts = at.attempts
    for row, ending in zip_longest(rows, rows[1:]):
        attempts += row.state == State.ATTEMPTED
        if row.state in _FACTS:
            continue  # it ended the segment before it, and the row after it starts the next
        if ending is None and (row.state == State.DELIVERED or not at.is_last):
            break  # nothing grows after delivery; what a later row ended is told with that row
        waited_for = _waited_for(ending, is_paused=is_paused)
        *before, last = divide(
            State(row.state),
            begin=row.created_at,
            end=now if ending is None else ending.created_at,
            due=_due_at(row, delivery),
            waited_for=waited_for,
        )
        for span in before:
            tape.add_until(_begin(row, span.kind, attempts), span.end)
        was_wait = ending is not None and last.kind in _WAITS
        segment = _begin(row, last.kind, attempts)
        tape.add(segment, ending, waited_for=waited_for if was_wait else None)
    if excerpt is not None:
        leases = {(row.worker_id, row.fencing_token) for row in rows}
        late = tuple(each for each in late if (each.worker_id, each.fencing_token) in leases)
    return Timeline(at.origin, tuple(rows), _with_fenced(tape, late), late, tape.told_ms)


class _Tape:
    """Segments end to end: each starts where the last one ended, and none runs backwards."""

    def __init__(self, origin: datetime, now: datetime, *, begins: datetime) -> None:
        self._origin = origin
        self._now = now
        self._begins_ms = self.end_ms = self.milliseconds(begins)
        self.segments: list[Segment] = []

    @property
    def told_ms(self) -> int:
        """What its segments add up to."""
        return self.end_ms - self._begins_ms

    def milliseconds(self, moment: datetime) -> int:
        """Count from the first row, rounded down, so that neighbours meet exactly."""
        return (moment - self._origin) // timedelta(milliseconds=1)

    def add(self, segment: Segment, ending: TrailRow | None, *, waited_for: str | None) -> None:
        """Append what ended with ``ending``, or is still open."""
        if ending is None:
            self.add_until(segment, self._now, is_open=True)
        else:
            told = {"outcome": ending.state, "waited_for": waited_for}
            self.add_until(segment, ending.created_at, **told)

    def add_until(self, segment: Segment, moment: datetime, **told: Any) -> None:  # noqa: ANN401
        """Append what ended at ``moment``; when that is past already, it took no time.

        Args:
            segment: of which place and length are not known yet.
            moment: its end.
            told: what else its end tells of it.
        """
        start = self.end_ms
        self.end_ms = max(start, self.milliseconds(moment))
        length = self.end_ms - start
        self.segments.append(replace(segment, start_ms=start, duration_ms=length, **told))


def _begin(row: TrailRow, kind: SegmentKind, attempts: int) -> Segment:
    attempt = attempts if kind is SegmentKind.IN_FLIGHT else attempts + 1
    is_owned = kind in _OWNED
    return Segment(
        kind,
        start_ms=0,
        duration_ms=0,
        worker_id=row.worker_id if is_owned else None,
        fencing_token=row.fencing_token if is_owned else None,
        attempt=None if kind in _OUTSIDE_ATTEMPTS else attempt,
        seq=row.seq,
    )


def _due_at(row: TrailRow, delivery: Delivery) -> datetime | None:
    detail = row.detail or {}
    due, delay = detail.get("due_at"), detail.get("delay_ms")
    if isinstance(due, str):
        return datetime.fromisoformat(due)
    if isinstance(delay, int | float):
        return row.created_at + timedelta(milliseconds=delay)
    return delivery.next_attempt_at if delivery.seq == row.seq else None


def _waited_for(ending: TrailRow | None, *, is_paused: bool) -> str | None:
    if ending is None:
        return WaitedFor.PAUSED if is_paused else None
    found = (ending.detail or {}).get("waited_for")
    return found if isinstance(found, str) else None


def _with_fenced(tape: _Tape, late: Sequence[FencedWrite]) -> tuple[Segment, ...]:
    """Put each refused write right after the segment during which its lease ran out."""
    segments = list(tape.segments)
    for write in reversed(late):
        start, attempt, place = tape.milliseconds(write.noted_at), None, len(segments)
        seq = None
        for index, held in enumerate(segments):
            if (held.worker_id, held.fencing_token) == (write.worker_id, write.fencing_token):
                start = held.start_ms + held.duration_ms
                attempt, place = held.attempt, index + 1
                seq = None if held.seq is None else held.seq + 1
        fenced = Segment(
            SegmentKind.FENCED,
            start_ms=start,
            duration_ms=max(0, tape.milliseconds(write.noted_at) - start),
            worker_id=write.worker_id,
            fencing_token=write.fencing_token,
            attempt=attempt,
            outcome=write.would_write,
            seq=seq,
        )
        segments.insert(place, fenced)
    return tuple(segments)
