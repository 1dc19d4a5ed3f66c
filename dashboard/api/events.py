"""Publish events, singly or in NDJSON batches, and read or erase them."""

import re
from contextlib import suppress
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from flask import request
from werkzeug.datastructures import MultiDict

from fencepost import events as payloads
from fencepost import operations as ops
from fencepost import shapes, traces
from fencepost.dashboard import idempotency
from fencepost.dashboard.api.errors import ProblemError
from fencepost.dashboard.api.requests import (
    accepts_json_body,
    accepts_query_parameters,
    documents_raw_body,
    read_body,
)
from fencepost.dashboard.api.responses import (
    AcceptedResponse,
    ListResponse,
    decode_pagination_cursors,
    paginated_response,
)
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_role, resolve_acting_tenant
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import request_transaction
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui.event_list import read_event_filter
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.deliveries.filters import parse_uuid_or_none
from fencepost.errors import (
    InvalidInputError,
    KeyUnavailableError,
    NotFoundError,
    UndecryptableError,
)
from fencepost.ndjson import EventRoutingAndRefs, parse_event_lines, parse_routing_and_refs
from fencepost.producer import NewEvent, Published
from fencepost.shapes import convert
from fencepost.store.history import deliveries, events
from fencepost.store.sending import bodies
from fencepost.subscriptions.conventions import DEFAULT_CONVENTIONS

NDJSON_MEDIA_TYPES: Final = frozenset(
    {"application/x-ndjson", "application/ndjson", "application/jsonl"}
)
_FORM_MEDIA_TYPES: Final = frozenset({"application/x-www-form-urlencoded", "multipart/form-data"})
_EVENT_ID_PATTERN: Final = re.compile(
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}(/|$)", re.IGNORECASE
)
_TRACE_HEADERS: Final = {
    traces.TRACEPARENT_HEADER: shapes.TraceParent,
    traces.TRACESTATE_HEADER: shapes.TraceState,
}


@blueprint.get("/events")
@requires_role("viewer")
@accepts_query_parameters(shapes.EventQuery)
def list_events() -> ListResponse[shapes.LoggedEvent]:
    """List events, newest first, also those that went to no subscription.

    With `type`, a page may be short or empty and still have a next page. A token with scopes
    needs `events` and `deliveries`.
    """
    scope, cursor_scope = read_event_filter(request.args)
    window = decode_pagination_cursors(cursor_scope)
    page = ops.event_log.list_event_page(
        ctx, scope, limit=window.limit, after=window.after, before=window.before
    )
    return paginated_response(page, convert.logged_event_json, scope=cursor_scope)


@blueprint.get("/events/<event_id>")
@requires_role("viewer")
def read_event(event_id: str) -> shapes.Event:
    """Get an event. ``deliveries`` is null until it has been fanned out.

    ``refs`` is empty if they cannot be decrypted.
    """
    id_ = parse_path_id(event_id, "event")
    with request_transaction() as conn:
        event = ops.deliveries.get_event(ctx, id_)
        rows = deliveries.list_event_deliveries(conn, id_) if event.is_fanned_out else []
        refs = None
        with suppress(KeyUnavailableError, UndecryptableError):
            refs = events.read_decrypted_refs(conn, process_services().keyring, id_)
        finding = events.read_payload_check_failure(conn, id_)
        filtered = bodies.list_filter_rejections(conn, id_)
    return convert.event_json(event, rows, refs=refs, schema_finding=finding, filtered=filtered)


@blueprint.post("/events/<event_id>/erase")
@requires_role("admin")
@accepts_json_body(shapes.Reason)
def erase_event(event_id: str, body: dict[str, Any]) -> shapes.Event:
    """Permanently delete an event's payload, references and responses. Timelines are kept."""
    id_ = parse_path_id(event_id, "event")
    event = ops.payloads.erase_event(ctx, id_, reason=body.get("reason"))
    with request_transaction() as conn:
        rows = deliveries.list_event_deliveries(conn, id_)
        finding = events.read_payload_check_failure(conn, id_)
        filtered = bodies.list_filter_rejections(conn, id_)
    return convert.event_json(event, rows, schema_finding=finding, filtered=filtered)


@blueprint.post("/events/<type:event_type>")
@requires_role("operator")
@accepts_query_parameters(shapes.PublishQuery)
@documents_raw_body(
    {payloads.JSON_CONTENT_TYPE: Any, "*/*": shapes.Opaque},
    headers={"Idempotency-Key": shapes.IdempotencyKey, **_TRACE_HEADERS},
)
def publish_event(event_type: str) -> AcceptedResponse[shapes.PublishedEvent]:
    """Publish one event. The body is its payload, byte for byte.

    ``Content-Type`` defaults to ``application/json``. JSON sent with a form content type, as by
    ``curl -d``, is also treated as ``application/json``. ``Idempotency-Key`` makes retries safe,
    and the trace context is propagated to deliveries. The 202 is sent after the commit. A payload
    that its type's schema refuses gets a 422 with the code ``schema_mismatch``.
    """
    refuse_delivery_loop()
    producer = process_services().producer()
    check_event_type_in_path(event_type)
    content_type = _validated_content_type()
    key = idempotency.read_idempotency_key()
    envelope = _routing_and_refs_from_request()
    body = read_body(producer.max_payload_bytes)
    if not body:
        raise ProblemError(400, "The body is empty; send the payload in it.", code="empty_body")
    content_type = correct_curl_content_type(content_type, body)
    event = NewEvent(event_type, body, content_type, key, *envelope)
    trace = traces.from_headers(request.headers.get)
    published = ops.publishing.publish_event(ctx, event, trace)
    return _published_event_json(published), 202


