"""The DLQ's counts, groups and causes, across all reachable nodes."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from psycopg import Connection

from fencepost.deliveries.causes import RankedCauses, merge_causes
from fencepost.deliveries.dead_letters import DeadGroups, merge_dead_letter_counts, merge_groups
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.models import MAX_ROWS_COUNTED
from fencepost.operations.context import Context
from fencepost.operations.deliveries import nodes_for_list_filter
from fencepost.store.each_node import sum_capped_counts
from fencepost.store.history.deliveries import count_capped
from fencepost.store.statistics import backlog
from fencepost.store.statistics.backlog import FAILURE_CAUSE_SCAN_GROUPS, MAX_DLQ_GROUPS


def count_matching_deliveries(ctx: Context, scope: DeliveryFilter) -> int:
    """Count the deliveries that match a list filter, stopping at ``MAX_ROWS_COUNTED + 1``."""
    counts = ctx.run_on_each_node(
        lambda conn: count_capped(conn, scope, MAX_ROWS_COUNTED), nodes_for_list_filter(ctx, scope)
    )
    return sum_capped_counts(counts)


def count_dead_letters(ctx: Context) -> tuple[int, datetime | None]:
    """Return the size of the DLQ, and when it was counted (None if the count is current)."""
    return merge_dead_letter_counts(ctx.run_on_each_node(backlog.count_dead_letters))


def group_by_subscription(
    ctx: Context,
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
            return backlog.read_dead_letter_groups(conn, scope, maximum=maximum, tallies=tallies)
        with ctx.transaction(timeout=timeout):
            return backlog.read_dead_letter_groups(conn, scope, maximum=maximum, tallies=tallies)

    return merge_groups(ctx.run_on_each_node(read_node_groups, nodes), maximum)


def read_groups_and_causes(ctx: Context, scope: DeliveryFilter) -> tuple[DeadGroups, RankedCauses]:
    """Return the matching dead letters by subscription, and all matching failures by cause."""

    def read_on_node(conn: Connection[Any]) -> tuple[DeadGroups, RankedCauses]:
        grouped = backlog.read_dead_letter_groups(conn, scope, tallies=FAILURE_CAUSE_SCAN_GROUPS)
        return grouped, backlog.read_failure_causes(conn, scope, grouped)

    groups, causes = zip(
        *ctx.run_on_each_node(read_on_node, nodes_for_list_filter(ctx, scope)), strict=True
    )
    return merge_groups(groups, MAX_DLQ_GROUPS), merge_causes(causes, MAX_DLQ_GROUPS)
