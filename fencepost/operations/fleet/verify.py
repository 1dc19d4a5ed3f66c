"""Checking each node of a fleet, and the invariants that span them."""

from collections.abc import Callable, Mapping
from typing import Any

from psycopg import Connection

from fencepost.errors import DatabaseUnavailableError, SchemaError
from fencepost.store.connections import translate_database_errors
from fencepost.store.fleet.nodes import NodeConnections
from fencepost.store.fleet.verify import FLEET_INVARIANTS, verify_fleet
from fencepost.store.history.verify import (
    RuleViolation,
    VerificationResult,
)


def verify_nodes(
    connections: NodeConnections, check: Callable[[Connection[Any], str], VerificationResult]
) -> tuple[VerificationResult, Mapping[str, str], list[str]]:
    """Return the result, the fleet's rules and the nodes checked. Any other node is a violation."""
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
    if connections.fleet.owner.name not in checked:
        # The other rules compare each node with the owner.
        return result, {"nodes": FLEET_INVARIANTS["nodes"]}, list(checked)
    result.add_violations(verify_fleet(NodeConnections(connections.fleet, checked, away)))
    return result, FLEET_INVARIANTS, list(checked)
