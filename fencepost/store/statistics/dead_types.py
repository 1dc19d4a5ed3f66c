"""Counts dead letters by event type."""

from dataclasses import replace
from typing import Any

from psycopg import Connection, sql

from fencepost.deliveries.dead_letters import DeadType, DeadTypes
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.models import MAX_ROWS_COUNTED
from fencepost.store import lists
from fencepost.store.history.deliveries import filter_within_scan_limit
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all
from fencepost.store.statistics.dead_groups import MAX_DLQ_GROUPS

_SQL = load_named_statements("statistics/dead_types.sql")


def count_by_type(conn: Connection[Any], scope: DeliveryFilter) -> DeadTypes:
    """Count the newest matching dead letters, within the scan limit of a list's first page.

    Return the ``MAX_DLQ_GROUPS`` types that have the most.
    """
    scope = replace(lists.resolve_relative_times(conn, scope), state=(State.DLQ,), discarded=False)
    conditions, params, newest = filter_within_scan_limit(conn, scope)
    query = sql.SQL(_SQL.count_by_type).format(conditions=conditions)
    rows = fetch_all(conn, DeadType, query, params | {"newest": MAX_ROWS_COUNTED})
    if sum(row.count for row in rows) == MAX_ROWS_COUNTED:
        newest = MAX_ROWS_COUNTED
    rows.sort(key=lambda row: (-row.count, row.event_type))
    return DeadTypes(rows[:MAX_DLQ_GROUPS], newest, is_cut=len(rows) > MAX_DLQ_GROUPS)
