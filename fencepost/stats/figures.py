"""What happened in a window of time, and how long it took: the figures that rollups add up to."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import UTC, datetime, timedelta
from enum import IntEnum
from types import MappingProxyType
from typing import Final, NamedTuple, Self
from uuid import UUID

from fencepost.deliveries.models import ErrorClass
from fencepost.deliveries.states import State
from fencepost.deliveries.timeline import SegmentKind, WaitedFor
from fencepost.stats.histograms import LAST, Histogram

# What the cells of a rollup mean: durations by measure and bucket, dead letters by reason.
#
# The numbers are stored: each keeps its meaning for ever, new ones come at the end.

WIDTH: Final = LAST + 1
"""A measure's bucket is the cell ``measure * WIDTH + bucket``; below ``WIDTH`` are the reasons."""


class Measure(IntEnum):
    """Whose durations a cell counts."""

    INGEST = 1
    WAITING = 2  # where the end says no reason: an operator ended the wait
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


BY_KIND: Final = MappingProxyType(
    {
        SegmentKind.INGEST: Measure.INGEST,
        SegmentKind.WAITING: Measure.WAITING,
        SegmentKind.HELD: Measure.HELD,
        SegmentKind.SLEEPING: Measure.SLEEPING,
        SegmentKind.PREPARING: Measure.PREPARING,
        SegmentKind.IN_FLIGHT: Measure.IN_FLIGHT,
        SegmentKind.PARKED: Measure.PARKED,
    }
)
"""``fenced`` has none: it is a worker's time, not the delivery's."""

BY_WAIT: Final = MappingProxyType(
    {
        WaitedFor.WORKER: Measure.WAITING_WORKER,
        WaitedFor.SLOT: Measure.WAITING_SLOT,
        WaitedFor.RATE: Measure.WAITING_RATE,
        WaitedFor.ORDER: Measure.WAITING_ORDER,
        WaitedFor.PAUSED: Measure.HELD,
    }
)
"""What a wait is, by what it waited for."""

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
    }
)
"""The failure with which a delivery entered the DLQ."""

OURS: Final = 1000 * WIDTH
"""Attempts for Fencepost's own events, which no alert is about, in four cells: 1 is added for those
that were not their delivery's first, 2 for those that delivered. They are the last of all cells.
Only workers of 0.2.0 write them: later ones leave these events out of the rollups."""


# What happened in a window of time, and how long it took: the figures that rollups add up to.

TOTAL: Final = "total"
"""Beside the kinds of segments: from being received to the end."""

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
"""What each segment is made of, in the order in which they are shown."""


_DEATHS_WITHOUT_FAILURE: Final = (ErrorClass.CRASH_LOOP, ErrorClass.LEASE_EXPIRED)


@dataclass(frozen=True, slots=True)
class Window:
    """From ``since`` on, up to and without ``until``; aware."""

    since: datetime
    until: datetime


@dataclass(frozen=True, slots=True)
class Percentiles:
    """How long segments of one kind took, in milliseconds, within ``histograms.RELATIVE_ERROR``."""

    kind: str
    count: int
    p50_ms: float
    p95_ms: float
    p99_ms: float
    max_ms: float


@dataclass(frozen=True, slots=True)
class Figures:
    """The sum of some rollups.

    Every figure belongs to the moment at which what it counts ended or happened, not to the one
    at which its delivery was made.

    Attributes:
        received: deliveries made.
        attempts: requests that left.
        ended: attempts that ended: answered, failed, or their lease expired.
        retries: of those, the ones that were not the first of their delivery.
        delivered: answers that ended a delivery well.
        first_delivered: of those, to the first attempt.
        failed: attempts, and claims, that failed.
        lease_expiries: leases that a reaper took back.
        dead: entries into the DLQ, other than by an operator's discard.
        replayed: what operators sent again.
        discarded: what operators gave up.
        fenced: late writes that fencing refused.
        cells: durations and reasons; see ``fencepost.stats.figures``.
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
        """Give the figures of several stretches together."""
        counters, cells = Counter[str](), Counter[int]()
        for part in parts:
            cells.update(part.cells)
            counters.update({name: getattr(part, name) for name in _COUNTERS})
        return cls(cells=cells, **counters)

    @property
    def set_back(self) -> int:
        """Count the failures after which a delivery is tried again: those that killed none.

        Who dies without a failure has a lease that ran out, and its own reason.
        """
        reasons = self.dead_by_reason
        without = sum(reasons.get(each, 0) for each in _DEATHS_WITHOUT_FAILURE)
        return max(0, self.failed - self.dead + without)

    @property
    def retry_rate(self) -> float | None:
        """Give the share of the ended attempts that were not their delivery's first."""
        return _share(self.retries, self.ended)

    @property
    def first_try_rate(self) -> float | None:
        """Give the share of the ended first attempts that delivered."""
        return _share(self.first_delivered, self.ended - self.retries)

    @property
    def tries_per_delivery(self) -> float | None:
        """Give the ended attempts for each delivery that was delivered or died."""
        return _share(self.ended, self.delivered + self.dead)

    @property
    def dead_by_reason(self) -> Mapping[str, int]:
        """Give the entries into the DLQ by the failure that led there; most first."""
        names = {number: str(reason) for reason, number in REASONS.items()}
        found = {
            names.get(cell, "other"): count for cell, count in self.cells.items() if cell < WIDTH
        }
        return dict(sorted(found.items(), key=lambda item: (-item[1], item[0])))

    def histogram(self, *measures: Measure) -> Histogram:
        """Give the durations of these measures together."""
        return _together(self._durations(), measures)

    def percentiles(self) -> tuple[Percentiles, ...]:
        """Give those of every segment that ended at all, and of ``total``, as ``MEASURES`` has it.

        Each visit counts on its own: a delivery that was attempted three times was in flight
        three times.
        """
        durations = self._durations()
        found = ((kind, _together(durations, measures)) for kind, measures in MEASURES.items())
        return tuple(_percentiles(kind, histogram) for kind, histogram in found if histogram.total)

    def percentiles_of(self, kind: str) -> Percentiles | None:
        """Give those of one segment, or of ``total``; None when none ended."""
        histogram = self.histogram(*MEASURES[kind])
        return _percentiles(kind, histogram) if histogram.total else None

    def waits(self) -> tuple[Percentiles, ...]:
        """Divide the waits, held ones included, by what they waited for."""
        durations = self._durations()
        found = ((reason, _together(durations, (BY_WAIT[reason],))) for reason in WaitedFor)
        return tuple(_percentiles(kind, histogram) for kind, histogram in found if histogram.total)

    def _durations(self) -> Mapping[int, Mapping[int, int]]:
        """Divide the cells by measure: for each its buckets."""
        found: defaultdict[int, dict[int, int]] = defaultdict(dict)
        for cell, count in self.cells.items():
            measure, bucket = divmod(cell, WIDTH)
            found[measure][bucket] = count
        return found


