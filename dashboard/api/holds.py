"""Holds, which stop the sending of some event types or of all."""

from typing import Any

from fencepost import operations as ops
from fencepost import shapes
from fencepost.dashboard.api.requests import accepts_json_body
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.shapes import convert


@blueprint.get("/holds")
@requires_role("viewer")
def list_holds() -> shapes.Holds:
    """List the standing holds. The audit log has the released ones."""
    return convert.holds_json(ops.holds.list_standing_holds(ctx))


@blueprint.post("/holds")
@requires_role("operator")
@accepts_json_body(shapes.NewHold)
def start_hold(body: dict[str, Any]) -> shapes.StartedHold:
    """Hold sending, while publishing goes on. Check `in_force` and `warnings`.

    While the hold stands, the same request returns it again, with current figures.
    """
    effect = ops.holds.start_hold(ctx, body.get("event_types"), body["reason"])
    return convert.started_hold_json(effect)


@blueprint.post("/holds/<hold_id>/release")
@requires_role("operator")
@accepts_json_body(shapes.HoldRelease)
def release_hold(hold_id: str, body: dict[str, Any]) -> shapes.Hold:
    """Release a hold, and send what no other hold covers. Releasing it again has no effect.

    Without `force`, the answer is 409 while a discard of its unsent events is incomplete.
    """
    id_ = parse_path_id(hold_id, "hold")
    return convert.hold_json(ops.holds.release_hold(ctx, id_, force=bool(body.get("force"))))
