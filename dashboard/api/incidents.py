"""Incidents: an endpoint's trouble, from its first failure until no event is missing."""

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
from fencepost.operations.accounts import Shown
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
@accepts_json_body(shapes.Confirmation)
def send_missing(incident_id: str, body: dict[str, Any]) -> shapes.SentMissing:
    """Send all that an incident's endpoint lacks: the `missing` of its account.

    This replays dead letters, sends waiting retries now, and backfills what passed the endpoint by.
    It lifts a pause or off that this incident caused. Under any other pause, the events wait. While
    its replay runs, another call returns that. A token with scopes also needs `replays`, and
    `subscriptions` to resume.
    """
    id_ = parse_path_id(incident_id, "incident")
    sent = ops.incidents.send_missing_events(ctx, id_, _shown(body))
    return convert.sent_missing_events_json(
        sent.replay, sent.backfills, was_resumed=sent.was_resumed
    )


@blueprint.post("/incidents/<incident_id>/discard-missing")
@requires_role("operator")
@accepts_json_body(shapes.Confirmation)
def discard_missing(incident_id: str, body: dict[str, Any]) -> shapes.DiscardedMissing:
    """Give up on what an incident's endpoint lacks: the `stranded` of its account.

    This discards its dead letters, erased ones too, and stops offering what passed it by. A token
    with scopes also needs `discards`, and `subscriptions` for what passed it by.
    """
    id_ = parse_path_id(incident_id, "incident")
    done = ops.incidents.discard_missing_events(ctx, id_, _shown(body))
    return convert.discarded_missing_events_json(*done)


def _shown(body: dict[str, Any]) -> Shown | None:
    return None if body.get("count") is None else Shown(body["count"])
