"""Delivery statistics: the layout of a rollup, its sums, and the periods that it covers."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import UTC, datetime, timedelta
from enum import IntEnum
from types import MappingProxyType
from typing import Final, NamedTuple, Self
from uuid import UUID

from fencepost.deliveries.states import State
from fencepost.deliveries.timeline import SegmentKind, WaitedFor
from fencepost.models import ErrorClass
from fencepost.stats.histograms import LAST, Histogram

# A rollup's cells count durations by measure and bucket, and dead letters by reason. Cell numbers
# are stored, so never change their meaning; add new ones at the end.

WIDTH: Final = LAST + 1
"""A duration is counted in cell ``measure * WIDTH + bucket``. Cells below ``WIDTH`` are reasons."""


class Measure(IntEnum):
    """The kind of duration that a cell counts."""

    INGEST = 1
    WAITING = 2  # no reason was recorded because an operator ended the wait
    WAITING_WORKER = 3
    WAITING_SLOT = 4
    WAITING_RATE = 5
    WAITING_ORDER = 6
    HELD = 7
    SLEEPING = 8
    PREPARING = 9
    IN_FLIGHT = 10
    PARKED = 11
    TOTAL = 12  # from being received to DELIVERED or DLQ, of deliveries that no operator touched


BY_KIND: Final[Mapping[SegmentKind, Measure]] = MappingProxyType(
    {kind: Measure[kind.name] for kind in SegmentKind if kind is not SegmentKind.FENCED}
)
"""``fenced`` is omitted because it measures a worker's time, not the delivery's."""

BY_WAIT: Final = MappingProxyType(
    {
        WaitedFor.WORKER: Measure.WAITING_WORKER,
        WaitedFor.SLOT: Measure.WAITING_SLOT,
        WaitedFor.RATE: Measure.WAITING_RATE,
        WaitedFor.ORDER: Measure.WAITING_ORDER,
        WaitedFor.PAUSED: Measure.HELD,
    }
)

OTHER_REASON: Final = 0
REASONS: Final = MappingProxyType(
    {
        ErrorClass.DNS: 1,
        ErrorClass.CONNECT: 2,
        ErrorClass.TLS: 3,
        ErrorClass.TIMEOUT: 4,
        ErrorClass.RESET: 5,
        ErrorClass.BAD_RESPONSE: 6,
        ErrorClass.REDIRECT: 7,
        ErrorClass.HTTP_4XX: 8,
        ErrorClass.HTTP_5XX: 9,
        ErrorClass.ADDRESS_FORBIDDEN: 10,
        ErrorClass.INVALID_URL: 11,
        ErrorClass.PAYLOAD_UNDECRYPTABLE: 12,
        ErrorClass.PAYLOAD_ERASED: 13,
        ErrorClass.INVALID_HEADER: 14,
        ErrorClass.KEY_UNAVAILABLE: 15,
        ErrorClass.SUBSCRIPTION_REMOVED: 16,
        ErrorClass.CRASH_LOOP: 17,
        ErrorClass.LEASE_EXPIRED: 18,
        ErrorClass.LOCAL_ERROR: 19,
        ErrorClass.FILTER_FAILED: 20,
        ErrorClass.TRANSFORM_FAILED: 21,
        ErrorClass.TOKEN_UNAVAILABLE: 22,
    }
)
"""Cell numbers of the errors that send a delivery to the DLQ."""

OURS: Final = 1000 * WIDTH
"""The first of four cells that count attempts for Fencepost's own alerts and notices.

