"""The DLQ's counts, groups and causes, across all reachable nodes."""

from datetime import datetime
from typing import Any

from psycopg import Connection

from fencepost.deliveries.dead_letters import (
    DeadGroups,
    DeadTypes,
    merge_dead_letter_counts,
    merge_node_groups,
    merge_node_types,
)
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.health.causes import MostWidespreadCauses, merge_causes
from fencepost.models import MAX_ROWS_COUNTED
from fencepost.operations.context import OperationContext
from fencepost.operations.deliveries import nodes_for_list_filter
from fencepost.store.each_node import sum_capped_counts
from fencepost.store.history.deliveries import count_deliveries_up_to_cap
from fencepost.store.statistics import dead_groups, dead_types, endpoints
from fencepost.store.statistics.dead_groups import MAX_DLQ_GROUPS
from fencepost.store.statistics.endpoints import FAILURE_CAUSE_SCAN_GROUPS


def count_matching_deliveries(ctx: OperationContext, scope: DeliveryFilter) -> int:
    """Count the deliveries that match a list filter, stopping at ``MAX_ROWS_COUNTED + 1``."""
    counts = ctx.run_on_each_node(
        lambda conn: count_deliveries_up_to_cap(conn, scope, MAX_ROWS_COUNTED),
        nodes_for_list_filter(ctx, scope),
    )
    return sum_capped_counts(counts)


def count_dead_letters(ctx: OperationContext) -> tuple[int, datetime | None]:
    """Return the size of the DLQ, and when it was counted (None if the count is current)."""
    return merge_dead_letter_counts(ctx.run_on_each_node(dead_groups.count_dead_letters))


def group_by_subscription(
    ctx: OperationContext,
    scope: DeliveryFilter,
    *,
    maximum: int = MAX_DLQ_GROUPS,
    timeout: str | None = None,
) -> DeadGroups:
    """Return up to ``maximum`` groups of the matching dead letters."""
    nodes = nodes_for_list_filter(ctx, scope)
    tallies = FAILURE_CAUSE_SCAN_GROUPS if len(nodes) > 1 else 0

    def read_node_groups(conn: Connection[Any]) -> DeadGroups:
        if timeout is None:
            return dead_groups.read_dead_letter_groups(
                conn, scope, maximum=maximum, tallies=tallies
            )
        with ctx.transaction(timeout=timeout):
            return dead_groups.read_dead_letter_groups(
                conn, scope, maximum=maximum, tallies=tallies
            )

    return merge_node_groups(ctx.run_on_each_node(read_node_groups, nodes), maximum)


def group_by_type(ctx: OperationContext, scope: DeliveryFilter) -> DeadTypes:
    """Return the event types with the most matching dead letters."""
    parts = ctx.run_on_each_node(
        lambda conn: dead_types.count_by_type(conn, scope), nodes_for_list_filter(ctx, scope)
    )
    return merge_node_types(parts, MAX_DLQ_GROUPS)


def read_groups_and_causes(
    ctx: OperationContext, scope: DeliveryFilter
) -> tuple[DeadGroups, MostWidespreadCauses]:
    """Return the matching dead letters by subscription, and all matching failures by cause."""

    def read_node_groups_and_causes(
        conn: Connection[Any],
    ) -> tuple[DeadGroups, MostWidespreadCauses]:
        grouped = dead_groups.read_dead_letter_groups(
            conn, scope, tallies=FAILURE_CAUSE_SCAN_GROUPS
        )
        return grouped, endpoints.read_ranked_failure_causes(conn, scope, grouped)

    groups, causes = zip(
        *ctx.run_on_each_node(read_node_groups_and_causes, nodes_for_list_filter(ctx, scope)),
        strict=True,
    )
    return merge_node_groups(groups, MAX_DLQ_GROUPS), merge_causes(causes, MAX_DLQ_GROUPS)
