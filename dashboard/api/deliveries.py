"""Deliveries, their attempts and payloads, the dead letter queue, and search."""

from __future__ import annotations

import base64
import hashlib
from typing import Any

from flask import g, request

from fencepost import shapes
from fencepost.dashboard import dead_letters, fleet, lists
from fencepost.dashboard.acting import acting
from fencepost.dashboard.api.requests import accepts, takes
from fencepost.dashboard.api.responses import Listed, as_page, read_positions
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import Role, requires
from fencepost.dashboard.database import PREVIEW_TIMEOUT, connection, transaction
from fencepost.dashboard.exchange import read_exchange
from fencepost.dashboard.filters import for_actor
from fencepost.dashboard.locating import locate_delivery
from fencepost.dashboard.names import read_attempt_number
from fencepost.dashboard.revealing import read_answer, reveal, reveal_body
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.filters import LONGEST_TEXT, DeliveryFilter
from fencepost.errors import ConflictError, InvalidInputError
from fencepost.events import check_tenant
from fencepost.shapes import convert
from fencepost.store import deliveries, timelines
from fencepost.store.events import get_event
from fencepost.text import check_line


@blueprint.get("/deliveries")
@requires("viewer")
@takes(shapes.DeliveryQuery)
def list_deliveries() -> Listed[shapes.Delivery]:
    """List deliveries by creation time, or dead letters by when they entered the DLQ.

    If no index covers the filter, a page may be short or empty and still have a next page.
    """
    also = ("sort", "limit", "after", "before")
    scope = DeliveryFilter.from_params(request.args.to_dict(flat=False), also=also)
    order = request.args.get("sort", "newest")
    if order not in {"newest", "oldest"}:
        raise InvalidInputError("sort", "sort is newest or oldest")
    is_oldest_first = order == "oldest"
    cursor_scope = f"{scope.fingerprint()} {order}" if is_oldest_first else scope.fingerprint()
    window = read_positions(cursor_scope)
    page = lists.list_deliveries(
        for_actor(scope),
        limit=window.limit,
        after=window.after,
        before=window.before,
        is_oldest_first=is_oldest_first,
    )
    return as_page(page, convert.delivery_json, scope=cursor_scope)


@blueprint.get("/deliveries/<delivery_id>")
@requires("viewer")
def read_delivery(delivery_id: str) -> shapes.Delivery:
    """Get a delivery."""
    id_ = locate_delivery(delivery_id)
    with transaction() as conn:
        delivery = deliveries.get_delivery(conn, id_)
    return convert.delivery_json(delivery)


@blueprint.get("/deliveries/<delivery_id>/timeline")
@requires("viewer")
def read_timeline(delivery_id: str) -> shapes.Timeline:
    """Get a delivery's history and an explanation of its state."""
    id_ = locate_delivery(delivery_id)
    with transaction() as conn:
        story = timelines.read_story(conn, id_)
    return convert.timeline_json(story.timeline, story.explanation)


@blueprint.post("/deliveries/<delivery_id>/replay")
@requires("operator")
@accepts(shapes.Because)
def replay_delivery(delivery_id: str, body: dict[str, Any]) -> shapes.Delivery:
    """Send a waiting delivery now, or resend a finished one with a new set of attempts."""
    id_ = locate_delivery(delivery_id)
    with acting("delivery.replay", id_, asked=body) as (conn, actor):
        if g.actor.is_customer and deliveries.get_delivery(conn, id_).discarded_at:
            raise ConflictError(f"Delivery {id_} was discarded, so it cannot be sent again.")
        delivery = deliveries.replay_delivery(conn, id_, actor=actor, reason=body.get("reason"))
    return convert.delivery_json(delivery)


