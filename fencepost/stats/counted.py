"""A figure on a page, and the subscriptions and times in which it counted something."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from heapq import nlargest
from operator import attrgetter
from typing import NamedTuple
from uuid import UUID

from fencepost.deliveries.filters import StatusCodeRange
from fencepost.models import ErrorClass
from fencepost.stats.figures import (
    BUCKETS_PER_DURATION_KIND,
    CELLS_OF_DEATHS_WITHOUT_FAILURE,
    DURATION_KINDS_IN_SEGMENT,
    HOUR,
    MINUTE,
    RETRY_CAUSES,
    DeliveryMetrics,
    TimeWindow,
    cells_of_retry_cause,
)
from fencepost.stats.histograms import OVERFLOW_BUCKET, shortest_ms_of_bucket


@dataclass(frozen=True, slots=True)
class Figure:
    """A count, or the durations of a segment from ``first_bucket`` up."""

    name: str  # a value of the list filter ``counted``, or a counter that no list has
    window: TimeWindow
    sub: UUID | None
    tenant: str | None
    first_bucket: int = 0
    retry_causes: Sequence[StatusCodeRange | ErrorClass] = ()  # it counts only retries after these

    @property
    def shortest_ms(self) -> float:
        """The least duration that it counts."""
        return shortest_ms_of_bucket(self.first_bucket)

    @property
    def cells(self) -> Sequence[range]:
        """The cells of a rollup that add to it."""
        if self.name == "failed":
            return [CELLS_OF_DEATHS_WITHOUT_FAILURE]
        if self.retry_causes:
            return [cells_of_retry_cause(each) for each in self.retry_causes]
        kinds = DURATION_KINDS_IN_SEGMENT.get(self.name, ())
        starts = (kind * BUCKETS_PER_DURATION_KIND for kind in kinds)
        return [range(start + self.first_bucket, start + OVERFLOW_BUCKET + 1) for start in starts]

    @property
    def measures(self) -> Sequence[int]:
        """What ``count_in`` needs of the rollups."""
        return DURATION_KINDS_IN_SEGMENT.get(self.name, (RETRY_CAUSES,))

    def count_in(self, metrics: DeliveryMetrics) -> int:
        """Return how many retries or durations it counts in these statistics."""
        if not self.cells:
            return metrics.retries
        return sum(metrics.cells.get(cell, 0) for cells in self.cells for cell in cells)

    def has_cell(self, cell: int) -> bool:
        """Return whether a cell adds to it."""
        return any(cell in each for each in self.cells)


class CountedPlace(NamedTuple):
    """How much a figure counted for one subscription in the period of one rollup."""

    subscription_id: UUID
    since: datetime
    minutes: int
    total: int

    @property
    def until(self) -> datetime:
        """The period's end, whatever the clocks did in it."""
        return self.since.astimezone(UTC) + self.minutes * MINUTE


type PlaceChoice = Callable[[Sequence[CountedPlace]], Iterable[CountedPlace]]


class ChosenPlaces(NamedTuple):
    """Minutes and hours of a figure. ``total`` includes those that were left out."""

    places: list[CountedPlace]
    total: int


class FoundDeliveries(NamedTuple):
    """Deliveries behind a figure, and whether those are all."""

    ids: frozenset[UUID]
    is_whole: bool


def sum_places(places: Iterable[CountedPlace]) -> int:
    """Return how much was counted in these places."""
    return sum(each.total for each in places)


def take_latest(places: Iterable[CountedPlace], limit: int) -> Iterator[CountedPlace]:
    """Yield the latest places, until they add up to ``limit``."""
    for place in sorted(places, key=lambda each: each.until, reverse=True):
        if limit <= 0:
            return
        yield place._replace(total=min(place.total, limit))
        limit -= place.total


def take_worst(places: Iterable[CountedPlace], limit: int) -> list[CountedPlace]:
    """Return the periods of a day or more that have counted most."""
    hour = HOUR // MINUTE
    return nlargest(limit, (each for each in places if each.minutes > hour), attrgetter("total"))
