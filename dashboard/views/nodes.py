"""``/nodes``: the databases of a fleet, and the banner that lists unreachable nodes."""

from collections.abc import Mapping
from typing import Any

from flask import Blueprint, Response, request

from fencepost.dashboard.auth import also_in_portal, requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db import fleet
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.db.pools import current_node
from fencepost.dashboard.ui.htmx import (
    coalesce_identical_requests,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.operations.fleet.nodes import ADVICE_BY_PROBLEM, read_health_of_nodes
from fencepost.store.fleet.moves import list_unfinished_moves

blueprint = Blueprint("nodes", __name__)


@blueprint.get("/nodes")
@requires_role("viewer")
def index() -> Response:
    """List the nodes."""
    return render_page_or_fragment("nodes/index.html", **_read_nodes_page_context())


@blueprint.get("/_f/nodes")
@requires_role("viewer")
@coalesce_identical_requests
def refresh_table() -> Response:
    """Refresh the list of nodes."""
    context = _read_nodes_page_context()
    return render_block_or_304("nodes/index.html", "table", version=context, **context)


@blueprint.get("/_f/away")
@requires_role("viewer")
@also_in_portal
def unreachable_banner() -> Response:
    """Refresh the banner of unreachable nodes. ``partial`` means the page lacks a node's data."""
    away = fleet.unreachable_node_names()
    response = render_block_or_304(
        "layout.html", "away", version=away, is_partial="partial" in request.args
    )
    if "shown" in request.args and not away:
        response.headers["HX-Trigger"] = "live:resync"
    return response


def _read_nodes_page_context() -> Mapping[str, Any]:
    rows = read_health_of_nodes(ctx)
    has_owner = rows and current_node() == rows[0].node
    return {
        "rows": rows,
        "advice": ADVICE_BY_PROBLEM,
        "moves": list_unfinished_moves(current_request_connection()) if has_owner else (),
    }
