"""``/workers``: worker health, leases and fenced writes."""

from collections.abc import Mapping
from typing import Any

from flask import Blueprint, Response

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.htmx import (
    coalesce_identical_requests,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.operations.status import read_status

blueprint = Blueprint("workers", __name__)


@blueprint.get("/workers")
@requires_role("viewer")
def index() -> Response:
    """List the workers seen in the last few days."""
    return render_page_or_fragment("workers/index.html", **_read_workers_page_context())


@blueprint.get("/_f/workers")
@requires_role("viewer")
@coalesce_identical_requests
def refresh_tables() -> Response:
    """Refresh the tables of workers and fenced writes."""
    context = _read_workers_page_context()
    return render_block_or_304("workers/index.html", "table", version=context, **context)


def _read_workers_page_context() -> Mapping[str, Any]:
    status = read_status(ctx, "workers")
    return {
        "rows": status.workers,
        "fenced": ops.workers.list_newest_fenced_writes(ctx),
        "is_any_running": bool(status.running_workers),
    }
