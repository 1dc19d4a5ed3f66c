"""Statistics, workers, alerts, the audit log and encryption keys."""

from functools import partial

from flask import g, request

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
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui import revealing
from fencepost.deliveries.filters import AuditLogFilter, DeliveryFilter
from fencepost.errors import InvalidInputError
from fencepost.operations.status import read_status
from fencepost.shapes import convert
from fencepost.stats.outcomes import part_since
from fencepost.stats.periods import choose_step_length, divide_into_steps, resolve_period
from fencepost.store.health import alerts
from fencepost.store.sending.settlements import read_missing_encryption_keys
from fencepost.store.statistics import figures
from fencepost.store.statistics.outcomes import read_known_since


@blueprint.get("/stats")
@requires_role("viewer")
@accepts_query_parameters(shapes.StatsQuery)
def read_stats() -> shapes.Stats:
    """Get the success rate, counts by state, durations and failure rates."""
    query = DeliveryFilter.from_params(request.args.to_dict(flat=False))
    sub = query.sub[0] if query.sub else None
    tenant = _requested_tenant(query)
    with request_transaction(
        timeout=SLOW_QUERY_TIMEOUT, conn=process_services().replica.connection()
    ) as conn:
        window = figures.resolve_time_window(conn, query.since, query.until)
        report = figures.read_period_report(conn, window, sub, tenant)
    return convert.stats_json(report, tenant=tenant)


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
        known = read_known_since(conn)
        now = known.now
        since = figures.start_of_stats(query.since, query.until, now)
        asked = resolve_period(since, query.until, now)
        window = part_since(asked, known.statistics)
        step = choose_step_length(since, query.until, now)
        steps = divide_into_steps(window, step, now)
        series = figures.read_metrics_time_series(conn, steps, sub, tenant=tenant)
    return convert.time_series_json(
        series, window, is_whole=asked.since >= known.statistics, step=step, sub=sub, tenant=tenant
    )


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
    return {"data": [convert.alert_json(each) for each in alerts.list_alerts(ctx.conn)]}


@blueprint.get("/audit")
@requires_role("viewer")
@accepts_query_parameters(shapes.ActionQuery)
def list_audit() -> ListResponse[shapes.AuditEntry]:
    """List audit log entries, newest first. Admins also see client addresses."""
    extra_params = ("limit", "after", "before")
    scope = AuditLogFilter.from_params(request.args.to_dict(flat=False), also=extra_params)
    window = decode_pagination_cursors(scope.fingerprint())
    page = ops.audit.list_audit_entries(
        ctx, scope, limit=window.limit, after=window.after, before=window.before
    )
    to_json = partial(convert.audit_entry_json, with_address=g.actor.role.is_at_least(Role.ADMIN))
    return paginated_response(page, to_json, scope=scope.fingerprint())


@blueprint.get("/keys")
@requires_role("viewer")
def list_keys() -> shapes.Keys:
    """List this server's encryption key ids and the deliveries waiting for a key."""
    waiting = read_missing_encryption_keys(ctx.conn)
    return {
        "data": revealing.list_encryption_key_ids(),
        "unavailable": revealing.kms_errors_by_setting(),
        "waiting": [convert.json_from_attributes(shapes.MissingKey, each) for each in waiting],
    }
