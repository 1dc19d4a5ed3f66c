"""Statistics, workers, alerts, the audit log and encryption keys."""

from __future__ import annotations

from functools import partial
from typing import Any

from flask import g, request
from psycopg import Connection

from fencepost import operations as ops
from fencepost import shapes
from fencepost.dashboard.api.requests import takes
from fencepost.dashboard.api.responses import Listed, as_page, read_positions
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import Role, requires
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db import fleet
from fencepost.dashboard.db.database import PREVIEW_TIMEOUT, connection, transaction
from fencepost.dashboard.runtime import runtime
from fencepost.dashboard.ui import revealing
from fencepost.dashboard.ui.periods import first_step, step_of
from fencepost.deliveries.filters import ActionFilter, DeliveryFilter
from fencepost.errors import InvalidInputError
from fencepost.shapes import convert
from fencepost.stats.figures import TimeSeries
from fencepost.store.each_node import Each, each_of
from fencepost.store.health import alerts
from fencepost.store.lists import read_clock
from fencepost.store.sending.settlements import read_keyless
from fencepost.store.statistics import figures


@blueprint.get("/stats")
@requires("viewer")
@takes(shapes.StatsQuery)
def read_stats() -> shapes.Stats:
    """Get counts by state, durations and failure rates."""
    query = DeliveryFilter.from_params(request.args.to_dict(flat=False))
    sub = query.sub[0] if query.sub else None
    tenant = _one_tenant(query)
    with transaction(timeout=PREVIEW_TIMEOUT, conn=runtime().replica.connection()) as conn:
        window = figures.read_window(conn, query.since, query.until)
        stats = figures.add_up_stats(_nodes(conn, tenant), window, sub, tenant)
    return convert.stats_json(stats, tenant=tenant)


@blueprint.get("/stats/steps")
@requires("viewer")
@takes(shapes.StatsQuery)
def read_steps() -> shapes.TimeSeries:
    """Get statistics as a time series of up to 60 steps, each at least a minute long."""
    query = DeliveryFilter.from_params(request.args.to_dict(flat=False))
    sub = query.sub[0] if query.sub else None
    tenant = _one_tenant(query)
    with transaction(timeout=PREVIEW_TIMEOUT, conn=runtime().replica.connection()) as conn:
        window = figures.read_window(conn, query.since, query.until)
        step = step_of(window)
        begins_at = first_step(window, step)
        parts = _nodes(conn, tenant)(
            lambda node: figures.read_series(
                node, window, step, sub, begins_at=begins_at, tenant=tenant
            )
        )
    series = TimeSeries.added_up(parts) if parts[1:] else parts[0]
    return convert.series_json(series, window, step=step, sub=sub, tenant=tenant)


def _nodes(conn: Connection[Any], tenant: str | None) -> Each:
    """Return a runner that reads from each node with the longer timeout, or just from ``conn``."""
    return (
        ops.statistics.on_nodes(ctx, tenant, timeout=PREVIEW_TIMEOUT)
        if fleet.fleet()
        else each_of(conn)
    )


def _one_tenant(query: DeliveryFilter) -> str | None:
    if len(query.tenant) > 1:
        raise InvalidInputError("tenant", "tenant is given too often")
    tenant: str | None = next(iter(query.tenant), g.actor.tenant)
    return tenant


@blueprint.get("/workers")
@requires("viewer")
def list_workers() -> shapes.Workers:
    """List workers seen in the last few days and the latest fenced writes."""
    found = ops.workers.read_workers(ctx, read_clock(connection()))
    return {
        "data": [
            convert.worker_json(row, health=health, node=node) for row, health, node in found.rows
        ],
        "fenced": [
            {"delivery_id": str(each.delivery_id), **convert.fenced_json(each)}
            for each in found.fenced
        ],
    }


@blueprint.get("/alerts")
@requires("viewer")
def list_alerts() -> shapes.Alerts:
    """List open and recently closed alerts."""
    return {
        "data": [convert.alert_json(each) for each in ops.statistics.read(ctx, alerts.list_alerts)]
    }


@blueprint.get("/audit")
@requires("viewer")
@takes(shapes.ActionQuery)
def list_audit() -> Listed[shapes.Action]:
    """List audit log entries, newest first. Admins also see client addresses."""
    also = ("limit", "after", "before")
    scope = ActionFilter.from_params(request.args.to_dict(flat=False), also=also)
    window = read_positions(scope.fingerprint())
    page = ops.audit.list_logged(
        ctx, scope, limit=window.limit, after=window.after, before=window.before
    )
    to_json = partial(convert.action_json, with_address=g.actor.role.may(Role.ADMIN))
    return as_page(page, lambda each: to_json(each.row, node=each.node), scope=scope.fingerprint())


@blueprint.get("/keys")
@requires("viewer")
def list_keys() -> shapes.Keys:
    """List this server's encryption key ids and the deliveries waiting for a key."""
    waiting = ops.statistics.read(ctx, read_keyless)
    return {
        "data": revealing.list_keys(),
        "unavailable": revealing.list_kms_errors(),
        "waiting": [convert.to_shape(shapes.Keyless, each) for each in waiting],
    }
