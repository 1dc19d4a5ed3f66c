"""Statistics, workers, alerts, the audit log and encryption keys."""

from functools import partial
from typing import Any

from flask import g, request
from psycopg import Connection

from fencepost import operations as ops
from fencepost import shapes
from fencepost.dashboard.api.requests import accepts_query_parameters
from fencepost.dashboard.api.responses import (
    ListResponse,
    decode_pagination_cursors,
    paginated_response,
)
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import Role, requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import (
    SLOW_QUERY_TIMEOUT,
    request_transaction,
)
from fencepost.dashboard.db.pools import current_fleet
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui import revealing
from fencepost.dashboard.ui.periods import choose_chart_step_size, first_chart_step_start
from fencepost.deliveries.filters import AuditLogFilter, DeliveryFilter
from fencepost.errors import InvalidInputError
from fencepost.operations.status import read_status
from fencepost.shapes import convert
from fencepost.stats.figures import TimeSeries
from fencepost.store.each_node import EachNodeReader, sequential_node_reader
from fencepost.store.health import alerts
from fencepost.store.sending.settlements import read_missing_encryption_keys
from fencepost.store.statistics import figures


@blueprint.get("/stats")
@requires_role("viewer")
@accepts_query_parameters(shapes.StatsQuery)
def read_stats() -> shapes.Stats:
    """Get counts by state, durations and failure rates."""
    query = DeliveryFilter.from_params(request.args.to_dict(flat=False))
    sub = query.sub[0] if query.sub else None
    tenant = _requested_tenant(query)
    with request_transaction(
        timeout=SLOW_QUERY_TIMEOUT, conn=process_services().replica.connection()
    ) as conn:
        window = figures.resolve_time_window(conn, query.since, query.until)
        stats = figures.sum_stats_across_nodes(
            _make_each_node_reader(conn, tenant), window, sub, tenant
        )
    return convert.stats_json(stats, tenant=tenant)


@blueprint.get("/stats/steps")
@requires_role("viewer")
@accepts_query_parameters(shapes.StatsQuery)
def read_steps() -> shapes.TimeSeries:
    """Get statistics as a time series of up to 60 steps, each at least a minute long."""
    query = DeliveryFilter.from_params(request.args.to_dict(flat=False))
    sub = query.sub[0] if query.sub else None
    tenant = _requested_tenant(query)
    with request_transaction(
        timeout=SLOW_QUERY_TIMEOUT, conn=process_services().replica.connection()
    ) as conn:
        window = figures.resolve_time_window(conn, query.since, query.until)
        step = choose_chart_step_size(window)
        begins_at = first_chart_step_start(window, step)
        parts = _make_each_node_reader(conn, tenant)(
            lambda node: figures.read_metrics_time_series(
                node, window, step, sub, begins_at=begins_at, tenant=tenant
            )
        )
    series = TimeSeries.sum_of(parts) if len(parts) > 1 else parts[0]
    return convert.time_series_json(series, window, step=step, sub=sub, tenant=tenant)


def _make_each_node_reader(conn: Connection[Any], tenant: str | None) -> EachNodeReader:
    """Return a function that runs a query on each node of a fleet, or else just on ``conn``."""
    if current_fleet():
        return ops.statistics.make_node_query_runner(ctx, tenant, timeout=SLOW_QUERY_TIMEOUT)
    return sequential_node_reader(conn)


def _requested_tenant(query: DeliveryFilter) -> str | None:
    if len(query.tenant) > 1:
        raise InvalidInputError("tenant", "tenant is given too often")
    tenant: str | None = next(iter(query.tenant), g.actor.tenant)
    return tenant


@blueprint.get("/workers")
@requires_role("viewer")
def list_workers() -> shapes.Workers:
    """List workers seen in the last few days and the latest fenced writes."""
    return {
        "data": [convert.worker_json(each) for each in read_status(ctx, "workers").workers],
        "fenced": [
            {"delivery_id": str(each.delivery_id), **convert.fenced_write_json(each)}
            for each in ops.workers.list_newest_fenced_writes(ctx)
        ],
    }


@blueprint.get("/alerts")
@requires_role("viewer")
def list_alerts() -> shapes.Alerts:
    """List open and recently closed alerts."""
    return {
        "data": [
            convert.alert_json(each)
            for each in ops.statistics.query_nodes_and_merge(ctx, alerts.list_alerts)
        ]
    }


@blueprint.get("/audit")
@requires_role("viewer")
@accepts_query_parameters(shapes.ActionQuery)
def list_audit() -> ListResponse[shapes.Action]:
    """List audit log entries, newest first. Admins also see client addresses."""
    extra_params = ("limit", "after", "before")
    scope = AuditLogFilter.from_params(request.args.to_dict(flat=False), also=extra_params)
    window = decode_pagination_cursors(scope.fingerprint())
    page = ops.audit.list_audit_entries(
        ctx, scope, limit=window.limit, after=window.after, before=window.before
    )
    to_json = partial(convert.audit_entry_json, with_address=g.actor.role.is_at_least(Role.ADMIN))
    return paginated_response(
        page, lambda each: to_json(each.row, node=each.node), scope=scope.fingerprint()
    )


@blueprint.get("/keys")
@requires_role("viewer")
def list_keys() -> shapes.Keys:
    """List this server's encryption key ids and the deliveries waiting for a key."""
    waiting = ops.statistics.query_nodes_and_merge(ctx, read_missing_encryption_keys)
    return {
        "data": revealing.list_encryption_key_ids(),
        "unavailable": revealing.kms_errors_by_setting(),
        "waiting": [convert.json_from_attributes(shapes.Keyless, each) for each in waiting],
    }
