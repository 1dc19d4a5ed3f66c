"""Deliveries, their attempts and payloads, the dead letter queue, and search."""

import base64
import hashlib
from typing import Any, Final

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
from fencepost.dashboard.auth import Role, requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import SLOW_QUERY_TIMEOUT, request_transaction
from fencepost.dashboard.ui.exchange import build_http_exchange
from fencepost.dashboard.ui.names import parse_attempt_number, parse_path_id
from fencepost.dashboard.ui.revealing import read_response_if_permitted
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.errors import InvalidInputError
from fencepost.shapes import convert
from fencepost.store.history import deliveries, timelines
from fencepost.store.history.events import get_event

_UNRECORDED_HEADERS_NOTE: Final = (
    "Headers are not recorded. The User-Agent, the signature's header and the names of custom"
    " headers are those of the subscription as it is now, and may have been others at the time."
)


@blueprint.get("/deliveries")
@requires_role("viewer")
@accepts_query_parameters(shapes.DeliveryQuery)
def list_deliveries() -> ListResponse[shapes.Delivery]:
    """List deliveries by creation time, or dead letters by when they entered the DLQ.

    If no index covers the filter, a page may be short or empty and still have a next page.
    """
    extra_params = ("sort", "limit", "after", "before")
    scope = DeliveryFilter.from_params(request.args.to_dict(flat=False), also=extra_params)
    order = request.args.get("sort", "newest")
    if order not in {"newest", "oldest"}:
        raise InvalidInputError("sort", "sort is newest or oldest")
    is_oldest_first = order == "oldest"
    cursor_scope = f"{scope.fingerprint()} {order}" if is_oldest_first else scope.fingerprint()
    window = decode_pagination_cursors(cursor_scope, shapes.MAX_DELIVERY_LIMIT)
    page = ops.deliveries.list_delivery_page(
        ctx,
        ops.deliveries.fill_derived_filter_fields(ctx, scope),
        limit=window.limit,
        after=window.after,
        before=window.before,
        is_oldest_first=is_oldest_first,
    )
    return paginated_response(page, convert.delivery_json, scope=cursor_scope)


@blueprint.get("/deliveries/<delivery_id>")
@requires_role("viewer")
def read_delivery(delivery_id: str) -> shapes.Delivery:
    """Get a delivery."""
    id_ = parse_path_id(delivery_id, "delivery")
    with request_transaction() as conn:
        delivery = deliveries.get_delivery(conn, id_)
    return convert.delivery_json(delivery)


@blueprint.get("/deliveries/<delivery_id>/timeline")
@requires_role("viewer")
def read_timeline(delivery_id: str) -> shapes.Timeline:
    """Get a delivery's history and an explanation of its state."""
    id_ = parse_path_id(delivery_id, "delivery")
    with request_transaction() as conn:
        detailed = timelines.read_detailed_delivery(conn, id_)
    return convert.timeline_json(detailed.timeline, detailed.explanation)


@blueprint.post("/deliveries/<delivery_id>/replay")
@requires_role("operator")
@accepts_json_body(shapes.Reason)
def replay_delivery(delivery_id: str, body: dict[str, Any]) -> shapes.Delivery:
    """Send a waiting delivery now, or resend a finished one with a new set of attempts."""
    id_ = parse_path_id(delivery_id, "delivery")
    return convert.delivery_json(
        ops.deliveries.replay_one_delivery(ctx, id_, reason=body.get("reason"))
    )


@blueprint.post("/deliveries/<delivery_id>/discard")
@requires_role("operator")
@accepts_json_body(shapes.Reason)
def discard_delivery(delivery_id: str, body: dict[str, Any]) -> shapes.Delivery:
    """Discard a delivery. Nothing is deleted, but bulk replays skip it."""
    id_ = parse_path_id(delivery_id, "delivery")
    return convert.delivery_json(
        ops.deliveries.discard_one_delivery(ctx, id_, reason=body.get("reason"))
    )


