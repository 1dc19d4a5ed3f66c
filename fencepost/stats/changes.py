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
_KINDS_OF_COUNTS: Final = frozenset({"dead", "backlog", "delivered"})

type ChangeKind = Literal["success", "dead", "backlog", "total", "first-try", "delivered"]


class PeriodFigures(NamedTuple):
    """What is known of a period. The metrics and the outcomes are None where they are not."""

    window: TimeWindow
    metrics: DeliveryMetrics | None = None
    outcomes: Outcomes | None = None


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

    @property
    def has_comparable_counts(self) -> bool:
        """Whether both are about as long. Traffic is uneven, so no count is scaled to fit."""
        length = self.now.window.length
        return abs(self.before.window.length - length) <= length * _SAME_LENGTH_TOLERANCE

    def find_worse(self) -> Iterator[Change]:
        """Yield what got worse, the gravest first."""
        now, before = self.now.outcomes, self.before.outcomes
        if now and before:
            yield from _fall_of_rate("success", before.success_rate, now.success_rate, now.ended)
        if self.now.metrics and self.before.metrics:
            for each in self._find_worse_metrics(self.now.metrics, self.before.metrics):
                if self.has_comparable_counts or each.kind not in _KINDS_OF_COUNTS:
                    yield each

    def _find_worse_metrics(
        self, now: DeliveryMetrics, before: DeliveryMetrics
    ) -> Iterator[Change]:
        if _has_risen(before.dead, now.dead, now.delivered + now.dead):
            yield Change("dead", before.dead, now.dead)
        # What is under way when a period ends is no backlog, so allow a minute's deliveries.
        under_way = max(_MIN_RISE, now.received * MINUTE / max(MINUTE, self.now.window.length))
        if now.backlog_growth >= under_way:  # even if it grew as fast before
            yield Change("backlog", before.backlog_growth, now.backlog_growth)
        took, then = (
            each.percentiles_of_segment(END_TO_END_DURATION_NAME) for each in (now, before)
        )
        if took and then and took.p95_ms >= then.p95_ms * _MIN_RISE_FACTOR + _MIN_SLOWDOWN_MS:
            yield Change("total", then.p95_ms, took.p95_ms)
        firsts = now.ended - now.retries
        yield from _fall_of_rate("first-try", before.first_try_rate, now.first_try_rate, firsts)
        delivered = before.delivered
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
