"""Mergeable duration histograms with logarithmic buckets, accurate to two percent."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final, Self

MAX_PERCENTILE_ERROR: Final = 0.02
"""The maximum error of a percentile, relative to the exact nearest-rank value."""

ZERO_THRESHOLD_MS: Final = 0.01
"""Durations up to this count as zero."""

OVERFLOW_BUCKET: Final = 999
"""The overflow bucket, for durations of thousands of years."""

LOG_BUCKET_RATIO: Final = math.log((1 + MAX_PERCENTILE_ERROR) / (1 - MAX_PERCENTILE_ERROR))
"""The natural logarithm of gamma, the ratio between the upper bounds of adjacent buckets."""


def bucket_of_duration(ms: float) -> int:
    """Return the bucket of a duration. ``rollups.sql`` uses the same formula.

    Bucket ``n`` has the inclusive upper bound ``ZERO_THRESHOLD_MS * gamma ** n``.
    """
    if ms <= ZERO_THRESHOLD_MS:
        return 0
    return min(OVERFLOW_BUCKET, math.ceil(math.log(ms / ZERO_THRESHOLD_MS) / LOG_BUCKET_RATIO))


def bucket_duration_ms(bucket: int) -> float:
    """Return the duration that represents a bucket, in milliseconds.

    With gamma = (1 + e) / (1 - e), its relative error is at most e for every value in the bucket.
    Source: Masson, Rim and Lee, "DDSketch", VLDB 2019.
    """
    if bucket == 0:
        return 0.0
    return ZERO_THRESHOLD_MS * math.exp(LOG_BUCKET_RATIO * bucket) * (1 - MAX_PERCENTILE_ERROR)


@dataclass(frozen=True, slots=True)
class Histogram:
    """Counts of durations by bucket, omitting empty buckets. Merge histograms with ``+``."""

    counts: Mapping[int, int] = field(default_factory=dict)

    @classmethod
    def of(cls, durations_ms: Iterable[float]) -> Self:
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
            bucket_duration_ms(buckets[bisect_left(ranks, math.ceil(each * ranks[-1]))])
            for each in shares
        ]
