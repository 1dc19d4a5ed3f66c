"""The places of an endpoint's account. Each event that was meant for it is in exactly one."""

from enum import StrEnum
from typing import Final


class Place(StrEnum):
    """What has become of an event. ``store/health/accounts.sql`` decides it."""

    ARRIVED = "arrived"
    WAITING = "waiting"
    PAUSED = "held"
    DEAD = "dead"
    DISCARDED = "discarded"
    FILTERED = "filtered"
    ERASED = "erased"
    PASSED_BY = "passed_by"


DELIVERY_PLACES: Final = tuple(place for place in Place if place is not Place.PASSED_BY)
"""An event that passed an endpoint by has no delivery for it."""

ACCOUNT_PARTS: Final = ("own", "older", "later", "retried", "newer")
"""An incident's own deliveries, and the kinds that its account names apart."""