def _together(durations: Mapping[int, Mapping[int, int]], measures: Iterable[Measure]) -> Histogram:
    counts = Counter[int]()
    for measure in measures:
        counts.update(durations.get(measure, {}))
    return Histogram(counts)


def _percentiles(kind: str, histogram: Histogram) -> Percentiles:
    p50, p95, p99, longest = (histogram.percentile(share) for share in (0.5, 0.95, 0.99, 1))
    if p50 is None or p95 is None or p99 is None or longest is None:
        raise ValueError(f"no {kind} ended")
    return Percentiles(str(kind), histogram.total, p50, p95, p99, longest)


def _share(part: int, whole: int) -> float | None:
    return part / whole if whole else None


_COUNTERS: Final = tuple(each.name for each in fields(Figures) if each.name != "cells")


@dataclass(frozen=True, slots=True)
class TimeSeries:
    """A window as a whole, and step by step.

    Attributes:
        whole: of the window.
        steps: the beginning and the figures of each; the first one may begin before the window,
            and the last one is still growing.
    """

    whole: Figures
    steps: Sequence[tuple[datetime, Figures]]


@dataclass(frozen=True, slots=True)
class Stats:
    """What can be said of one window.

    Attributes:
        window: begins with the whole minute, or long ago hour, for ``figures``.
        sub: of one subscription; None: of all.
        as_of: what was committed by then is in the figures.
        states: how many of the deliveries that were made in the window are in each state now.
        figures: what happened in it, whenever its deliveries were made.
    """

    window: Window
    sub: UUID | None
    as_of: datetime
    states: Mapping[State, int]
    figures: Figures

    @property
    def received(self) -> int:
        """Give how many deliveries were made in the window."""
        return sum(self.states.values())


# The lengths of time that figures are added up for, and which of them make up a window.

MINUTE: Final = timedelta(minutes=1)
HOUR: Final = timedelta(hours=1)
DAY: Final = timedelta(days=1)
WEEK: Final = timedelta(weeks=1)

LENGTHS: Final = (HOUR, DAY, WEEK, 4 * WEEK)
"""Each is a number of those before it. A minute that is old enough is part of one of every length:
whatever is asked for, four weeks or a year, is the sum of some dozens."""

ORIGIN: Final = datetime(1970, 1, 5, tzinfo=UTC)
"""A Monday at midnight, with which one of every length begins."""


class Run(NamedTuple):
    """Stretches of one length, one after another: from ``since`` on, before ``until``."""

    length: timedelta
    since: datetime
    until: datetime


def floor(at: datetime, length: timedelta) -> datetime:
    """Give the beginning of the stretch that a moment lies in."""
    return at - (at - ORIGIN) % length


def ceil(at: datetime, length: timedelta) -> datetime:
    """Give the first beginning of a stretch that is not before a moment."""
    return at + (ORIGIN - at) % length


def cover(
    since: datetime, until: datetime, lengths: Sequence[timedelta] = LENGTHS
) -> Iterator[Run]:
    """Make up a stretch of time of as few others as can be.

    Args:
        since: its beginning.
        until: its end; both begin one of the shortest length.
        lengths: those to use, the shortest first, each a number of the one before it.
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
