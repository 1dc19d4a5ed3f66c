"""Checking the stored data of a database or a fleet against the invariants."""

import threading
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from psycopg import Connection

from fencepost.operations.context import OperationContext
from fencepost.operations.fleet.nodes import open_fleet_connections
from fencepost.operations.fleet.verify import verify_nodes
from fencepost.store.history.verify import (
    INVARIANT_RULES,
    ProgressBarFactory,
    VerificationResult,
    verify_database,
)
from fencepost.store.rows import read_database_time
from fencepost.store.schema import check_schema_compatible

_PAUSE_TO_WORK_RATIO: Final = 0.5  # pause after each statement, as a fraction of its duration


class Verification(NamedTuple):
    """A result, with the rules and nodes that were checked. ``nodes`` is None outside a fleet."""

    result: VerificationResult
    rules: Mapping[str, str]
    since: datetime | None
    nodes: list[str] | None = None


def verify_installation(
    ctx: OperationContext,
    *,
    since: datetime | timedelta | None,
    maximum: int | None,
    node: str | None,
    watch: ProgressBarFactory,
) -> Verification:
    """Check one node or all. Without ``since``, tables of over ``maximum`` rows are sampled."""
    check_schema_compatible(ctx.conn)
    start = read_database_time(ctx.conn) - since if isinstance(since, timedelta) else since
    rules = {rule.name: rule.says for rule in INVARIANT_RULES.values()}

    def check(conn: Connection[Any], name: str | None) -> VerificationResult:
        where = f" on node {name}" if name else ""
        if name:
            check_schema_compatible(conn)
        return verify_database(
            conn,
            since=start,
            maximum=maximum,
            watch=lambda what, total: watch(f"Checking {what}{where}", total),
            rest=lambda took: threading.Event().wait(_PAUSE_TO_WORK_RATIO * took),
        )

    if node is not None:
        ctx.switch_to_node(ctx.fleet.get_node(node))
        result = VerificationResult("all", {})
        result.add_node_result(node, check(ctx.conn, node))
        return Verification(result, rules, start, [node])
    if not ctx.fleet:
        return Verification(check(ctx.conn, None), rules, start)
    with open_fleet_connections(ctx.conn, ctx.settings, "dashboard") as connections:
        result, fleet_rules, nodes = verify_nodes(connections, check)
    return Verification(result, {**rules, **fleet_rules}, start, nodes)
