"""A discard of unsent events selects by type and time of publishing, wherever the events wait."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple, Self
from uuid import UUID

from fencepost.deliveries.filters import DeliveryFilter, format_time_bound
from fencepost.deliveries.holds import check_types
from fencepost.errors import InvalidInputError
from fencepost.events import glob_to_sql_like
from fencepost.models import BulkAction
from fencepost.text import format_count_with_noun

_FILTER_KEY: Final = "unsent"
_SAMPLED_AT_EACH_END: Final = 3


def is_of_unsent(action: BulkAction) -> bool:
    """Return whether a bulk action is a discard of unsent events."""
    return _FILTER_KEY in action.filter


class UnsentScope(NamedTuple):
    """The events of these types that were published from ``since`` and before ``until``."""

    types: Sequence[str]
    since: datetime
    until: datetime

    @classmethod
    def from_filter(cls, scope: DeliveryFilter, now: datetime) -> Self:
        """Take the types and times of a list filter, or raise InvalidInputError."""
        scope = scope.with_absolute_times(now)
        for name in scope.to_json():
            if name not in {"type", "from", "to"}:
                raise InvalidInputError(
                    name, f"Unsent events are selected by type and time only, not by {name}."
                )
        types = check_types(scope.type, field="type")
        until = scope.until if isinstance(scope.until, datetime) else now
        if not isinstance(scope.since, datetime):
            raise InvalidInputError("from", "from is required: say when the wrong events began")
        if until > now:
            raise InvalidInputError("to", "to must not be in the future")
        if scope.since >= until:
            raise InvalidInputError("from", "from must be in the past, and earlier than to")
        return cls(types, scope.since, until)

    @classmethod
    def of(cls, discard: BulkAction) -> Self:
        """Return the scope that a discard has stored."""
        since, until = (datetime.fromisoformat(discard.filter[name][0]) for name in ("from", "to"))
        return cls(discard.filter["type"], since, until)

    def to_json(self) -> dict[str, list[str]]:
        """Return the filter that a discard stores."""
        times = {"from": format_time_bound(self.since), "to": format_time_bound(self.until)}
        return {"type": list(self.types), **times, _FILTER_KEY: ["1"]}

    @property
    def sql_params(self) -> dict[str, object]:
        """The parameters ``patterns``, ``since`` and ``until``."""
        patterns = [glob_to_sql_like(glob) for glob in self.types]
        return {"patterns": patterns, "since": self.since, "until": self.until}


@dataclass(frozen=True, slots=True)
class UnsentCounts:
    """The events that had no deliveries yet when counted. See ``shapes.UnsentCounts``.

    Each source has its own snapshot. A row that is relayed during the count may be counted
    twice, and one of the period that commits after the count is discarded without being counted.
    """

    awaiting_fan_out: int
    by_source: Mapping[str, int | None]
    discarded_later: int
    warnings: Sequence[str] = ()

    @property
    def in_sources(self) -> int:
        """The events in the sources that could be counted."""
        return sum(filter(None, self.by_source.values()))

    @property
    def uncounted_sources(self) -> list[str]:
        """The sources that were paused, or did not answer."""
        return sorted(name for name, count in self.by_source.items() if count is None)

    @property
    def events(self) -> int:
        """All events that were counted."""
        return self.awaiting_fan_out + self.in_sources


class SampledEvent(NamedTuple):
    """An event that a discard would take. ``label`` is its references or key."""

    created_at: datetime
    id: UUID
    event_type: str
    tenant: str | None
    label: str = ""


@dataclass(frozen=True, slots=True)
class UnsentPreview:
    """What a discard would take from the deliveries and the outbox. Sources are not read."""

    by_tenant: Counter[str | None]
    sample: Sequence[SampledEvent]
    is_capped: bool


def pick_first_and_last(events: Iterable[SampledEvent]) -> list[SampledEvent]:
    """Return the events at both ends of a period, which show whether it is the right one."""
    ordered = sorted(set(events))
    return sorted({*ordered[:_SAMPLED_AT_EACH_END], *ordered[-_SAMPLED_AT_EACH_END:]})


class OutsideCount(NamedTuple):
    """The waiting events of a discard's types from before and after its period."""

    earlier: int
    later: int
    is_capped: bool


def describe_outside(outside: OutsideCount) -> Iterator[str]:
    """Yield warnings about the waiting events that a discard's period leaves out."""
    for count, side in ((outside.earlier, "before"), (outside.later, "after")):
        if count:
            events = format_count_with_noun(count, "waiting event")
            yield f"Not covered: {events} of these types, published {side} this period."
    if outside.is_capped:
        yield "Too many events wait to count all that lie outside this period."
