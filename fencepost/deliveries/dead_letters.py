"""Dead letters grouped by subscription, error class and HTTP status, or by event type."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from uuid import UUID

from fencepost.deliveries.filters import DeliveryFilter, StatusCodeRange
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
