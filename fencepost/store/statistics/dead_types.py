"""Counts dead letters by event type."""

from dataclasses import replace
from typing import Any

from psycopg import Connection

from fencepost.deliveries.dead_letters import DeadType, DeadTypes
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.store import lists
from fencepost.store.history.deliveries import group_in_time
from fencepost.store.queries import load_named_statements
from fencepost.store.statistics.dead_groups import MAX_DLQ_GROUPS

_SQL = load_named_statements("statistics/dead_types.sql")


def count_by_type(conn: Connection[Any], scope: DeliveryFilter) -> DeadTypes:
    """Count the matching dead letters, or only the newest if they are too many.

    Return the ``MAX_DLQ_GROUPS`` types that have the most.
    """
    scope = replace(lists.resolve_relative_times(conn, scope), state=(State.DLQ,), discarded=False)
    grouped = group_in_time(conn, _SQL.count_by_type, scope)
    rows = [DeadType(**row) for row in grouped.rows]
    is_capped = sum(row.count for row in rows) == grouped.newest
    newest = grouped.newest if is_capped else grouped.scan_limit
    rows.sort(key=lambda row: (-row.count, row.event_type))
    return DeadTypes(rows[:MAX_DLQ_GROUPS], newest, is_cut=len(rows) > MAX_DLQ_GROUPS)