@blueprint.post("/events")
@requires_role("operator")
@accepts_query_parameters(shapes.PublishQuery)
@documents_raw_body(
    dict.fromkeys(sorted(NDJSON_MEDIA_TYPES), shapes.Batch),
    headers=_TRACE_HEADERS,
)
def publish_batch() -> AcceptedResponse[shapes.PublishedBatch]:
    """Publish up to 1,000 events atomically, one JSON object per line.

    The parameters apply to every line. A line that names another tenant or subscription is refused.
    """
    refuse_delivery_loop()
    if request.mimetype not in NDJSON_MEDIA_TYPES:
        message = (
            "Send a batch as application/x-ndjson, one object a line and not a JSON array;"
            " a single event goes to /events/<type>."
        )
        raise ProblemError(415, message, field="Content-Type")
    if "Idempotency-Key" in request.headers:
        message = "A batch has no key of its own: give each line its idempotency_key."
        raise InvalidInputError("Idempotency-Key", message)
    envelope = _routing_and_refs_from_request()
    settings = process_services().settings
    entries = parse_event_lines(read_body(settings.max_batch_bytes), settings.max_payload_bytes)
    if not entries:
        raise ProblemError(400, "The body is empty; send one event a line.", code="empty_body")
    trace = traces.from_headers(request.headers.get)
    published = ops.publishing.publish_batch(ctx, entries, envelope, trace)
    return {"events": [_published_event_json(each) for each in published]}, 202


def check_event_type_in_path(event_type: str) -> None:
    """Raise InvalidInputError unless the path segment after ``/events/`` is a valid event type."""
    payloads.check_event_type(event_type)
    # Refuse an event id as the type, or a typo in /events/<id>/erase would publish an event.
    if _EVENT_ID_PATTERN.match(event_type):
        raise InvalidInputError("event_type", "this is an event's id, not an event type")


def correct_curl_content_type(content_type: str, body: bytes) -> str:
    """Return the content type to publish with, correcting ``curl -d``'s form type on JSON."""
    is_form = content_type.partition(";")[0].strip().lower() in _FORM_MEDIA_TYPES
    if is_form and payloads.looks_like_json(body):
        return payloads.JSON_CONTENT_TYPE
    return content_type


def _routing_and_refs_from_request() -> EventRoutingAndRefs:
    tenant, refs, subscription = routing_and_refs_from_query(request.query_string, request.args)
    return EventRoutingAndRefs(resolve_acting_tenant(tenant), refs, subscription)


def routing_and_refs_from_query(query: bytes, args: MultiDict[str, str]) -> EventRoutingAndRefs:
    """Read an event's tenant, references and subscription from a query string.

    ``args`` is the same query string, parsed.
    """
    for pair in query.split(b"&"):
        try:
            unquote_to_bytes(pair).decode()
        # Refuse %-escapes that are not UTF-8: Werkzeug leaves them undecoded, and the resulting
        # text could be another tenant's id.
        except UnicodeDecodeError:
            name = pair.partition(b"=")[0].decode(errors="replace")
            raise InvalidInputError(name, f"{name} must be percent-encoded UTF-8") from None
    refs = payloads.parse_refs(args.getlist("ref"))
    tenant, _, subscription = parse_routing_and_refs(
        args.get("tenant"), None, args.get("subscription")
    )
    return EventRoutingAndRefs(tenant, refs, subscription)


def _validated_content_type() -> str:
    """Return the payload's content type, or fail with 415 if it is not accepted."""
    value = request.headers.get("Content-Type", payloads.JSON_CONTENT_TYPE)
    try:
        payloads.check_content_type(value)
    except InvalidInputError as error:
        raise ProblemError(415, str(error), field="Content-Type") from None
    return value


def _published_event_json(published: Published) -> shapes.PublishedEvent:
    return {"id": str(published.id), "duplicate": published.duplicate}


def refuse_delivery_loop() -> None:
    """Reject requests from this installation's own workers, which would loop forever."""
    names = (
        process_services().settings.conventions.header_names.delivery,
        DEFAULT_CONVENTIONS.header_names.delivery,
    )
    header = next((name for name in names if name in request.headers), names[0])
    delivery_id = parse_uuid_or_none(request.headers.get(header, ""))
    if delivery_id is None:
        return
    try:
        deliveries.get_delivery(ctx.conn, delivery_id)
    except NotFoundError:
        return  # another installation sent this webhook, so publishing it is not a loop
    message = "This delivery came from this installation. Publishing it would loop forever."
    raise ProblemError(403, message, code="loop", field=header)
