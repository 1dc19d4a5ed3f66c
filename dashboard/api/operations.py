"""Statistics, workers, alerts, the audit log and encryption keys."""

from __future__ import annotations

from functools import partial

from flask import g, request

from fencepost import shapes
from fencepost.dashboard import revealing
from fencepost.dashboard.api.requests import takes
from fencepost.dashboard.api.responses import Listed, as_page, read_positions
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import Role, requires
from fencepost.dashboard.database import PREVIEW_TIMEOUT, transaction
from fencepost.dashboard.periods import first_step, step_of
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.filters import ActionFilter, DeliveryFilter
from fencepost.errors import InvalidInputError
from fencepost.shapes import convert
from fencepost.store import alerts, figures, workers
from fencepost.store.audit import list_actions
from fencepost.store.lists import read_clock
from fencepost.store.settlements import read_keyless


@blueprint.get("/stats")
@requires("viewer")
@takes(shapes.StatsQuery)
def read_stats() -> shapes.Stats:
    """Get counts by state, durations and failure rates."""
    query = DeliveryFilter.from_params(request.args.to_dict(flat=False))
    sub = query.sub[0] if query.sub else None
    tenant = _one_tenant(query)
    with transaction(timeout=PREVIEW_TIMEOUT, conn=runtime().replica.connection()) as conn:
        stats = figures.read_stats(
            conn, sub=sub, since=query.since, until=query.until, tenant=tenant
        )
    return convert.stats_json(stats, tenant=tenant)


@blueprint.get("/stats/steps")
@requires("viewer")
@takes(shapes.StatsQuery)
def read_steps() -> shapes.Course:
    """Get statistics as a time series of up to 60 steps, each at least a minute long."""
    query = DeliveryFilter.from_params(request.args.to_dict(flat=False))
    sub = query.sub[0] if query.sub else None
    tenant = _one_tenant(query)
    with transaction(timeout=PREVIEW_TIMEOUT, conn=runtime().replica.connection()) as conn:
        window = figures.read_window(conn, query.since, query.until)
        step = step_of(window)
        begins_at = first_step(window, step)
        series = figures.read_series(conn, window, step, sub, begins_at=begins_at, tenant=tenant)
    return convert.series_json(series, window, step=step, sub=sub, tenant=tenant)


def _one_tenant(query: DeliveryFilter) -> str | None:
    if len(query.tenant) > 1:
        raise InvalidInputError("tenant", "tenant is given too often")
    tenant: str | None = next(iter(query.tenant), g.actor.tenant)
    return tenant


@blueprint.get("/workers")
@requires("viewer")
def list_workers() -> shapes.Workers:
    """List workers seen in the last few days and the latest fenced writes."""
    with transaction() as conn:
        now = read_clock(conn)
        rows, fenced = workers.list_workers(conn), workers.list_fenced(conn)
    return {
        "data": [convert.worker_json(row, health=workers.health_of(row, now)) for row in rows],
        "fenced": [
            {"delivery_id": str(each.delivery_id), **convert.fenced_json(each)} for each in fenced
        ],
    }


@blueprint.get("/alerts")
@requires("viewer")
def list_alerts() -> shapes.Alerts:
    """List open and recently closed alerts."""
    with transaction() as conn:
        rows = alerts.list_alerts(conn)
    return {"data": [convert.alert_json(each) for each in rows]}


@blueprint.get("/audit")
@requires("viewer")
@takes(shapes.ActionQuery)
def list_audit() -> Listed[shapes.Action]:
    """List audit log entries, newest first. Admins also see client addresses."""
    also = ("limit", "after", "before")
    scope = ActionFilter.from_params(request.args.to_dict(flat=False), also=also)
    window = read_positions(scope.fingerprint())
    with transaction() as conn:
        page = list_actions(
            conn, scope, limit=window.limit, after=window.after, before=window.before
        )
    to_json = partial(convert.action_json, with_address=g.actor.role.may(Role.ADMIN))
    return as_page(page, to_json, scope=scope.fingerprint())


@blueprint.get("/keys")
@requires("viewer")
def list_keys() -> shapes.Keys:
    """List this server's encryption key ids and the deliveries waiting for a key."""
    with transaction() as conn:
        waiting = read_keyless(conn)
    return {
        "data": revealing.list_keys(),
        "unavailable": revealing.list_troubles(),
        "waiting": [convert.to_shape(shapes.Keyless, each) for each in waiting],
    }
