"""The databases of a fleet."""

from fencepost import shapes
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.operations.fleet.nodes import ADVICE_BY_PROBLEM, read_health_of_nodes
from fencepost.store.fleet.nodes import NodeHealth


@blueprint.get("/nodes")
@requires_role("viewer")
def list_nodes() -> shapes.Nodes:
    """List the nodes of a fleet with their health, the owner first. A single database has none."""
    return {"data": [_node_health_json(each) for each in read_health_of_nodes(ctx)]}


def _node_health_json(health: NodeHealth) -> shapes.Node:
    node, status = health.node, health.status
    return {
        "name": node.name,
        "role": "owner" if node.is_owner else "copy",
        "address": node.address,
        "tenants": status.tenants if status else None,
        "workers": status.workers if status else None,
        "copy_age_seconds": status.mark_age if status else None,
        "problems": [
            {"code": str(problem), "detail": words, "advice": ADVICE_BY_PROBLEM[problem]}
            for problem, words in health.problems.items()
        ],
    }
