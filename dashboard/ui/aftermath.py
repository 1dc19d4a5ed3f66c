"""What became of a dead letter's endpoint: its incident, and whether it works again."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from uuid import UUID

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.deliveries.explanation import why_not_sendable
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.history.timelines import DetailedDelivery
from fencepost.store.statistics.endpoints import read_failure_streaks


@dataclass(frozen=True, slots=True)
class Aftermath:
    """A dead letter's endpoint since it died."""

    incident_id: UUID | None  # the latest incident during the delivery's life
    success_at: datetime | None  # the endpoint's last success, if it came later
    is_failing: bool


def read_aftermath(details: DetailedDelivery) -> Aftermath | None:
    """Return None unless the delivery is a dead letter that can be replayed."""
    delivery = details.delivery
    if delivery.dead_at is None or delivery.is_discarded or why_not_sendable(details.about):
        return None
    sub = delivery.subscription_id
    during = IncidentFilter(
        sub=sub,
        tenant=delivery.tenant,
        until=delivery.dead_at + timedelta.resolution,
        lasted_to=delivery.created_at,
    )
    incidents = ops.incidents.list_incident_page(ctx, during, limit=1).rows
    streak = read_failure_streaks(ctx.conn, [sub], is_thorough=True)[sub]
    success_at = streak.last_success_at
    return Aftermath(
        incident_id=incidents[0].id if incidents else None,
        success_at=success_at if success_at and success_at > delivery.dead_at else None,
        is_failing=streak.failing_since is not None,
    )
