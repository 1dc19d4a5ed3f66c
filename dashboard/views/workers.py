"""``/workers``: worker health, leases and fenced writes."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from functools import partial
from typing import Any

from flask import Blueprint, Response, g

from fencepost import operations as ops
from fencepost.dashboard.auth import requires
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db import fleet
from fencepost.dashboard.ui.htmx import render, render_region, shared
from fencepost.store.sending.workers import find_unlike_workers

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
    workers = ops.workers.read_workers(ctx, now)
    unlike = ctx.each(partial(find_unlike_workers, conventions=ctx.settings.conventions))
    return {
        "unlike": {id_: names for found in unlike for id_, names in found.items()},
        "rows": workers.rows,
        "fenced": workers.fenced,
        "unserved": workers.unserved,
        "in_fleet": bool(fleet.fleet()),
    }
