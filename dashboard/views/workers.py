"""``/workers``: worker health, leases and fenced writes."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from flask import Blueprint, Response, g

from fencepost.dashboard.auth import requires
from fencepost.dashboard.database import connection
from fencepost.dashboard.htmx import render, render_region, shared
from fencepost.store import workers

blueprint = Blueprint("workers", __name__)


@blueprint.get("/workers")
@requires("viewer")
def index() -> Response:
    """List the workers seen in the last few days."""
    return render("workers/index.html", **_read(g.now))


@blueprint.get("/_f/workers")
@requires("viewer")
@shared
def table() -> Response:
    """Refresh the tables."""
    context = _read(g.now)
    return render_region("workers/index.html", "table", version=context, **context)


def _read(now: datetime) -> Mapping[str, Any]:
    conn = connection()
    rows = workers.list_workers(conn)
    return {
        "rows": [(row, workers.health_of(row, now)) for row in rows],
        "fenced": workers.list_fenced(conn),
    }
