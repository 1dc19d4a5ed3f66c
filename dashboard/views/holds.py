"""``/holds``: stopping the sending of event types, and releasing it."""

from typing import Final

from flask import Blueprint, Response, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.flashes import flash_warning
from fencepost.dashboard.ui.htmx import (
    redirect_after_post,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.layout import NavigationBarData
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.deliveries.holds import UNCONFIRMED_WARNING, split_types
from fencepost.deliveries.unsent import is_of_unsent
from fencepost.errors import InvalidInputError
from fencepost.models import Discard

blueprint = Blueprint("holds", __name__)

_MAX_DISCARDS_READ: Final = 100


@blueprint.get("/holds")
@requires_role("viewer")
def index() -> Response:
    """Show the standing holds, what waits for each, and what may still be sent."""
    rows = [
        (ops.holds.read_effect(ctx, hold), ops.holds.count_on_hold(ctx, hold))
        for hold in ops.holds.list_standing_holds(ctx)
    ]
    running = ops.bulk.list_running_actions(ctx, Discard, _MAX_DISCARDS_READ)
    discards = [each for each in running if is_of_unsent(each)]
    gaps = ops.holds.list_discard_gaps(ctx)
    return render_page_or_fragment("holds/list.html", rows=rows, discards=discards, gaps=gaps)


@blueprint.get("/_f/holds")
@requires_role("viewer")
def banner() -> Response:
    """Refresh the banner that every page has."""
    nav = NavigationBarData()
    return render_block_or_304("layout.html", "hold_banner", version=nav.holds, nav=nav)


@blueprint.get("/holds/new")
@requires_role("operator")
def new() -> Response:
    """Ask what to hold, and why."""
    return render_page_or_fragment("holds/new.html", faults=None)


@blueprint.post("/holds")
@requires_role("operator")
def start() -> BaseResponse:
    """Start a hold."""
    types = split_types(request.form.get("event_types", ""))
    try:
        effect = ops.holds.start_hold(ctx, types or None, request.form.get("reason", ""))
    except InvalidInputError as error:
        faults = {error.field: str(error)}
        return render_page_or_fragment("holds/new.html", status=422, faults=faults)
    if not effect.in_force:
        flash_warning(UNCONFIRMED_WARNING, tenant=None)
    return redirect_after_post(url_for(".index"))


@blueprint.get("/holds/discard")
@requires_role("operator")
def choose_unsent() -> Response:
    """Ask which unsent events to count for a discard."""
    hold_id = request.args.get("hold")
    hold = hold_id and ops.holds.get_hold(ctx, parse_path_id(hold_id, "hold"))
    return render_page_or_fragment("discards/new.html", faults=None, hold=hold)


@blueprint.get("/holds/<hold_id>/confirm/release")
@requires_role("operator")
def confirm_release(hold_id: str) -> Response:
    """Say what a release would send, and ask for confirmation."""
    hold = ops.holds.get_hold(ctx, parse_path_id(hold_id, "hold"))
    waiting = ops.holds.count_on_hold(ctx, hold)
    gaps = [] if hold.released_at else ops.holds.list_discard_gaps(ctx, hold)
    return render_page_or_fragment("holds/release.html", hold=hold, waiting=waiting, gaps=gaps)


@blueprint.post("/holds/<hold_id>/release")
@requires_role("operator")
def release(hold_id: str) -> BaseResponse:
    """Release a hold."""
    force = request.form.get("force") == "1"
    ops.holds.release_hold(ctx, parse_path_id(hold_id, "hold"), force=force)
    return redirect_after_post(url_for(".index"))
