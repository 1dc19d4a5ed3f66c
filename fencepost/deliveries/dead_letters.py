"""Dead letters grouped by subscription, error class and HTTP status, or by event type."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from uuid import UUID

from fencepost.deliveries.filters import DeliveryFilter, StatusCodeRange
from fencepost.deliveries.grouping import group_by
from fencepost.models import ErrorClass


@dataclass(frozen=True, slots=True)
class DeadLetterTally:
    """The count and time range of a subscription's dead letters with one error class and status."""

    subscription_id: UUID
    error: str
    status: int
    count: int
    first_at: datetime
    last_at: datetime


@dataclass(frozen=True, slots=True)
class DeadGroup:
    """Dead letters with the same subscription, error class and status."""

    subscription_id: UUID
    subscription: str | None  # the subscription's name, or None if the id is unknown
    error: str  # an error class, or empty if none was recorded
    status: int  # the HTTP status of the last response, or 0 if there was none
    count: int
    first_at: datetime  # when the group's oldest dead letter entered the DLQ
    last_at: datetime
    sample_id: UUID  # the group's newest dead letter, shown as an example
    said: str | None  # the last error message of the dead letter ``sample_id``
    is_removed: bool  # the subscription was removed
    tenant: str | None = None  # the tenant of the dead letter ``sample_id``

    @property
    def obstacle(self) -> str | None:
        """The reason the group cannot be replayed, if any."""
        if self.is_removed:
            return "The subscription was removed: there is nowhere to send them."
        if self.error == ErrorClass.PAYLOAD_ERASED:
            return "Their payloads were erased: there is nothing to send."
        return None

    def narrow_filter_to_group(self, list_filter: DeliveryFilter) -> DeliveryFilter | None:
        """Narrow a list filter to this group. Return None if the group has no error class."""
        if not self.error:
            return None
        return replace(
            list_filter,
            sub=(self.subscription_id,),
            err=(ErrorClass(self.error),),
            code=(StatusCodeRange(self.status, self.status),),
        )


@dataclass(frozen=True, slots=True)
class DeadGroups:
    """The groups that match a filter, largest first."""

    rows: Sequence[DeadGroup]
    as_of: datetime | None = None  # when the counts were taken; None if they are current
    newest: int | None = None  # if set, only this many of the newest dead letters were counted
    is_cut: bool = False  # the list was truncated, so the smallest groups are missing
    tallies: Sequence[DeadLetterTally] = ()


def merge_node_groups(node_groups: Sequence[DeadGroups], maximum: int) -> DeadGroups:
    """Add up several nodes' groups. Counts come from the tallies, since ``rows`` may be cut off."""
    if len(node_groups) == 1:
        return node_groups[0]
    tallies = group_by((tally for each in node_groups for tally in each.tallies), _group_key)
    by_age = sorted((row for each in node_groups for row in each.rows), key=lambda row: row.last_at)
    latest = {_group_key(row): row for row in by_age}
    rows = [_with_totals_from_tallies(row, tallies[key]) for key, row in latest.items()]
    return DeadGroups(
        sorted(rows, key=lambda row: (-row.count, _group_key(row)))[:maximum],
        as_of=min((each.as_of for each in node_groups if each.as_of), default=None),
        newest=min((each.newest for each in node_groups if each.newest), default=None),
        is_cut=len(rows) > maximum or any(each.is_cut for each in node_groups),
    )


def _with_totals_from_tallies(group: DeadGroup, tallies: Sequence[DeadLetterTally]) -> DeadGroup:
    return replace(
        group,
        count=sum(tally.count for tally in tallies),
        first_at=min(tally.first_at for tally in tallies),
        last_at=max(tally.last_at for tally in tallies),
    )


def merge_dead_letter_counts(
    node_counts: Sequence[tuple[int, datetime | None]],
) -> tuple[int, datetime | None]:
    """Add up dead-letter counts, each paired with when it was taken (None if it is current)."""
    oldest = min((as_of for _, as_of in node_counts if as_of), default=None)
    return sum(count for count, _ in node_counts), oldest


def _group_key(group: DeadLetterTally | DeadGroup) -> tuple[UUID, str, int]:
    return group.subscription_id, group.error, group.status


@dataclass(frozen=True, slots=True)
class DeadType:
    """The dead letters of one event type."""

    event_type: str
    count: int
    first_at: datetime
    last_at: datetime
    subs: Sequence[UUID]
    is_replayable: bool  # one has a subscription still, and did not die of an erasure


@dataclass(frozen=True, slots=True)
class DeadTypes:
    """The types that match a filter. ``newest`` and ``is_cut`` are as in ``DeadGroups``."""

    rows: Sequence[DeadType]
    newest: int | None = None
    is_cut: bool = False


def merge_node_types(parts: Sequence[DeadTypes], maximum: int) -> DeadTypes:
    """Add up the types of all nodes, and return the largest."""
    by_type = group_by((row for part in parts for row in part.rows), lambda row: row.event_type)
    rows = [
        DeadType(
            event_type,
            count=sum(each.count for each in same),
            first_at=min(each.first_at for each in same),
            last_at=max(each.last_at for each in same),
            subs=sorted({sub for each in same for sub in each.subs}),
            is_replayable=any(each.is_replayable for each in same),
        )
        for event_type, same in by_type.items()
    ]
    return DeadTypes(
        sorted(rows, key=lambda row: (-row.count, row.event_type))[:maximum],
        newest=min((each.newest for each in parts if each.newest), default=None),
        is_cut=len(rows) > maximum,
    )
