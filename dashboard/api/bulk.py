"""Bulk replays, backfills and discards. Create a draft, check its counts, then start it."""

from typing import Any

from fencepost import operations as ops
from fencepost import shapes
from fencepost.dashboard.api.requests import accepts_json_body, accepts_query_parameters
from fencepost.dashboard.api.responses import (
    CreatedResponse,
    ListResponse,
    decode_pagination_cursors,
    location_header,
    paginated_response,
)
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.models import Discard, Replay
from fencepost.shapes import convert
from fencepost.store.sending import bulk


@blueprint.get("/replays")
@requires_role("viewer")
@accepts_query_parameters(shapes.Window)
def list_replays() -> ListResponse[shapes.Replay]:
    """List replays, newest first, without drafts."""
    window = decode_pagination_cursors("replays")
    page = ops.bulk.list_started_actions(
        ctx, Replay, limit=window.limit, after=window.after, before=window.before
    )
    return paginated_response(page, convert.bulk_replay_json, scope="replays")


@blueprint.post("/replays")
@requires_role("operator")
@accepts_json_body(shapes.ReplayDraft)
def draft_replay(body: dict[str, Any]) -> CreatedResponse[shapes.DetailedReplay]:
    """Draft a replay and count its deliveries without changing them."""
    scope = DeliveryFilter.from_json(body["filter"])
    draft = ops.bulk.draft_replay(
        ctx,
        ops.deliveries.fill_derived_filter_fields(ctx, scope),
        reason=body.get("reason"),
        rate=body.get("rate_per_second"),
        newest_first=bool(_is_newest_first(body)),
    )
    return _created_draft_response(draft)


@blueprint.post("/replays/<replay_id>/redraft")
@requires_role("operator")
@accepts_json_body()
def redraft_replay(replay_id: str, body: dict[str, Any]) -> CreatedResponse[shapes.DetailedReplay]:
    """Draft the deliveries that a cancelled or failed replay did not reach, on the same terms."""
    del body
    return _created_draft_response(
        ops.bulk.draft_rest_of_replay(ctx, parse_path_id(replay_id, "replay"))
    )


def _created_draft_response(draft: Replay) -> CreatedResponse[shapes.DetailedReplay]:
    document = convert.detailed_replay_json(draft, ops.bulk.list_replay_parts(ctx, draft))
    return document, 201, location_header(f"/api/v1/replays/{draft.id}")


@blueprint.post("/subscriptions/<subscription_id>/backfill")
@requires_role("operator")
@accepts_json_body(shapes.Backfill)
def draft_backfill(
    subscription_id: str, body: dict[str, Any]
) -> CreatedResponse[shapes.DetailedReplay]:
    """Draft a replay of the events that a subscription missed.

    These are the retained events that it would get today but has no delivery for. Check
    `eligible`, then start the replay.
    """
    id_ = parse_path_id(subscription_id, "subscription")
    draft = ops.bulk.draft_backfill(
        ctx,
        id_,
        since=bulk.parse_past_time(current_request_connection(), "since", body["since"]),
        until=bulk.parse_past_time(current_request_connection(), "until", body.get("until", "-0s")),
        reason=body.get("reason"),
        rate=body.get("rate_per_second"),
    )
    return _created_draft_response(draft)


@blueprint.get("/replays/<replay_id>")
@requires_role("viewer")
def read_replay(replay_id: str) -> shapes.DetailedReplay:
    """Get a replay, its progress, its subscriptions and why deliveries failed again."""
    replay = ops.bulk.get_action(ctx, Replay, parse_path_id(replay_id, "replay"))
    parts = ops.bulk.list_replay_parts(ctx, replay)
    return convert.detailed_replay_json(replay, parts, ops.bulk.count_replay_failures(ctx, replay))


@blueprint.post("/replays/<replay_id>/start")
@requires_role("operator")
@accepts_json_body(shapes.ReplayStart)
def start_replay(replay_id: str, body: dict[str, Any]) -> shapes.Replay:
    """Start a drafted replay. Starting it again has no effect."""
    id_ = parse_path_id(replay_id, "replay")
    terms = {
        "reason": body.get("reason"),
        "rate": body.get("rate_per_second"),
        "newest_first": _is_newest_first(body),
        "confirm": body.get("confirm"),
    }
    (started,) = ops.bulk.start_drafts(ctx, Replay, {id_: terms}, asked=body)
    return convert.bulk_replay_json(started)