@blueprint.get("/deliveries/<delivery_id>/attempts/<number>")
@requires_role("viewer")
def read_attempt(delivery_id: str, number: str) -> shapes.Attempt:
    """Get an attempt's request, its trail rows and, for operators, the stored response."""
    id_ = parse_path_id(delivery_id, "delivery")
    attempt = parse_attempt_number(number)
    response = None
    fault = None
    with request_transaction() as conn:
        detailed = timelines.read_detailed_delivery(conn, id_, limit=1)
        rows = timelines.read_attempt_trail_rows(conn, id_, attempt)
        event = get_event(conn, detailed.delivery.event_id)
        if g.actor.role.is_at_least(Role.OPERATOR):
            response, fault = read_response_if_permitted(id_, attempt)
    exchange = build_http_exchange(
        rows,
        attempt,
        delivery=detailed.delivery,
        event=event,
        subscription=detailed.about.subscription,
        response=response,
    )
    return {
        "delivery_id": str(id_),
        "attempt": attempt,
        "method": exchange.method,
        "url": exchange.url,
        "ip": exchange.ip,
        "headers": list(exchange.headers),
        "headers_note": _UNRECORDED_HEADERS_NOTE,
        "steps": {step.name: step.ms for step in exchange.steps},
        "rows": [convert.trail_row_json(row) for row in rows],
        "response": None if response is None else _receiver_response_json(response),
        "response_fault": fault,
    }


@blueprint.post("/deliveries/<delivery_id>/payload/reveal")
@requires_role("operator")
@accepts_json_body()
def reveal_payload(delivery_id: str, body: dict[str, object]) -> shapes.Payload:
    """Get the original payload. Access is first recorded in the audit log."""
    del body
    revealed = ops.payloads.reveal_delivery_payload(ctx, parse_path_id(delivery_id, "delivery"))
    return {
        "event_id": str(revealed.event.id),
        "event_type": revealed.event.event_type,
        "content_type": revealed.event.content_type,
        "bytes": len(revealed.payload),
        "sha256": hashlib.sha256(revealed.payload).hexdigest(),
        "payload_base64": base64.b64encode(revealed.payload).decode(),
    }


@blueprint.post("/deliveries/<delivery_id>/body/reveal")
@requires_role("operator")
@accepts_json_body()
def reveal_transformed_body(delivery_id: str, body: dict[str, object]) -> shapes.TransformedBody:
    """Get the body that a transformation made. Access is first recorded in the audit log.

    It is not found before the first attempt, without a transformation, or after an erasure.
    """
    del body
    return convert.transformed_body_json(
        ops.payloads.reveal_transformed_body(ctx, parse_path_id(delivery_id, "delivery"))
    )


def _receiver_response_json(response: timelines.StoredResponse) -> shapes.StoredResponse:
    return {
        "status": response.status,
        "headers": list(response.headers),
        "body_base64": base64.b64encode(response.body).decode(),
        "is_truncated": response.is_truncated,
    }


@blueprint.get("/dlq")
@requires_role("viewer")
@accepts_query_parameters(shapes.DeadQuery)
def group_dead_letters() -> shapes.DeadGroups:
    """Group dead letters by subscription, error and status, excluding discarded ones."""
    scope = DeliveryFilter.from_params(request.args.to_dict(flat=False))
    groups = ops.dead_letters.group_by_subscription(
        ctx, ops.deliveries.fill_derived_filter_fields(ctx, scope), timeout=SLOW_QUERY_TIMEOUT
    )
    return convert.dead_letter_groups_json(groups)


@blueprint.get("/search")
@requires_role("viewer")
@accepts_query_parameters(shapes.SearchQuery)
def search() -> shapes.SearchResults:
    """Search by reference, or by id, idempotency key, tenant or name or a prefix of one."""
    hits = ops.deliveries.search(ctx, request.args["q"], tenant=request.args.get("tenant")).hits
    return {"data": [convert.json_from_attributes(shapes.SearchResult, hit) for hit in hits]}
