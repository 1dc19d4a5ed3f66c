"""Deliveries: the list, one of them, its timeline, and what can be done to it."""

from __future__ import annotations

import base64
import hashlib
from typing import Any

from flask import g, request

from fencepost import objects, shapes
from fencepost.dashboard.acting import acting
from fencepost.dashboard.api.requests import accepts, takes
from fencepost.dashboard.api.responses import Listed, as_page, read_positions
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import Role, requires
from fencepost.dashboard.database import PREVIEW_TIMEOUT, transaction
from fencepost.dashboard.exchange import read_exchange
from fencepost.dashboard.names import read_attempt_number, read_id
from fencepost.dashboard.revealing import reveal
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.filters import LONGEST_TEXT, DeliveryFilter
from fencepost.errors import InvalidInputError, KeyUnavailableError, UndecryptableError
from fencepost.store import deliveries, timelines
from fencepost.store.backlog import read_groups
from fencepost.store.deliveries import look_up
from fencepost.store.events import get_event
from fencepost.store.timelines import read_story
from fencepost.text import check_line


@blueprint.get("/deliveries")
@requires("viewer")
@takes(shapes.DeliveryQuery)
def list_deliveries() -> Listed[shapes.Delivery]:
    """List deliveries by age; those of the DLQ alone by the moment at which they entered it.

    Where no index tells which ones match, a page may be short, or empty, and have a next one.
    """
    also = ("sort", "limit", "after", "before")
    scope = DeliveryFilter.from_params(request.args.to_dict(flat=False), also=also)
    order = request.args.get("sort", "newest")
    if order not in {"newest", "oldest"}:
        raise InvalidInputError("sort", "sort is newest or oldest")
    is_oldest_first = order == "oldest"
    mark = f"{scope.fingerprint()} {order}" if is_oldest_first else scope.fingerprint()
    window = read_positions(mark)
    with transaction() as conn:
        page = deliveries.list_deliveries(
            conn,
            scope,
            limit=window.limit,
            after=window.after,
            before=window.before,
            is_oldest_first=is_oldest_first,
        )
    return as_page(page, objects.delivery_json, scope=mark)


@blueprint.get("/deliveries/<delivery_id>")
@requires("viewer")
def read_delivery(delivery_id: str) -> shapes.Delivery:
    """Give one delivery."""
    wanted = read_id(delivery_id, "delivery")
    with transaction() as conn:
        found = deliveries.get_delivery(conn, wanted)
    return objects.delivery_json(found)


@blueprint.get("/deliveries/<delivery_id>/timeline")
@requires("viewer")
def read_timeline(delivery_id: str) -> shapes.Timeline:
    """Give the trail of a delivery, what it makes of the time, refused late writes, and why."""
    wanted = read_id(delivery_id, "delivery")
    with transaction() as conn:
        story = read_story(conn, wanted)
    return objects.timeline_json(story.timeline, story.explanation)


@blueprint.post("/deliveries/<delivery_id>/replay")
@requires("operator")
@accepts(shapes.Because)
def replay_delivery(delivery_id: str, body: dict[str, Any]) -> shapes.Delivery:
    """Send a delivery again: one that waits at once, one that is finished with a fresh budget."""
    wanted = read_id(delivery_id, "delivery")
    with acting("delivery.replay", wanted, asked=body) as (conn, actor):
        found = deliveries.replay_delivery(conn, wanted, actor=actor, reason=body.get("reason"))
    return objects.delivery_json(found)


@blueprint.post("/deliveries/<delivery_id>/discard")
@requires("operator")
@accepts(shapes.Because)
def discard_delivery(delivery_id: str, body: dict[str, Any]) -> shapes.Delivery:
    """Give a delivery up; nothing is deleted, and bulk replays pass over it."""
    wanted = read_id(delivery_id, "delivery")
    with acting("delivery.discard", wanted, asked=body) as (conn, actor):
        found = deliveries.discard_delivery(conn, wanted, actor=actor, reason=body.get("reason"))
    return objects.delivery_json(found)


# What went out and what came back: a delivery's payload, and one attempt at it.


@blueprint.get("/deliveries/<delivery_id>/attempts/<number>")
@requires("viewer")
def read_attempt(delivery_id: str, number: str) -> shapes.Attempt:
    """Give one attempt: its request, its rows of the trail and, to operators, the kept answer."""
    wanted, which = read_id(delivery_id, "delivery"), read_attempt_number(number)
    response, fault = None, None
    with transaction() as conn:
        story = read_story(conn, wanted, limit=1)
        rows = timelines.read_attempt(conn, wanted, which)
        event = get_event(conn, story.delivery.event_id)
        if g.actor.role.may(Role.OPERATOR):
            try:
                response = timelines.open_response(conn, runtime().endpoint_keyring, wanted, which)
            except (KeyUnavailableError, UndecryptableError) as error:
                fault = f"The answer cannot be opened: {error}."
    exchange = read_exchange(
        rows,
        which,
        delivery=story.delivery,
        event=event,
        subscription=story.about.subscription,
        response=response,
    )
    return {
        "delivery_id": str(wanted),
        "attempt": which,
        "url": exchange.url,
        "ip": exchange.ip,
        "headers": list(exchange.headers),
        "steps": {step.name: step.ms for step in exchange.steps},
        "rows": [objects.row_json(row) for row in rows],
        "response": None if response is None else _response_json(response),
        "response_fault": fault,
    }


@blueprint.post("/deliveries/<delivery_id>/payload/reveal")
@requires("operator")
@accepts()
def reveal_payload(delivery_id: str, body: dict[str, object]) -> shapes.Payload:
    """Give the payload exactly as it was published; who asked is in the log of actions first."""
    del body
    found = reveal(read_id(delivery_id, "delivery"))
    return {
        "event_id": str(found.event.id),
        "event_type": found.event.event_type,
        "content_type": found.event.content_type,
        "bytes": len(found.payload),
        "sha256": hashlib.sha256(found.payload).hexdigest(),
        "payload_base64": base64.b64encode(found.payload).decode(),
    }


def _response_json(response: timelines.Response) -> shapes.Answer:
    return {
        "status": response.status,
        "headers": list(response.headers),
        "body_base64": base64.b64encode(response.body).decode(),
        "is_truncated": response.is_truncated,
    }


# Where to begin: what the dead letters died of, and what an id or a name belongs to.


@blueprint.get("/dlq")
@requires("viewer")
@takes(shapes.DeadQuery)
def group_dead_letters() -> shapes.DeadGroups:
    """Group the dead letters that nobody gave up by subscription, error and status."""
    scope = DeliveryFilter.from_params(request.args.to_dict(flat=False))
    with transaction(timeout=PREVIEW_TIMEOUT) as conn:
        found = read_groups(conn, scope)
    return objects.dead_groups_json(found)


@blueprint.get("/search")
@requires("viewer")
@takes(shapes.SearchQuery)
def search() -> shapes.FoundThings:
    """Find things by id, idempotency key or name, or by how one of them begins."""
    text = check_line(request.args["q"], field="q", longest=LONGEST_TEXT)
    with transaction() as conn:
        found = look_up(conn, text)
    return {
        "data": [
            {
                "kind": each.kind,
                "id": each.id,
                "label": each.label,
                "at": objects.moment(each.at),
            }
            for each in found
        ]
    }
