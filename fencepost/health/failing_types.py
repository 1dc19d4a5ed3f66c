"""Finds the event types that always fail while their endpoints accept others."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple
from uuid import UUID

from fencepost.deliveries.grouping import group_by

MIN_FAILURES: Final = 3
MIN_FAILURES_AFTER_SUCCESS: Final = 10
"""A type that has arrived lately needs more failures in a row, so that chance does not name it."""


class TypeStreak(NamedTuple):
    """A type's failures at an endpoint that accepts others, since its last success there."""

    event_type: str
    subscription_id: UUID
    failed: int
    since: datetime
    has_arrived: bool


class TypeSample(NamedTuple):
    """The streaks among the newest deliveries, and when each type last arrived."""

    streaks: Sequence[TypeStreak]
    arrivals: dict[str, datetime]


@dataclass(frozen=True, slots=True)
class FailingType:
    """A type that always fails at these subscriptions. Older deliveries may have failed too."""

    event_type: str
    subscription_ids: Sequence[UUID]
    failed: int
    is_everywhere: bool


def find_failing_types(sample: TypeSample) -> list[FailingType]:
    """Return the types that always fail, most failures first."""
    by_type = group_by(sample.streaks, lambda each: each.event_type)
    found = []
    for event_type, all_streaks in by_type.items():
        arrived_at = sample.arrivals.get(event_type)
        is_everywhere = arrived_at is None or arrived_at < min(each.since for each in all_streaks)
        streaks = [each for each in all_streaks if is_everywhere or _are_enough([each])]
        if _are_enough(streaks):
            subs = sorted({each.subscription_id for each in streaks})
            found.append(FailingType(event_type, subs, _count(streaks), is_everywhere))
    return sorted(found, key=lambda each: (-each.failed, each.event_type))


def _count(streaks: Iterable[TypeStreak]) -> int:
    return sum(each.failed for each in streaks)


def _are_enough(streaks: Sequence[TypeStreak]) -> bool:
    has_arrived = any(each.has_arrived for each in streaks)
    return _count(streaks) >= (MIN_FAILURES_AFTER_SUCCESS if has_arrived else MIN_FAILURES)
