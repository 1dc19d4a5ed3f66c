"""The DLQ's counts, groups and causes."""

from datetime import datetime

from fencepost.deliveries.dead_letters import DeadGroups, DeadTypes
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.health.causes import MostWidespreadCauses
from fencepost.operations.context import OperationContext
from fencepost.store.history.deliveries import count_deliveries_up_to_cap
from fencepost.store.statistics import dead_groups, dead_types, endpoints
from fencepost.store.statistics.dead_groups import MAX_DLQ_GROUPS
from fencepost.store.statistics.endpoints import FAILURE_CAUSE_SCAN_GROUPS


def count_matching_deliveries(ctx: OperationContext, scope: DeliveryFilter) -> int:
    """Count the deliveries that match a list filter, stopping at ``MAX_ROWS_COUNTED + 1``."""
    return count_deliveries_up_to_cap(ctx.conn, scope)


def count_dead_letters(ctx: OperationContext) -> tuple[int, datetime | None]:
    """Return the size of the DLQ, and when it was counted (None if the count is current)."""
    return dead_groups.count_dead_letters(ctx.conn)


def group_by_subscription(
    ctx: OperationContext,
    scope: DeliveryFilter,
    *,
    maximum: int = MAX_DLQ_GROUPS,
    timeout: str | None = None,
) -> DeadGroups:
    """Return up to ``maximum`` groups of the matching dead letters."""
    if timeout is None:
        return dead_groups.read_dead_letter_groups(ctx.conn, scope, maximum=maximum)
    with ctx.transaction(timeout=timeout) as conn:
        return dead_groups.read_dead_letter_groups(conn, scope, maximum=maximum)


def group_by_type(ctx: OperationContext, scope: DeliveryFilter) -> DeadTypes:
    """Return the event types with the most matching dead letters."""
    return dead_types.count_by_type(ctx.conn, scope)


def read_groups_and_causes(
    ctx: OperationContext, scope: DeliveryFilter
) -> tuple[DeadGroups, MostWidespreadCauses]:
    """Return the matching dead letters by subscription, and all matching failures by cause."""
    groups = dead_groups.read_dead_letter_groups(ctx.conn, scope, tallies=FAILURE_CAUSE_SCAN_GROUPS)
    return groups, endpoints.read_ranked_failure_causes(ctx.conn, scope, groups)
