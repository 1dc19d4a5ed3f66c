"""A subscription's limits on its requests. The operator and the customer each have their own.

The lower is in force. ``conditions.sql`` has the same rule for queries.
"""

from typing import NamedTuple

from fencepost.models import Subscription


class SendingLimit(NamedTuple):
    """The limit on a subscription's rate or concurrency, as each party has set it."""

    unit: str
    operators: float | None
    customers: float | None

    @property
    def in_force(self) -> float | None:
        """The lower of the two."""
        return min(filter(None, (self.operators, self.customers)), default=None)

    @property
    def is_customers(self) -> bool:
        """Whether the customer's is in force."""
        return self.customers == self.in_force

    def __str__(self) -> str:
        return f"{self.in_force:,.9g} {self.unit}"


def list_sending_limits(sub: Subscription) -> list[SendingLimit]:
    """Return the limits that either party has set."""
    limits = (
        SendingLimit("per second", sub.rate_limit_per_second, sub.customer_rate_limit_per_second),
        SendingLimit("in flight", sub.max_in_flight, sub.customer_max_in_flight),
    )
    return [each for each in limits if each.in_force]
