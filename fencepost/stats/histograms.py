"""Mergeable duration histograms with logarithmic buckets, accurate to two percent."""

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final, Self

MAX_RELATIVE_ERROR: Final = 0.02
"""The maximum error of a percentile, relative to the exact nearest-rank value."""

FIRST_BUCKET_MAX_MS: Final = 0.01
"""Durations up to this count as zero."""

OVERFLOW_BUCKET: Final = 999
"""The overflow bucket, for durations of thousands of years."""

LN_OF_BUCKET_GROWTH_FACTOR: Final = math.log((1 + MAX_RELATIVE_ERROR) / (1 - MAX_RELATIVE_ERROR))
"""The natural logarithm of gamma, the ratio between the upper bounds of adjacent buckets."""


def bucket_of_duration(ms: float) -> int:
    """Return the bucket of a duration. ``rollups.sql`` uses the same formula.

    Bucket ``n`` has the inclusive upper bound ``FIRST_BUCKET_MAX_MS * gamma ** n``.
    """
    if ms <= FIRST_BUCKET_MAX_MS:
        return 0
    return min(
        OVERFLOW_BUCKET, math.ceil(math.log(ms / FIRST_BUCKET_MAX_MS) / LN_OF_BUCKET_GROWTH_FACTOR)
    )


def shortest_ms_of_bucket(bucket: int) -> float:
    """Return the duration at which a bucket begins, in milliseconds."""
    if bucket == 0:
        return 0.0
    return FIRST_BUCKET_MAX_MS * math.exp(LN_OF_BUCKET_GROWTH_FACTOR * (bucket - 1))


def first_bucket_from(min_ms: int | None) -> int:
    """Return the first bucket whose durations are all at least ``min_ms``."""
    return bucket_of_duration(min_ms) + 1 if min_ms else 0


def exact_min_ms(min_ms: int | None) -> float:
    """Restore the start of a bucket, which a percentile's link rounds down to ``min_ms``."""
    start = shortest_ms_of_bucket(first_bucket_from(min_ms))
    return start if int(start) == min_ms else min_ms or 0


def representative_ms_of_bucket(bucket: int) -> float:
    """Return the duration that represents a bucket, in milliseconds.

    With gamma = (1 + e) / (1 - e), its relative error is at most e for every value in the bucket.
    Source: Masson, Rim and Lee, "DDSketch", VLDB 2019.
    """
    if bucket == 0:
        return 0.0
    return (
        FIRST_BUCKET_MAX_MS
        * math.exp(LN_OF_BUCKET_GROWTH_FACTOR * bucket)
        * (1 - MAX_RELATIVE_ERROR)
    )


@dataclass(frozen=True, slots=True)
class Histogram:
    """Counts of durations by bucket, omitting empty buckets. Merge histograms with ``+``."""

    counts: Mapping[int, int] = field(default_factory=dict)

    @classmethod
    def from_durations(cls, durations_ms: Iterable[float]) -> Self:
        """Build a histogram from durations."""
        return cls(Counter(bucket_of_duration(ms) for ms in durations_ms))

    def __add__(self, other: Histogram) -> Histogram:
        return Histogram(Counter(self.counts) + Counter(other.counts))

    @property
    def total_count(self) -> int:
        """The number of durations counted."""
        return sum(self.counts.values())

    def percentile(self, fraction: float) -> float | None:
        """Return the nearest-rank percentile in milliseconds, or None without data."""
        return next(iter(self.percentiles(fraction)), None)

    def percentiles(self, *shares: float) -> list[float]:
        """Return several percentiles in milliseconds, or an empty list without data."""
        for share in shares:
            if not 0 < share <= 1:
                raise ValueError(f"share must be above 0 and at most 1, not {share}")
        buckets = sorted(self.counts)
        ranks = list(accumulate(map(self.counts.__getitem__, buckets)))
        if not (ranks and ranks[-1]):
            return []
        return [
            representative_ms_of_bucket(buckets[bisect_left(ranks, math.ceil(each * ranks[-1]))])
            for each in shares
        ]
