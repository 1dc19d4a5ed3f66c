"""Decides what got worse since an earlier period, and what is only noise."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from fencepost.stats.figures import END_TO_END_DURATION_NAME, MINUTE, DeliveryMetrics, TimeWindow
from fencepost.stats.outcomes import Outcomes

# A count has risen if it is a fifth and 3 higher, or higher by 1 % of all that it could be.
_MIN_RISE_FACTOR: Final = 1.2
_MIN_RISE: Final = 3
_MIN_RISE_OF_ALL: Final = 0.01
_MIN_FALL_OF_RATE: Final = 0.001  # a page shows no less
_MIN_SLOWDOWN_MS: Final = 100
_MIN_DELIVERIES_MISSED: Final = 10
_SAME_LENGTH_TOLERANCE: Final = 0.1

type ChangeKind = Literal["success", "dead", "backlog", "total", "first-try", "delivered"]


class PeriodFigures(NamedTuple):
    """What is known of a period. The metrics and the outcomes are None where they are not."""

    window: TimeWindow
    metrics: DeliveryMetrics | None = None
    outcomes: Outcomes | None = None

    @property
    def ended(self) -> int:
        """The number of its deliveries that are known to have ended."""
        return self.outcomes.arrived + self.outcomes.failed if self.outcomes else 0


class Change(NamedTuple):
    """A figure that got worse."""

    kind: ChangeKind
    before: float
    now: float


@dataclass(frozen=True, slots=True)
class Comparison:
    """A period and an earlier one."""

    now: PeriodFigures
    before: PeriodFigures

    def scale(self, earlier_count: int) -> int:
        """Return an earlier count for a time as long as the period, where only hours are kept."""
        ratio = self.now.window.length / max(MINUTE, self.before.window.length)
        is_as_long = abs(ratio - 1) <= _SAME_LENGTH_TOLERANCE
        return earlier_count if is_as_long else round(earlier_count * ratio)

    def find_worse(self) -> Iterator[Change]:
        """Yield what got worse, the gravest first."""
        now, before = self.now.outcomes, self.before.outcomes
        if now and before:
            ended = self.now.ended
            yield from _fall_of_rate("success", before.success_rate, now.success_rate, ended)
        if self.now.metrics and self.before.metrics:
            yield from self._find_worse_metrics(self.now.metrics, self.before.metrics)

    def _find_worse_metrics(
        self, now: DeliveryMetrics, before: DeliveryMetrics
    ) -> Iterator[Change]:
        dead = self.scale(before.dead)
        if _has_risen(dead, now.dead, now.delivered + now.dead):
            yield Change("dead", dead, now.dead)
        # What is under way when a period ends is no backlog, so allow a minute's deliveries.
        under_way = max(_MIN_RISE, now.received * MINUTE / max(MINUTE, self.now.window.length))
        growth = self.scale(before.backlog_growth)
        if now.backlog_growth >= max(0, growth) * _MIN_RISE_FACTOR + under_way:
            yield Change("backlog", growth, now.backlog_growth)
        took, then = (
            each.percentiles_of_segment(END_TO_END_DURATION_NAME) for each in (now, before)
        )
        if took and then and took.p95_ms >= then.p95_ms * _MIN_RISE_FACTOR + _MIN_SLOWDOWN_MS:
            yield Change("total", then.p95_ms, took.p95_ms)
        firsts = now.ended - now.retries
        yield from _fall_of_rate("first-try", before.first_try_rate, now.first_try_rate, firsts)
        delivered = self.scale(before.delivered)
        if now.delivered <= min(delivered / 2, delivered - _MIN_DELIVERIES_MISSED):
            yield Change("delivered", delivered, now.delivered)


def _has_risen(before: float, now: float, of_all: int) -> bool:
    rise = now - before
    is_steep = rise >= _MIN_RISE and now >= before * _MIN_RISE_FACTOR
    return is_steep or rise >= max(1, of_all * _MIN_RISE_OF_ALL)


def _fall_of_rate(
    kind: ChangeKind, before: float | None, now: float | None, of_all: int
) -> Iterator[Change]:
    """Compare the failures with those that the earlier rate would have given."""
    if before is None or now is None or before - now < _MIN_FALL_OF_RATE:
        return
    if _has_risen((1 - before) * of_all, round((1 - now) * of_all), of_all):
        yield Change(kind, before, now)