@blueprint.post("/replays/<replay_id>/pause")
@requires_role("operator")
@accepts_json_body()
def pause_replay(replay_id: str, body: dict[str, Any]) -> shapes.Replay:
    """Pause a replay. Sending stops within ten seconds, apart from open requests."""
    return _change_replay_state("pause", replay_id, body)


@blueprint.post("/replays/<replay_id>/resume")
@requires_role("operator")
@accepts_json_body()
def resume_replay(replay_id: str, body: dict[str, Any]) -> shapes.Replay:
    """Resume a paused replay, or the subscriptions for which it has paused itself."""
    return _change_replay_state("resume", replay_id, body)


@blueprint.post("/replays/<replay_id>/cancel")
@requires_role("operator")
@accepts_json_body()
def cancel_replay(replay_id: str, body: dict[str, Any]) -> shapes.Replay:
    """Cancel a replay or its draft. What it has not sent stays as it was."""
    return _change_replay_state("cancel", replay_id, body)


def _is_newest_first(body: dict[str, Any]) -> bool | None:
    order = body.get("order")
    return None if order is None else order == "newest_first"


def _change_replay_state(
    verb: bulk.PauseResumeOrCancel, replay_id: str, body: dict[str, Any]
) -> shapes.Replay:
    id_ = parse_path_id(replay_id, "replay")
    return convert.bulk_replay_json(
        ops.bulk.change_action_state(ctx, Replay, id_, verb, asked=body)
    )


@blueprint.get("/discards")
@requires_role("viewer")
@accepts_query_parameters(shapes.Window)
def list_discards() -> ListResponse[shapes.Discard]:
    """List discards, newest first, without drafts."""
    window = decode_pagination_cursors("discards")
    page = ops.bulk.list_started_actions(
        ctx, Discard, limit=window.limit, after=window.after, before=window.before
    )
    return paginated_response(page, _discard_json, scope="discards")


@blueprint.post("/discards")
@requires_role("operator")
@accepts_json_body(shapes.DiscardDraft)
def draft_discard(body: dict[str, Any]) -> CreatedResponse[shapes.Discard]:
    """Draft a discard and count its deliveries without changing them."""
    scope = DeliveryFilter.from_json(body["filter"])
    make = ops.bulk.draft_unsent_discard if body.get("unsent") else ops.bulk.draft_discard
    draft = make(
        ctx, ops.deliveries.fill_derived_filter_fields(ctx, scope), reason=body.get("reason")
    )
    return _discard_json(draft), 201, location_header(f"/api/v1/discards/{draft.id}")


@blueprint.get("/discards/<discard_id>")
@requires_role("viewer")
def read_discard(discard_id: str) -> shapes.Discard:
    """Get a discard and its progress."""
    return _discard_json(ops.bulk.get_action(ctx, Discard, parse_path_id(discard_id, "discard")))


@blueprint.post("/discards/<discard_id>/start")
@requires_role("operator")
@accepts_json_body(shapes.DiscardStart)
def start_discard(discard_id: str, body: dict[str, Any]) -> shapes.Discard:
    """Start a drafted discard. Starting it again has no effect."""
    id_ = parse_path_id(discard_id, "discard")
    terms = {"reason": body.get("reason"), "confirm": body.get("confirm")}
    (started,) = ops.bulk.start_drafts(ctx, Discard, {id_: terms}, asked=body)
    return _discard_json(started)


@blueprint.post("/discards/<discard_id>/cancel")
@requires_role("operator")
@accepts_json_body()
def cancel_discard(discard_id: str, body: dict[str, Any]) -> shapes.Discard:
    """Cancel a discard or its draft. Deliveries already discarded stay discarded."""
    id_ = parse_path_id(discard_id, "discard")
    return _discard_json(ops.bulk.change_action_state(ctx, Discard, id_, "cancel", asked=body))


def _discard_json(discard: Discard) -> shapes.Discard:
    return convert.bulk_discard_json(discard, ops.bulk.read_unsent_counts(ctx, discard))
