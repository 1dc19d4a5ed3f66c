"""Delivery statistics: the layout of a rollup, its sums, and the periods that it covers."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import UTC, datetime, timedelta
from enum import IntEnum
from types import MappingProxyType
from typing import Final, NamedTuple, Self
from uuid import UUID

from fencepost.deliveries.filters import StatusCodeRange
from fencepost.deliveries.states import State
from fencepost.deliveries.timeline import KEPT_BACK_REASONS, SegmentKind, WaitReason
from fencepost.models import ErrorClass
from fencepost.stats.histograms import OVERFLOW_BUCKET, Histogram

# A rollup (one period's statistics) has numbered counters, called cells: one for each kind of
# duration (measure) and histogram bucket, one for each DLQ reason, and one for each cause of
# retries. Cell numbers are stored, so never change their meaning; add new numbers at the end.
# Measure 1000 is taken: stored rollups have cells of it, which nothing reads.

BUCKETS_PER_DURATION_KIND: Final = OVERFLOW_BUCKET + 1
"""A duration is counted in cell ``measure * BUCKETS_PER_DURATION_KIND + bucket``.

The cells below ``BUCKETS_PER_DURATION_KIND`` count dead letters by reason.
"""


class DurationKind(IntEnum):
    """The kind of duration that a cell counts."""

    INGEST = 1
    WAITING = 2  # a due delivery's wait with no recorded reason, as when an operator ends it
    WAITING_WORKER = 3
    WAITING_SLOT = 4
    WAITING_RATE = 5
    WAITING_ORDER = 6
    KEPT_BACK = 7
    SLEEPING = 8
    PREPARING = 9
    IN_FLIGHT = 10
    PARKED = 11
    TOTAL = 12  # from being received to DELIVERED or DLQ, of deliveries that no operator touched
    WAITING_ENDPOINT = 13
    WAITING_HOLD = 14


DURATION_KIND_BY_SEGMENT: Final[Mapping[SegmentKind, DurationKind]] = MappingProxyType(
    {kind: DurationKind[kind.name] for kind in SegmentKind if kind is not SegmentKind.FENCED}
)
"""The kind of duration for each timeline segment, except ``fenced``, which is a worker's time."""

DURATION_KIND_BY_WAIT_REASON: Final = MappingProxyType(
    {
        WaitReason.WORKER: DurationKind.WAITING_WORKER,
        WaitReason.SLOT: DurationKind.WAITING_SLOT,
        WaitReason.RATE: DurationKind.WAITING_RATE,
        WaitReason.ORDER: DurationKind.WAITING_ORDER,
        WaitReason.PAUSED: DurationKind.KEPT_BACK,
        WaitReason.ENDPOINT: DurationKind.WAITING_ENDPOINT,
        WaitReason.HOLD: DurationKind.WAITING_HOLD,
    }
)

OTHER_DLQ_REASON_COUNTER_ID: Final = 0
COUNTER_ID_BY_DLQ_REASON: Final = MappingProxyType(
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
        ErrorClass.SCHEMA_MISMATCH: 23,
    }
)
"""Cell numbers of the errors that send a delivery to the DLQ."""

RETRY_CAUSES: Final = 100
"""The measure whose buckets count retries by the failure before them.

A bucket is that failure's HTTP status or, if it has none, the cell number of its error class.
Workers before 0.8.0 counted no causes.
"""

END_TO_END_DURATION_NAME: Final = "total"
"""The name under which a delivery's end-to-end duration is listed among the timeline segments."""

DURATION_KINDS_IN_SEGMENT: Final[Mapping[str, tuple[DurationKind, ...]]] = {
    SegmentKind.INGEST: (DurationKind.INGEST,),
    SegmentKind.WAITING: (
        DurationKind.WAITING,
        DurationKind.WAITING_WORKER,
        DurationKind.WAITING_SLOT,
        DurationKind.WAITING_RATE,
        DurationKind.WAITING_ORDER,
    ),
    SegmentKind.SLEEPING: (DurationKind.SLEEPING,),
    SegmentKind.KEPT_BACK: tuple(
        DURATION_KIND_BY_WAIT_REASON[reason] for reason in KEPT_BACK_REASONS
    ),
    SegmentKind.PREPARING: (DurationKind.PREPARING,),
    SegmentKind.IN_FLIGHT: (DurationKind.IN_FLIGHT,),
    SegmentKind.PARKED: (DurationKind.PARKED,),
    END_TO_END_DURATION_NAME: (DurationKind.TOTAL,),
}
"""The kinds of duration that make up each timeline segment, in display order."""


