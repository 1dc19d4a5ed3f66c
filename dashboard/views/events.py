"""``/events``: the portal's log, each event's page, and the form that publishes one."""

import zlib
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from flask import Blueprint, Response, g, request, url_for
from markupsafe import escape
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.catalogue import written_json
from fencepost.dashboard.auth import Role, also_in_portal, portal_only, requires_role
from fencepost.dashboard.charts import strips
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import is_portal_request, process_services
from fencepost.dashboard.ui.errors import http_status_for_error
from fencepost.dashboard.ui.event_log import (
    load_log_template_context,
    log_lines_for_events,
)
from fencepost.dashboard.ui.first_steps import is_practice_receiver_offered
from fencepost.dashboard.ui.htmx import (
    redirect_after_post,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.log_filter import LogFilter, load_filter_bar_context
from fencepost.dashboard.ui.names import (
    parse_path_id,
    read_enum_query_param,
    subscription_names_by_id,
)
from fencepost.dashboard.ui.refusals import REFUSALS, faults_of
from fencepost.dashboard.ui.revealing import payload_template_context
from fencepost.dashboard.ui.tenant_field import read_tenant_field
from fencepost.dashboard.ui.unsent import explain_why_no_delivery
from fencepost.errors import (
    FencepostError,
    KeyUnavailableError,
    UndecryptableError,
)
from fencepost.local import practice
from fencepost.models import Event, source_name_from_event_host
from fencepost.store.configuration.event_types import get_event_types_by_name
from fencepost.store.history import deliveries, events
from fencepost.store.history.event_log import (
    build_logged_events,
    explain_unsent,
    read_passed_subscriptions,
)
from fencepost.store.history.timelines import read_timelines
from fencepost.store.sending.bodies import list_filter_rejections
from fencepost.store.sending.refused_rows import read_refusals_of_row
from fencepost.traces import extract_trace_id

blueprint = Blueprint("events", __name__)

MAX_DELIVERIES_SHOWN: Final = 50  # on an event's page; the delivery list shows them all
_SAMPLE_PAYLOAD: Final = '{"id": 1}'
_TIMELINE_REDRAW_SECONDS: Final = 2  # how often the timeline of an unfinished delivery is redrawn


@blueprint.get("/events")
@requires_role("viewer")
@portal_only
def index() -> Response:
    """Show the portal's event log."""
    log = LogFilter.from_request()
    context = load_log_template_context(log) | load_filter_bar_context(log)
    return render_page_or_fragment("events/log.html", **context)


@blueprint.get("/events/new")
@requires_role("operator")
def new() -> Response:
    """Show the form that publishes an event."""
    values = {name: request.args.get(name, "") for name in ("event_type", "tenant")}
    return _render_publish_form(values | {"payload": _example_payload(values["event_type"])})


@blueprint.get("/_f/events/example")
@requires_role("operator")
def show_example() -> str:
    """Return the payload that the form offers for a type."""
    return escape(_example_payload(request.args.get("event_type", "").strip()))


def _example_payload(event_type: str) -> str:
    for entry in get_event_types_by_name(ctx.conn, [event_type]):
        if (example := entry.stored_or_generated_example) is not None:
            return written_json.pretty(example)
    return _SAMPLE_PAYLOAD


@blueprint.post("/events")
@requires_role("operator")
def publish() -> BaseResponse:
    """Publish an event, and go to its page."""
    values = {
        "event_type": request.form.get("event_type", "").strip(),
        "tenant": request.form.get("tenant", ""),
    }
    # Browsers submit line breaks as CRLF.
    values["payload"] = request.form.get("payload", "").replace("\r\n", "\n")
    try:
        id_ = ops.publishing.publish_user_entered_event(
            ctx, values["event_type"], values["payload"].encode(), read_tenant_field()
        )
    except REFUSALS as error:
        return _render_publish_form(values, error)
    return redirect_after_post(url_for(".show", event_id=id_))


def _render_publish_form(
    values: Mapping[str, str], error: FencepostError | None = None
) -> Response:
    return render_page_or_fragment(
        "events/new.html",
        status=http_status_for_error(error) if error else 200,
        given=values,
        faults=faults_of(error) if error else {},
        offers_examples=values["payload"] == _example_payload(values["event_type"]),
        is_for_practice=is_practice_receiver_offered()
        and values["event_type"].startswith(practice.EVENT_TYPE_PREFIX),
    )


@blueprint.get("/_f/events")
@requires_role("viewer")
@portal_only
def refresh_event_log() -> Response:
    """Refresh the lines of the portal's event log."""
    context = load_log_template_context(LogFilter.from_request(), is_short="short" in request.args)
    version = (context["lines"], context["names"], context["has_news"], request.query_string)
    return render_block_or_304("events/_lines.html", "lines", version=version, **context)


@blueprint.get("/events/<event_id>")
@requires_role("viewer")
@also_in_portal
def show(event_id: str) -> Response:
    """Show an event. Only the portal shows its payload right away."""
    event = _find_event(event_id)
    if not is_portal_request():
        return _render_event_page(event)
    (details,) = build_logged_events(current_request_connection(), ctx.keyring, [event])
    lines = log_lines_for_events([details])
    names = subscription_names_by_id(
        {line.subscription_id for line in lines if line.subscription_id}
    )
    return render_page_or_fragment(
        "events/own.html", refs=details.refs, lines=lines, names=names, **_payload_context(event)
    )


@blueprint.get("/_f/events/<event_id>/payload")
@requires_role("viewer")
@portal_only
def show_inline_payload(event_id: str) -> Response:
    """Show an event's payload inside another page. ``line`` keeps the element ids unique."""
    line = zlib.crc32(request.args.get("line", "").encode())
    return render_page_or_fragment(
        "events/_payload.html", line=line, **_payload_context(_find_event(event_id))
    )


@blueprint.get("/_f/events/<event_id>/readable")
@requires_role("viewer")
@also_in_portal
def check_readable(event_id: str) -> Response:
    """Take a payload off the screen once it is erased, or its reader may no longer read it."""
    id_ = parse_path_id(event_id, "event")
    is_revealed = "revealed" in request.args
    why_not = events.explain_unreadable_payload(current_request_connection(), id_)
    if is_revealed and not g.actor.role.is_at_least(Role.OPERATOR):
        why_not = "You may no longer view payloads."
    response = render_block_or_304(
        "events/_readable.html",
        "readable",
        version=why_not,
        why_not=why_not,
        event_id=id_,
        is_revealed=is_revealed,
    )
    if why_not:
        response.headers["HX-Retarget"] = "closest [data-readable]"
    return response


def _find_event(event_id: str) -> Event:
    return ops.deliveries.get_event(ctx, parse_path_id(event_id, "event"))


def _payload_context(event: Event) -> dict[str, Any]:
    return payload_template_context(
        event, partial(ops.payloads.reveal_event_payload, ctx, event.id)
    )


@blueprint.post("/events/<event_id>/payload/reveal")
@requires_role("operator")
def reveal_payload(event_id: str) -> Response:
    """Show or download the payload, after recording the access."""
    event = _find_event(event_id)
    if request.form.get("as") == "file":
        payload = ops.payloads.reveal_event_payload(ctx, event.id)
        headers = {"Content-Disposition": f'attachment; filename="event-{event.id}"'}
        return Response(payload, headers=headers, content_type="application/octet-stream")
    context = _payload_context(event)
    return _render_event_page(event, status=409 if "refusal" in context else 200, **context)


@blueprint.get("/events/<event_id>/confirm/erase")
@requires_role("admin")
def confirm_erasure(event_id: str) -> Response:
    """Show what erasing an event's payload gives up, and ask for confirmation."""
    return _render_erasure_question(_find_event(event_id))


@blueprint.post("/events/<event_id>/erase")
@requires_role("admin")
def erase(event_id: str) -> BaseResponse:
    """Erase an event's payload, references and responses."""
    event = _find_event(event_id)
    try:
        ops.payloads.erase_event(ctx, event.id, reason=request.form.get("reason") or None)
    except REFUSALS as error:
        return _render_erasure_question(event, error)
    return redirect_after_post(url_for(".show", event_id=event.id))


def _render_erasure_question(event: Event, error: FencepostError | None = None) -> Response:
    return render_page_or_fragment(
        "events/erase.html",
        status=http_status_for_error(error) if error else 200,
        event=event,
        loss=ops.losses.describe_erasure(ctx, event.id),
        faults=faults_of(error) if error else {},
    )


def _render_event_page(event: Event, /, **extra_context: Any) -> Response:  # noqa: ANN401
    context = _read_event_context(event) | extra_context
    try:
        refs = events.read_decrypted_refs(
            current_request_connection(), process_services().keyring, event.id
        )
    except KeyUnavailableError, UndecryptableError:
        refs = None
    finding = events.read_payload_check_failure(current_request_connection(), event.id)
    if source := source_name_from_event_host(event.node):
        context |= {
            "source": source,
            "relayed_at": events.read_relayed_at(current_request_connection(), event.id),
        }
    return render_page_or_fragment("events/show.html", refs=refs, finding=finding, **context)


@blueprint.get("/_f/events/<event_id>/deliveries")
@requires_role("viewer")
def show_deliveries(event_id: str) -> Response:
    """Refresh the event's deliveries."""
    context = _read_event_context(_find_event(event_id))
    time_bucket = (
        g.now.timestamp() // _TIMELINE_REDRAW_SECONDS if context["strips"].is_open else None
    )
    displayed_data = [
        context[name] for name in ("rows", "left_out", "passed_by", "scale", "refusals")
    ]
    version = (context["event"].is_fanned_out, displayed_data, time_bucket)
    return render_block_or_304("events/show.html", "deliveries", version=version, **context)


def _read_event_context(event: Event) -> dict[str, Any]:
    conn = current_request_connection()
    scale = read_enum_query_param("scale", ("linear", "compressed"))
    rows = deliveries.list_event_deliveries(
        conn, event.id, limit=MAX_DELIVERIES_SHOWN + 1, failures_first=True
    )
    shown_rows = rows[:MAX_DELIVERIES_SHOWN]
    routing = None if rows else explain_unsent(conn, event)
    passed_by = read_passed_subscriptions(conn, [event])[event.id]
    return {
        "event": event,
        "trace": event.traceparent and extract_trace_id(event.traceparent),
        "refusals": read_refusals_of_row(conn, event.id),
        "left_out": list_filter_rejections(conn, event.id, limit=MAX_DELIVERIES_SHOWN + 1),
        "passed_by": passed_by,
        "routing": routing,
        "why_unsent": routing and explain_why_no_delivery(event, routing),
        "max_shown": MAX_DELIVERIES_SHOWN,
        "rows": shown_rows,
        "is_cut": len(rows) > len(shown_rows),
        "names": subscription_names_by_id(
            {*passed_by, *(row.subscription_id for row in shown_rows)}
        ),
        "strips": strips.lay_out_delivery_strips(
            read_timelines(conn, shown_rows, g.now), is_compressed=scale == "compressed"
        ),
        "scale": scale,
    }