The offset from it is 1 for a retry, plus 2 for a success. Only 0.2.0 workers write these cells;
later workers leave such events out of the rollups.
"""


TOTAL: Final = "total"
"""The end-to-end duration, listed with the segment kinds."""

MEASURES: Final[Mapping[str, tuple[Measure, ...]]] = {
    SegmentKind.INGEST: (Measure.INGEST,),
    SegmentKind.WAITING: (
        Measure.WAITING,
        Measure.WAITING_WORKER,
        Measure.WAITING_SLOT,
        Measure.WAITING_RATE,
        Measure.WAITING_ORDER,
    ),
    SegmentKind.SLEEPING: (Measure.SLEEPING,),
    SegmentKind.HELD: (Measure.HELD,),
    SegmentKind.PREPARING: (Measure.PREPARING,),
    SegmentKind.IN_FLIGHT: (Measure.IN_FLIGHT,),
    SegmentKind.PARKED: (Measure.PARKED,),
    TOTAL: (Measure.TOTAL,),
}
"""The measures that make up each segment, in display order."""


_DEATHS_WITHOUT_FAILURE: Final = (ErrorClass.CRASH_LOOP, ErrorClass.LEASE_EXPIRED)


@dataclass(frozen=True, slots=True)
class Window:
    """The half-open interval ``[since, until)``, in timezone-aware datetimes."""

    since: datetime
    until: datetime


@dataclass(frozen=True, slots=True)
class Percentiles:
    """Durations of one kind of segment, accurate to ``histograms.RELATIVE_ERROR``."""

    kind: str
    count: int
    p50_ms: float
    p95_ms: float
    p99_ms: float
    max_ms: float


@dataclass(frozen=True, slots=True)
class Figures:
    """A sum of rollups. Everything counts at the time it ended, not when its delivery began.

    Attributes:
        received: deliveries created.
        attempts: requests sent.
        ended: attempts that got a response, failed or lost their lease, except each replay's first.
        retries: ended attempts other than a delivery's first.
        first_delivered: successful first attempts.
        failed: failed attempts and claims.
        dead: entries into the DLQ, excluding discards.
        fenced: stale writes that fencing refused.
    """

    received: int = 0
    attempts: int = 0
    ended: int = 0
    retries: int = 0
    delivered: int = 0
    first_delivered: int = 0
    failed: int = 0
    lease_expiries: int = 0
    dead: int = 0
    replayed: int = 0
    discarded: int = 0
    fenced: int = 0
    cells: Mapping[int, int] = field(default_factory=dict, repr=False)

    @classmethod
    def added_up(cls, parts: Iterable[Figures]) -> Self:
        """Return the sum of several periods or nodes."""
        counters = Counter[str]()
        cells = Counter[int]()
        for part in parts:
            cells.update(part.cells)
            counters.update({name: getattr(part, name) for name in _COUNTERS})
        return cls(cells=cells, **counters)

    @property
    def set_back(self) -> int:
        """The number of failures that led to a retry."""
        expired = sum(self.cells.get(REASONS[each], 0) for each in _DEATHS_WITHOUT_FAILURE)
        return max(0, self.failed - self.dead + expired)

    @property
    def growth(self) -> int:
        """The change in the number of unfinished deliveries. Needs ``Measure.PARKED``.

        A parked segment ends when a finished delivery is replayed, which adds one, or when a dead
        letter is discarded, which cancels out that discard. Replaying a retry changes nothing.
        """
        added = self.received + self.histogram(Measure.PARKED).total
        return added - self.delivered - self.dead - self.discarded

    @property
    def retry_rate(self) -> float | None:
        """The fraction of ended attempts that were retries. It is 0 if there were only replays."""
        return _share(self.retries, self.ended or self.delivered + self.failed)

    @property
    def first_try_rate(self) -> float | None:
        """The fraction of ended first attempts that succeeded."""
        return _share(self.first_delivered, self.ended - self.retries)

    @property
    def tries_per_delivery(self) -> float | None:
        """Requests per delivered or dead-lettered delivery."""
        return _share(self.attempts, self.delivered + self.dead)

    @property
    def dead_by_reason(self) -> Mapping[str, int]:
        """DLQ entries by error class, most frequent first."""
        names = {number: str(reason) for reason, number in REASONS.items()}
        counts = {
            names.get(cell, "other"): count for cell, count in self.cells.items() if cell < WIDTH
        }
        return dict(sorted(counts.items(), key=lambda item: (-item[1], item[0])))

    def histogram(self, *measures: Measure) -> Histogram:
        """Return the combined histogram of these measures."""
        cells = sorted(self.cells)
        counts: dict[int, int] = {}
        for measure in measures:
            start = measure * WIDTH
            for cell in cells[bisect_left(cells, start) : bisect_left(cells, start + WIDTH)]:
                counts[cell - start] = counts.get(cell - start, 0) + self.cells[cell]
        return Histogram(counts)

    def percentiles(self) -> tuple[Percentiles, ...]:
        """Return percentiles for each entry of ``MEASURES`` that has data.

        Every occurrence counts: a delivery with three attempts was in flight three times.
        """
        merged = ((kind, self.histogram(*measures)) for kind, measures in MEASURES.items())
        return tuple(_percentiles(kind, histogram) for kind, histogram in merged if histogram.total)

    def percentiles_of(self, kind: str) -> Percentiles | None:
        """Return the percentiles of one segment kind or ``total``, or None without data."""
        histogram = self.histogram(*MEASURES[kind])
        return _percentiles(kind, histogram) if histogram.total else None

    def waits(self) -> tuple[Percentiles, ...]:
        """Return percentiles of waiting time, including held time, by cause."""
        merged = ((reason, self.histogram(BY_WAIT[reason])) for reason in WaitedFor)
        return tuple(_percentiles(kind, histogram) for kind, histogram in merged if histogram.total)


def _percentiles(kind: str, histogram: Histogram) -> Percentiles:
    return Percentiles(str(kind), histogram.total, *histogram.percentiles(0.5, 0.95, 0.99, 1))


def _share(part: int, whole: int) -> float | None:
    return part / whole if whole else None


_COUNTERS: Final = tuple(each.name for each in fields(Figures) if each.name != "cells")


@dataclass(frozen=True, slots=True)
class TimeSeries:
    """Figures for a whole window, and for each step by its start time.

    The steps add up to the whole, so the first and the last may be incomplete.
    """

    whole: Figures
    steps: Sequence[tuple[datetime, Figures]]

    @classmethod
    def added_up(cls, parts: Sequence[TimeSeries]) -> Self:
        """Return the sum of series that have the same steps."""
        steps = [
            (same[0][0], Figures.added_up(figures for _, figures in same))
            for same in zip(*(part.steps for part in parts), strict=True)
        ]
        return cls(Figures.added_up(part.whole for part in parts), steps)


@dataclass(frozen=True, slots=True)
class Stats:
    """Statistics of a window, for one subscription or (if ``sub`` is None) for all.

    Attributes:
        as_of: the figures include everything committed by this time.
        states: current states of the deliveries created in the window.
        figures: activity in the window, from the start of its first minute (hour, for old data).
    """

    window: Window
    sub: UUID | None
    as_of: datetime
    states: Mapping[State, int]
    figures: Figures

    @property
    def received(self) -> int:
        """The number of deliveries created in the window."""
        return sum(self.states.values())


# Rollup periods

MINUTE: Final = timedelta(minutes=1)
HALF_HOUR: Final = timedelta(minutes=30)
HOUR: Final = timedelta(hours=1)
DAY: Final = timedelta(days=1)
WEEK: Final = timedelta(weeks=1)

LENGTHS: Final = (HOUR, DAY, WEEK, 4 * WEEK)
"""Rollup period lengths. Each divides the next, so a year is the sum of a few dozen rows."""

ORIGIN: Final = datetime(1970, 1, 5, tzinfo=UTC)
"""Midnight on a Monday. Periods of every length are aligned to it."""


class Run(NamedTuple):
    """Consecutive periods of one length that cover ``[since, until)``."""

    length: timedelta
    since: datetime
    until: datetime


def floor(at: datetime, length: timedelta) -> datetime:
    """Round down to the start of a period."""
    return at - (at - ORIGIN) % length


def ceil(at: datetime, length: timedelta) -> datetime:
    """Round up to the start of a period."""
    return at + (ORIGIN - at) % length


def cover(
    since: datetime, until: datetime, lengths: Sequence[timedelta] = LENGTHS
) -> Iterator[Run]:
    """Cover an interval with as few periods as possible.

    Each length must be a multiple of the previous one, and both bounds aligned to the first.
    """
    if not lengths:
        return
    *shorter, longest = lengths
    first, last = ceil(since, longest), floor(until, longest)
    if first >= last:
        yield from cover(since, until, shorter)
        return
    yield from cover(since, first, shorter)
    yield Run(longest, first, last)
    yield from cover(last, until, shorter)
