"""Checking the stored data of a database or a fleet against the invariants."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from psycopg import Connection

from fencepost.errors import DatabaseUnavailableError, SchemaError
from fencepost.operations.connections import CommandContext
from fencepost.store.connections import translate_database_errors
from fencepost.store.fleet.nodes import NodeConnections
from fencepost.store.fleet.verify import FLEET_INVARIANTS, verify_fleet
from fencepost.store.history.verify import (
    INVARIANT_RULES,
    ProgressBarFactory,
    RuleViolation,
    VerificationResult,
    verify_database,
)
from fencepost.store.lists import read_database_time
from fencepost.store.schema import check_schema_compatible

_PAUSE_TO_WORK_RATIO: Final = 0.5  # pause after each statement, as a fraction of its duration


class Verification(NamedTuple):
    """A result, with the rules and nodes that were checked. ``nodes`` is None outside a fleet."""

    result: VerificationResult
    rules: Mapping[str, str]
    since: datetime | None
    nodes: list[str] | None = None


def verify_installation(
    ctx: CommandContext,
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
    result, nodes = _verify_nodes(ctx.connect_to_all_nodes(), check)
    # Of FLEET_INVARIANTS, only "nodes" (every node answers) can be checked while the owner is
    # unreachable. The others compare each node with the owner.
    has_owner = ctx.fleet.owner.name in nodes
    rules |= FLEET_INVARIANTS if has_owner else {"nodes": FLEET_INVARIANTS["nodes"]}
    return Verification(result, rules, start, nodes)


def _verify_nodes(
    connections: NodeConnections, check: Callable[[Connection[Any], str], VerificationResult]
) -> tuple[VerificationResult, list[str]]:
    """Return the fleet's result, and the nodes checked. An unchecked node counts as a violation."""
    result = VerificationResult("all", {})
    checked = {}
    away = dict(connections.away)
    for name, conn in connections.conns.items():
        try:
            with translate_database_errors():
                result.add_node_result(name, check(conn, name))
            checked[name] = conn
        except (DatabaseUnavailableError, SchemaError) as error:
            away[name] = str(error)
    result.add_violations(
        RuleViolation("nodes", {"node": name, "error": why}) for name, why in away.items()
    )
    if connections.fleet.owner.name in checked:
        result.add_violations(verify_fleet(NodeConnections(connections.fleet, checked, away)))
    return result, list(checked)