CELLS_OF_DEATHS_WITHOUT_FAILURE: Final = range(
    COUNTER_ID_BY_DLQ_REASON[ErrorClass.CRASH_LOOP],
    COUNTER_ID_BY_DLQ_REASON[ErrorClass.LOCAL_ERROR] + 1,
)


_ERROR_BY_COUNTER_ID: Final = {number: error for error, number in COUNTER_ID_BY_DLQ_REASON.items()}


def cells_of_retry_cause(cause: StatusCodeRange | ErrorClass) -> range:
    """Return the cells of the retries after these statuses, or after an error without one."""
    start = RETRY_CAUSES * BUCKETS_PER_DURATION_KIND
    if isinstance(cause, StatusCodeRange):
        return range(start + cause.low, start + cause.high + 1)
    cell = start + COUNTER_ID_BY_DLQ_REASON[cause]
    return range(cell, cell + 1)


@dataclass(frozen=True, slots=True)
class TimeWindow:
    """The half-open interval ``[since, until)``, in timezone-aware datetimes."""

    since: datetime
    until: datetime

    @property
    def length(self) -> timedelta:
        """The time that passed in it, whatever the clocks did."""
        return self.until.astimezone(UTC) - self.since.astimezone(UTC)


@dataclass(frozen=True, slots=True)
class Percentiles:
    """Percentiles of one kind of duration, accurate to ``histograms.MAX_RELATIVE_ERROR``."""

    kind: str
    count: int
    p50_ms: float
    p95_ms: float
    p99_ms: float
    max_ms: float


