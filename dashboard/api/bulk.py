"""Bulk replays: a draft with exact counts, then start, pause, resume, cancel."""

from __future__ import annotations

from typing import Any

from fencepost import objects, shapes
from fencepost.dashboard.acting import acting
from fencepost.dashboard.api.requests import accepts, takes
from fencepost.dashboard.api.responses import Created, Listed, as_page, location, read_positions
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires
from fencepost.dashboard.database import PREVIEW_TIMEOUT, transaction
from fencepost.dashboard.names import read_id
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.models import Discard, Replay
from fencepost.store import bulk


@blueprint.get("/replays")
@requires("viewer")
@takes(shapes.Window)
def list_replays() -> Listed[shapes.Replay]:
    """List replays, the newest first, without drafts."""
    window = read_positions("replays")
    with transaction() as conn:
        page = bulk.list_started(
            conn, Replay, limit=window.limit, after=window.after, before=window.before
        )
    return as_page(page, objects.replay_json, scope="replays")


@blueprint.post("/replays")
@requires("operator")
@accepts(shapes.ReplayDraft)
def draft_replay(body: dict[str, Any]) -> Created[shapes.DetailedReplay]:
    """Fix what would be sent again, and count it exactly; no delivery is touched."""
    scope = DeliveryFilter.from_json(body["filter"])
    with acting("replay.draft", asked=body, timeout=PREVIEW_TIMEOUT) as (conn, actor):
        draft = bulk.draft_replay(
            conn,
            scope,
            reason=body.get("reason"),
            rate=body.get("rate_per_second"),
            newest_first=bool(_is_newest_first(body)),
            actor=actor,
        )
        parts = bulk.list_parts(conn, draft.id)
    place = f"/api/v1/replays/{draft.id}"
    return objects.detailed_replay_json(draft, parts), 201, location(place)


@blueprint.get("/replays/<replay_id>")
@requires("viewer")
def read_replay(replay_id: str) -> shapes.DetailedReplay:
    """Give a replay, what came of it so far, and the subscriptions with the most of it."""
    wanted = read_id(replay_id, "replay")
    with transaction() as conn:
        found = bulk.get(conn, Replay, wanted)
        parts = bulk.list_parts(conn, wanted)
    return objects.detailed_replay_json(found, parts)


@blueprint.post("/replays/<replay_id>/start")
@requires("operator")
@accepts(shapes.ReplayStart)
def start_replay(replay_id: str, body: dict[str, Any]) -> shapes.Replay:
    """Start a draft; workers do the rest, and starting it again changes nothing."""
    wanted = read_id(replay_id, "replay")
    with acting("replay.start", wanted, asked=body) as (conn, actor):
        found = bulk.start_replay(
            conn,
            wanted,
            actor=actor,
            reason=body.get("reason"),
            rate=body.get("rate_per_second"),
            newest_first=_is_newest_first(body),
            confirm=body.get("confirm"),
        )
    return objects.replay_json(found)


@blueprint.post("/replays/<replay_id>/pause")
@requires("operator")
@accepts()
def pause_replay(replay_id: str, body: dict[str, Any]) -> shapes.Replay:
    """Stop requeueing; what is requeued already is sent."""
    return _move("pause", replay_id, body)


@blueprint.post("/replays/<replay_id>/resume")
@requires("operator")
@accepts()
def resume_replay(replay_id: str, body: dict[str, Any]) -> shapes.Replay:
    """Go on with a paused replay."""
    return _move("resume", replay_id, body)


@blueprint.post("/replays/<replay_id>/cancel")
@requires("operator")
@accepts()
def cancel_replay(replay_id: str, body: dict[str, Any]) -> shapes.Replay:
    """End a replay, or drop a draft."""
    return _move("cancel", replay_id, body)


def _is_newest_first(body: dict[str, Any]) -> bool | None:
    order = body.get("order")
    return None if order is None else order == "newest_first"


def _move(verb: bulk.Move, replay_id: str, body: dict[str, Any]) -> shapes.Replay:
    wanted = read_id(replay_id, "replay")
    with acting(f"replay.{verb}", wanted, asked=body) as (conn, actor):
        found = bulk.move(conn, Replay, wanted, verb, actor=actor)
    return objects.replay_json(found)


# Bulk discards: a draft with exact counts, then start, cancel.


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
        draft = bulk.draft_discard(conn, scope, reason=body.get("reason"), actor=actor)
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
