"""The places of an endpoint's account. Each event that was meant for it is in exactly one."""

from datetime import datetime
from enum import StrEnum
from typing import Final, NamedTuple
from uuid import UUID


class Place(StrEnum):
    """What has become of an event. ``store/health/accounts.sql`` decides it."""

    ARRIVED = "arrived"
    WAITING = "waiting"
    PAUSED = "held"
    DEAD = "dead"
    DISCARDED = "discarded"
    ERASED = "erased"
    PASSED_BY = "passed_by"


DELIVERY_PLACES: Final = tuple(place for place in Place if place is not Place.PASSED_BY)
"""An event that passed an endpoint by has no delivery for it."""


class IncidentSpan(NamedTuple):
    """The columns of an incident that select its deliveries, also on nodes that lack its row."""

    subscription_id: UUID
    oldest_delivery_id: UUID
    began_at: datetime
    last_failure_at: datetime
    resumed_at: datetime | None
    recovered_at: datetime | None
    closed_at: datetime | None
    settled_at: datetime | None