@dataclass(frozen=True, slots=True)
class DeliveryMetrics:
    """Delivery statistics, summed from rollups. Each thing is counted at the time when it ended.

    Attributes:
        received: deliveries created.
        attempts: requests sent.
        ended: attempts that got a response, failed or lost their lease, except each replay's first.
        retries: ended attempts other than a delivery's first.
        first_delivered: successful first attempts.
        failed: failed attempts and claims. Neither this nor ``ended`` includes a ``local_error``.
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
    def sum_of(cls, parts: Iterable[DeliveryMetrics]) -> Self:
        """Return the sum of several periods."""
        counters = Counter[str]()
        cells = Counter[int]()
        for part in parts:
            cells.update(part.cells)
            counters.update({name: getattr(part, name) for name in _COUNTER_FIELDS})
        return cls(cells=cells, **counters)

    @property
    def retried_failure_count(self) -> int:
        """The number of failures that led to a retry."""
        expired = sum(self.cells.get(cell, 0) for cell in CELLS_OF_DEATHS_WITHOUT_FAILURE)
        return max(0, self.failed - self.dead + expired)

    @property
    def backlog_growth(self) -> int:
        """The change in the number of unfinished deliveries. Needs the ``PARKED`` histogram.

        A parked segment ends when a finished delivery is replayed, which adds one, or when a dead
        letter is discarded, which cancels out that discard. Replaying a retry changes nothing.
        """
        added = self.received + self.duration_histogram(DurationKind.PARKED).total_count
        return added - self.delivered - self.dead - self.discarded

    @property
    def ended_with_replays(self) -> int:
        """The number of attempts that ended, with those that replays asked for."""
        return max(self.ended, self.delivered + self.failed)

    @property
    def retry_rate(self) -> float | None:
        """The fraction of all ended attempts that were retries."""
        return _ratio_or_none(self.retries, self.ended_with_replays)

    @property
    def first_try_rate(self) -> float | None:
        """The fraction of ended first attempts that succeeded."""
        return _ratio_or_none(self.first_delivered, self.ended - self.retries)

    @property
    def tries_per_delivery(self) -> float | None:
        """Requests per delivered or dead-lettered delivery."""
        return _ratio_or_none(self.attempts, self.delivered + self.dead)

    @property
    def dead_letters_by_reason(self) -> Mapping[str, int]:
        """DLQ entries by error class, most frequent first."""
        counts = {
            str(_ERROR_BY_COUNTER_ID.get(cell, "other")): count
            for cell, count in self.cells.items()
            if cell < BUCKETS_PER_DURATION_KIND
        }
        return dict(sorted(counts.items(), key=lambda item: (-item[1], item[0])))

    @property
    def retries_by_cause(self) -> Counter[StatusCodeRange | ErrorClass]:
        """The retries whose cause is known. Needs the measure ``RETRY_CAUSES``."""
        causes = Counter[StatusCodeRange | ErrorClass]()
        for cell, count in sorted(self.cells.items()):
            measure, bucket = divmod(cell, BUCKETS_PER_DURATION_KIND)
            if measure == RETRY_CAUSES and bucket != OTHER_DLQ_REASON_COUNTER_ID:
                causes[_ERROR_BY_COUNTER_ID.get(bucket) or StatusCodeRange(bucket, bucket)] = count
        return causes

    def duration_histogram(self, *measures: DurationKind) -> Histogram:
        """Return the combined histogram of the given kinds of duration."""
        cells = sorted(self.cells)
        counts: dict[int, int] = {}
        for measure in measures:
            start = measure * BUCKETS_PER_DURATION_KIND
            first_index = bisect_left(cells, start)
            end_index = bisect_left(cells, start + BUCKETS_PER_DURATION_KIND)
            for cell in cells[first_index:end_index]:
                counts[cell - start] = counts.get(cell - start, 0) + self.cells[cell]
        return Histogram(counts)

    def percentiles_by_timeline_segment(self) -> tuple[Percentiles, ...]:
        """Return percentiles for each kind of timeline segment that has data, and for the total.

        Every occurrence counts: a delivery with three attempts was in flight three times.
        """
        merged = (
            (kind, self.duration_histogram(*measures))
            for kind, measures in DURATION_KINDS_IN_SEGMENT.items()
        )
        return tuple(
            _histogram_percentiles(kind, histogram)
            for kind, histogram in merged
            if histogram.total_count
        )

    def percentiles_of_segment(self, kind: str) -> Percentiles | None:
        """Return the percentiles of one segment kind or ``total``, or None without data."""
        histogram = self.duration_histogram(*DURATION_KINDS_IN_SEGMENT[kind])
        return _histogram_percentiles(kind, histogram) if histogram.total_count else None

    def percentiles_by_wait_reason(self) -> tuple[Percentiles, ...]:
        """Return percentiles of waiting time for each reason to wait, including a pause."""
        merged = (
            (reason, self.duration_histogram(DURATION_KIND_BY_WAIT_REASON[reason]))
            for reason in WaitReason
        )
        return tuple(
            _histogram_percentiles(kind, histogram)
            for kind, histogram in merged
            if histogram.total_count
        )


def _histogram_percentiles(kind: str, histogram: Histogram) -> Percentiles:
    return Percentiles(str(kind), histogram.total_count, *histogram.percentiles(0.5, 0.95, 0.99, 1))


def _ratio_or_none(part: int, whole: int) -> float | None:
    return part / whole if whole else None


_COUNTER_FIELDS: Final = tuple(
    each.name for each in fields(DeliveryMetrics) if each.name != "cells"
)


@dataclass(frozen=True, slots=True)
class TimeSeries:
    """Figures for a whole window, and for each step by its start time.

    The steps add up to the whole, so the first and the last may be incomplete.
    """

    whole: DeliveryMetrics
    steps: Sequence[tuple[datetime, DeliveryMetrics]]


@dataclass(frozen=True, slots=True)
class Stats:
    """Statistics of a window, for one subscription or (if ``sub`` is None) for all.

    Attributes:
        as_of: the figures include everything committed by this time.
        states: current states of the deliveries created in the window.
        figures: activity in the window.
    """

    window: TimeWindow
    sub: UUID | None
    as_of: datetime
    states: Mapping[State, int]
    figures: DeliveryMetrics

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

ROLLUP_PERIOD_LENGTHS: Final = (HOUR, DAY, WEEK, 4 * WEEK)
"""Rollup period lengths. Each divides the next, so a year is the sum of a few dozen rows."""

PERIOD_ALIGNMENT_EPOCH: Final = datetime(1970, 1, 5, tzinfo=UTC)
"""Rollup periods of every length are aligned to this time, which is midnight on a Monday."""


class RollupPeriodRange(NamedTuple):
    """Consecutive periods of one length that cover ``[since, until)``."""

    length: timedelta
    since: datetime
    until: datetime


def round_down_to_period(at: datetime, length: timedelta) -> datetime:
    """Round down to the start of a period."""
    return at - (at - PERIOD_ALIGNMENT_EPOCH) % length


def round_up_to_period(at: datetime, length: timedelta) -> datetime:
    """Round up to the start of a period."""
    return at + (PERIOD_ALIGNMENT_EPOCH - at) % length


def split_into_rollup_periods(
    since: datetime, until: datetime, lengths: Sequence[timedelta] = ROLLUP_PERIOD_LENGTHS
) -> Iterator[RollupPeriodRange]:
    """Cover an interval with as few periods as possible.

    Each length must be a multiple of the previous one, and both bounds aligned to the first.
    """
    if not lengths:
        return
    *shorter, longest = lengths
    first = round_up_to_period(since, longest)
    last = round_down_to_period(until, longest)
    if first >= last:
        yield from split_into_rollup_periods(since, until, shorter)
        return
    yield from split_into_rollup_periods(since, first, shorter)
    yield RollupPeriodRange(longest, first, last)
    yield from split_into_rollup_periods(last, until, shorter)
