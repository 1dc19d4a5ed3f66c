"""``/events``: the list, each event with its deliveries, and the form that publishes one."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from functools import partial
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, g, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import in_portal, portal_only, requires
from fencepost.dashboard.charts import strips
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import connection
from fencepost.dashboard.runtime import is_portal, runtime
from fencepost.dashboard.ui.event_list import read_list, why_unsent
from fencepost.dashboard.ui.event_log import ROWS, SHORT, lines_of, read_log
from fencepost.dashboard.ui.exchange import Encoding, read_content
from fencepost.dashboard.ui.first_steps import has_practice
from fencepost.dashboard.ui.htmx import go, render, render_list, render_region
from fencepost.dashboard.ui.names import locate_event, names_of, one_of, shown_node
from fencepost.dashboard.ui.revealing import read_own_payload
from fencepost.errors import (
    ConflictError,
    InvalidInputError,
    KeyUnavailableError,
    UndecryptableError,
)
from fencepost.events import trace_id
from fencepost.local import practice
from fencepost.models import source_of
from fencepost.store.history import deliveries, events
from fencepost.store.history.event_log import complete, explain_unsent
from fencepost.store.history.timelines import read_timelines
from fencepost.store.sending.bodies import list_filtered
from fencepost.store.sending.refused_rows import read_refusals

blueprint = Blueprint("events", __name__)

MAX_SHOWN: Final = 50  # deliveries on the page; the delivery list shows the rest
_SAMPLE: Final = '{"id": 1}'
_REDRAWN_EVERY: Final = 2  # seconds, while a delivery is in progress


@blueprint.get("/events")
@requires("viewer")
@in_portal
def index() -> Response:
    """List events, including those without deliveries. The portal shows a line per delivery."""
    if is_portal():
        return render("events/log.html", **read_log())
    return render_list("events/list.html", **read_list())


@blueprint.get("/events/new")
@requires("operator")
def new() -> Response:
    """Show the form that publishes an event."""
    given = {name: request.args.get(name, "") for name in ("event_type", "tenant")}
    return _form(given | {"payload": _SAMPLE})


@blueprint.post("/events")
@requires("operator")
def publish() -> BaseResponse:
    """Publish an event, and go to its page."""
    given = {name: request.form.get(name, "").strip() for name in ("event_type", "tenant")}
    given["payload"] = request.form.get("payload", "").replace("\r\n", "\n")  # browsers add \r
    try:
        id_ = ops.publishing.publish_by_hand(
            ctx, given["event_type"], given["payload"].encode(), given["tenant"] or None
        )
    except InvalidInputError as error:
        field = error.field if error.field in given else "payload"
        return _form(given, faults={field: str(error)})
    return go(url_for(".show", event_id=id_))


def _form(given: Mapping[str, str], faults: Mapping[str, str] | None = None) -> Response:
    return render(
        "events/new.html",
        status=422 if faults else 200,
        given=given,
        faults=faults,
        is_for_practice=has_practice() and given["event_type"].startswith(practice.TYPE_PREFIX),
    )


@blueprint.get("/_f/events")
@requires("viewer")
@portal_only
def log_region() -> Response:
    """Refresh the lines of the log."""
    context = read_log(SHORT if "short" in request.args else ROWS)
    version = (context["lines"], context["names"], context["has_news"], request.query_string)
    return render_region("events/_lines.html", "lines", version=version, **context)


@blueprint.get("/events/<event_id>")
@requires("viewer")
@in_portal
def show(event_id: str) -> Response:
    """Show an event. Only the portal shows its payload right away."""
    id_ = locate_event(event_id)
    if not is_portal():
        return _page(id_)
    event = events.get_event(connection(), id_)
    (logged,) = complete(connection(), ctx.keyring, [event])
    lines = lines_of([logged])
    names = names_of({line.subscription_id for line in lines if line.subscription_id})
    return render("events/own.html", refs=logged.refs, lines=lines, names=names, **_payload(id_))


@blueprint.get("/_f/events/<event_id>/payload")
@requires("viewer")
@portal_only
def payload_part(event_id: str) -> Response:
    """Show an event's payload inside another page. ``line`` keeps the element ids unique."""
    line = zlib.crc32(request.args.get("line", "").encode())
    return render("events/_payload.html", line=line, **_payload(locate_event(event_id)))


def _payload(event_id: UUID) -> dict[str, Any]:
    event = events.get_event(connection(), event_id)
    return read_own_payload(event, partial(ops.payloads.reveal_event, ctx, event_id))


@blueprint.post("/events/<event_id>/payload/reveal")
@requires("operator")
def reveal(event_id: str) -> Response:
    """Show or download the payload, after recording the access."""
    id_ = locate_event(event_id)
    event = events.get_event(connection(), id_)
    try:
        payload = ops.payloads.reveal_event(ctx, event.id)
    except ConflictError as error:
        return _page(id_, status=409, fault=str(error))
    if request.form.get("as") == "file":
        headers = {"Content-Disposition": f'attachment; filename="event-{event.id}"'}
        return Response(payload, headers=headers, content_type="application/octet-stream")
    return _page(id_, content=read_content(payload, Encoding(event.content_type)))


def _page(event_id: UUID, **more: Any) -> Response:  # noqa: ANN401
    context = _read(event_id) | more
    try:
        refs = events.read_refs(connection(), runtime().keyring, context["event"].id)
    except (KeyUnavailableError, UndecryptableError):
        refs = None
    finding = events.read_finding(connection(), context["event"].id)
    if source := source_of(context["event"].node):
        context |= {"source": source, "relayed_at": events.read_relayed_at(connection(), event_id)}
    return render("events/show.html", refs=refs, finding=finding, node=shown_node(), **context)


@blueprint.get("/_f/events/<event_id>/deliveries")
@requires("viewer")
def show_deliveries(event_id: str) -> Response:
    """Refresh the event's deliveries."""
    context = _read(locate_event(event_id))
    moment = g.now.timestamp() // _REDRAWN_EVERY if context["strips"].is_open else None
    shown = [context[name] for name in ("rows", "left_out", "scale", "refusals")]
    version = (context["event"].is_fanned_out, shown, moment)
    return render_region("events/show.html", "deliveries", version=version, **context)


def _read(event_id: UUID) -> dict[str, Any]:
    conn = connection()
    scale = one_of("scale", ("linear", "compressed"))
    event = events.get_event(conn, event_id)
    rows = deliveries.list_of_event(conn, event.id, limit=MAX_SHOWN + 1, failures_first=True)
    shown = rows[:MAX_SHOWN]
    routing = None if rows else explain_unsent(conn, event)
    return {
        "event": event,
        "trace": event.traceparent and trace_id(event.traceparent),
        "refusals": read_refusals(conn, event.id),
        "left_out": list_filtered(conn, event.id, limit=MAX_SHOWN + 1),
        "routing": routing,
        "why_unsent": routing and why_unsent(event, routing),
        "max_shown": MAX_SHOWN,
        "rows": shown,
        "is_cut": len(rows) > len(shown),
        "names": names_of({row.subscription_id for row in shown}),
        "strips": strips.draw(
            read_timelines(conn, shown, g.now), is_compressed=scale == "compressed"
        ),
        "scale": scale,
    }