@blueprint.post("/deliveries/<delivery_id>/discard")
@requires("operator")
@accepts(shapes.Because)
def discard_delivery(delivery_id: str, body: dict[str, Any]) -> shapes.Delivery:
    """Discard a delivery. Nothing is deleted, but bulk replays skip it."""
    id_ = locate_delivery(delivery_id)
    with acting("delivery.discard", id_, asked=body) as (conn, actor):
        delivery = deliveries.discard_delivery(conn, id_, actor=actor, reason=body.get("reason"))
    return convert.delivery_json(delivery)


@blueprint.get("/deliveries/<delivery_id>/attempts/<number>")
@requires("viewer")
def read_attempt(delivery_id: str, number: str) -> shapes.Attempt:
    """Get an attempt's request, its trail rows and, for operators, the stored response."""
    id_, attempt = locate_delivery(delivery_id), read_attempt_number(number)
    response, fault = None, None
    with transaction() as conn:
        story = timelines.read_story(conn, id_, limit=1)
        rows = timelines.read_attempt(conn, id_, attempt)
        event = get_event(conn, story.delivery.event_id)
        if g.actor.role.may(Role.OPERATOR):
            response, fault = read_answer(id_, attempt)
    exchange = read_exchange(
        rows,
        attempt,
        delivery=story.delivery,
        event=event,
        subscription=story.about.subscription,
        response=response,
    )
    return {
        "delivery_id": str(id_),
        "attempt": attempt,
        "url": exchange.url,
        "ip": exchange.ip,
        "headers": list(exchange.headers),
        "steps": {step.name: step.ms for step in exchange.steps},
        "rows": [convert.row_json(row) for row in rows],
        "response": None if response is None else _response_json(response),
        "response_fault": fault,
    }


@blueprint.post("/deliveries/<delivery_id>/payload/reveal")
@requires("operator")
@accepts()
def reveal_payload(delivery_id: str, body: dict[str, object]) -> shapes.Payload:
    """Get the original payload. Access is first recorded in the audit log."""
    del body
    revealed = reveal(locate_delivery(delivery_id))
    return {
        "event_id": str(revealed.event.id),
        "event_type": revealed.event.event_type,
        "content_type": revealed.event.content_type,
        "bytes": len(revealed.payload),
        "sha256": hashlib.sha256(revealed.payload).hexdigest(),
        "payload_base64": base64.b64encode(revealed.payload).decode(),
    }


@blueprint.post("/deliveries/<delivery_id>/body/reveal")
@requires("operator")
@accepts()
def reveal_transformed_body(delivery_id: str, body: dict[str, object]) -> shapes.Body:
    """Get the body that a transformation made. Access is first recorded in the audit log.

    It is not found before the first attempt, without a transformation, or after an erasure.
    """
    del body
    return convert.body_json(reveal_body(locate_delivery(delivery_id)))


def _response_json(response: timelines.Response) -> shapes.Answer:
    return {
        "status": response.status,
        "headers": list(response.headers),
        "body_base64": base64.b64encode(response.body).decode(),
        "is_truncated": response.is_truncated,
    }


@blueprint.get("/dlq")
@requires("viewer")
@takes(shapes.DeadQuery)
def group_dead_letters() -> shapes.DeadGroups:
    """Group dead letters by subscription, error and status, excluding discarded ones."""
    scope = DeliveryFilter.from_params(request.args.to_dict(flat=False))
    groups = dead_letters.read_groups(for_actor(scope), timeout=PREVIEW_TIMEOUT)
    return convert.dead_groups_json(groups)


@blueprint.get("/search")
@requires("viewer")
@takes(shapes.SearchQuery)
def search() -> shapes.FoundThings:
    """Search by reference, or by id, idempotency key, tenant or name or a prefix of one."""
    text = check_line(request.args["q"], field="q", longest=LONGEST_TEXT)
    tenant = check_tenant(request.args["tenant"]) if "tenant" in request.args else None
    results = fleet.each(
        lambda: deliveries.find(connection(), text, keyring=runtime().keyring, tenant=tenant),
        fleet.nodes(tenant),
    )
    hits = deliveries.merge_results(results).hits
    return {"data": [convert.to_shape(shapes.Found, hit) for hit in hits]}
