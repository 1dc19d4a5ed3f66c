"""An endpoint's attempts over the last day: successes above a line, and failures below it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple
from uuid import UUID

from flask import g

from fencepost.dashboard.context import ctx
from fencepost.stats.figures import HALF_HOUR, DeliveryMetrics, TimeWindow, round_down_to_period
from fencepost.store.statistics.figures import read_series_by_subscription

BARS_PER_DAY: Final = 48


class HalfHourAttemptsBar(NamedTuple):
    """The attempts that ended in one half hour."""

    place: int
    begins_at: datetime
    delivered: int
    ended: int


@dataclass(frozen=True, slots=True)
class EndpointSuccessChart:
    """The bars of one endpoint."""

    bars: Sequence[HalfHourAttemptsBar]

    @property
    def share_of_attempts(self) -> float | None:
        """The fraction of the endpoint's attempts that succeeded, or None if there were none."""
        ended = sum(bar.ended for bar in self.bars)
        return sum(bar.delivered for bar in self.bars) / ended if ended else None


def read_success_charts(ids: Sequence[UUID]) -> Mapping[UUID, EndpointSuccessChart]:
    """Read the last day's bars for the given endpoints, which must be the caller's."""
    until = round_down_to_period(g.now, HALF_HOUR) + HALF_HOUR
    day = TimeWindow(until - BARS_PER_DAY * HALF_HOUR, until)
    sums = read_series_by_subscription(ctx.conn, day, HALF_HOUR, ids, tenant=g.actor.tenant)

    def build_bar(place: int, figures: DeliveryMetrics) -> HalfHourAttemptsBar:
        return HalfHourAttemptsBar(
            place,
            day.since + place * HALF_HOUR,
            figures.delivered,
            figures.delivered + figures.failed,
        )

    bars: dict[UUID, list[HalfHourAttemptsBar]] = {id_: [] for id_ in ids}
    for id_, place in sorted(sums):
        if sums[id_, place].delivered or sums[id_, place].failed:
            bars[id_].append(build_bar(place, sums[id_, place]))
    return {id_: EndpointSuccessChart(each) for id_, each in bars.items()}
