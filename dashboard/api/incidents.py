"""Incidents: an endpoint's trouble, from its first failure until no event is missing."""

from __future__ import annotations

from typing import Any

from flask import g, request

from fencepost import operations as ops
from fencepost import shapes
from fencepost.dashboard.api.requests import accepts_json_body, accepts_query_parameters
from fencepost.dashboard.api.responses import (
    ListResponse,
    decode_pagination_cursors,
    paginated_response,
)
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.incidents import read_incident_filter
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.shapes import convert


@blueprint.get("/incidents")
@requires_role("viewer")
@accepts_query_parameters(shapes.IncidentQuery)
def list_incidents() -> ListResponse[shapes.Incident]:
    """List incidents, newest first."""
    scope, cursor_scope = read_incident_filter(request.args)
    window = decode_pagination_cursors(cursor_scope)
    page = ops.incidents.list_incident_page(
        ctx, scope, limit=window.limit, after=window.after, before=window.before
    )
    return paginated_response(page, convert.incident_json, scope=cursor_scope)


@blueprint.get("/incidents/<incident_id>")
@requires_role("viewer")
def read_incident(incident_id: str) -> shapes.DetailedIncident:
    """Get an incident with its timeline, and what has become of its events."""
    report = ops.incidents.read_incident_report(ctx, parse_path_id(incident_id, "incident"))
    return convert.detailed_incident_json(report, for_customer=g.actor.is_customer)


@blueprint.post("/incidents/<incident_id>/send-missing")
@requires_role("operator")
@accepts_json_body()
def send_missing(incident_id: str, body: dict[str, Any]) -> shapes.SentMissing:
    """Send all that an incident has left missing.

    This resumes the subscription if it is paused, replays the incident's dead letters, and sends
    its waiting retries now. While that replay runs, another call returns it. A token with scopes
    also needs `replays`, and `subscriptions` to resume.
    """
    del body
    sent = ops.incidents.send_missing_events(ctx, parse_path_id(incident_id, "incident"))
    return convert.sent_missing_events_json(sent.replay, was_resumed=sent.was_resumed)
