"""Bulk discards: a draft with exact counts, then start, cancel."""

from __future__ import annotations

from typing import Any

from dashboard.api.acting import acting
from dashboard.api.answers import Created, Listed, location
from dashboard.api.fields import accepts
from dashboard.api.pages import as_page, read_positions
from dashboard.api.parameters import takes
from dashboard.api.routes import blueprint
from dashboard.database import PREVIEW_TIMEOUT, transaction
from dashboard.ids import read_id
from dashboard.roles import requires
from fencepost import objects, shapes
from fencepost.filters import DeliveryFilter
from fencepost.records import Discard
from fencepost.store import bulk, discards


@blueprint.get("/discards")
@requires("viewer")
@takes(shapes.Window)
def list_discards() -> Listed[shapes.Discard]:
    """List discards, the newest first, without drafts."""
    window = read_positions("discards")
    with transaction() as conn:
        page = bulk.list_started(
            conn, Discard, limit=window.limit, after=window.after, before=window.before
        )
    return as_page(page, objects.discard_json, scope="discards")


@blueprint.post("/discards")
@requires("operator")
@accepts(shapes.Draft)
def draft_discard(body: dict[str, Any]) -> Created[shapes.Discard]:
    """Fix what would be given up, and count it exactly; no delivery is touched."""
    scope = DeliveryFilter.from_json(body["filter"])
    with acting("discard.draft", asked=body, timeout=PREVIEW_TIMEOUT) as (conn, actor):
        draft = discards.draft_discard(conn, scope, reason=body.get("reason"), actor=actor)
    return objects.discard_json(draft), 201, location(f"/api/v1/discards/{draft.id}")


@blueprint.get("/discards/<discard_id>")
@requires("viewer")
def read_discard(discard_id: str) -> shapes.Discard:
    """Give a discard as it stands."""
    wanted = read_id(discard_id, "discard")
    with transaction() as conn:
        found = bulk.get(conn, Discard, wanted)
    return objects.discard_json(found)


@blueprint.post("/discards/<discard_id>/start")
@requires("operator")
@accepts(shapes.Start)
def start_discard(discard_id: str, body: dict[str, Any]) -> shapes.Discard:
    """Start a draft; workers do the rest, and starting it again changes nothing."""
    wanted = read_id(discard_id, "discard")
    with acting("discard.start", wanted, asked=body) as (conn, actor):
        found = bulk.start(
            conn,
            Discard,
            wanted,
            actor=actor,
            reason=body.get("reason"),
            confirm=body.get("confirm"),
        )
    return objects.discard_json(found)


@blueprint.post("/discards/<discard_id>/cancel")
@requires("operator")
@accepts()
def cancel_discard(discard_id: str, body: dict[str, Any]) -> shapes.Discard:
    """Drop a draft, or end a discard; what is given up already stays so."""
    wanted = read_id(discard_id, "discard")
    with acting("discard.cancel", wanted, asked=body) as (conn, actor):
        found = bulk.move(conn, Discard, wanted, "cancel", actor=actor)
    return objects.discard_json(found)
