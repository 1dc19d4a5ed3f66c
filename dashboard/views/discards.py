"""``/discards``: drafting, confirming and following a bulk discard."""

from collections.abc import Mapping

from flask import Blueprint, Response, request
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui import bulk_pages
from fencepost.dashboard.ui.filters import read_bulk_action_scope
from fencepost.dashboard.ui.htmx import render_block_or_304, render_page_or_fragment
from fencepost.dashboard.ui.replay_choice import read_choice
from fencepost.dashboard.ui.window import read_time_range
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.holds import split_types
from fencepost.errors import InvalidInputError
from fencepost.models import Discard

blueprint = Blueprint("discards", __name__)


@blueprint.post("/discards")
@requires_role("operator")
def draft() -> BaseResponse:
    """Draft a bulk discard and ask for confirmation."""
    if not request.form.get("unsent"):
        scope = read_bulk_action_scope(request.form)
        return bulk_pages.redirect_to_draft(ops.bulk.draft_discard(ctx, scope))
    try:
        since, until = read_time_range(request.form)
        types = split_types(" ".join(request.form.getlist("type")))
        params = {"type": types, "from": [since], "to": [until]}
        scope = DeliveryFilter.from_params(params, known_only=True)
        drafted = ops.bulk.draft_unsent_discard(ctx, scope)
    except InvalidInputError as error:
        faults = {error.field: str(error)}
        return render_page_or_fragment("discards/new.html", status=422, faults=faults)
    return bulk_pages.redirect_to_draft(drafted)


@blueprint.get("/discards/<discard_id>")
@requires_role("viewer")
def show(discard_id: str) -> Response:
    """Show a draft's confirmation form, or a discard's progress."""
    return _render_discard_page(bulk_pages.find_bulk_action(Discard, discard_id))


@blueprint.get("/_f/discards/<discard_id>/progress")
@requires_role("viewer")
def progress(discard_id: str) -> Response:
    """Refresh a bulk discard's progress."""
    discard = bulk_pages.find_bulk_action(Discard, discard_id)
    context = _discard_progress_context(discard)
    return render_block_or_304("discards/show.html", "progress", version=context, **context)


@blueprint.post("/discards/<discard_id>/start")
@requires_role("operator")
def start(discard_id: str) -> BaseResponse:
    """Start a drafted discard."""
    return bulk_pages.start_draft_from_form(Discard, discard_id, _render_discard_page)


@blueprint.get("/discards/<discard_id>/confirm/cancel")
@requires_role("operator")
def confirm_cancel(discard_id: str) -> Response:
    """Ask for confirmation before cancelling a bulk discard."""
    return bulk_pages.render_cancel_confirmation(Discard, discard_id)


@blueprint.post("/discards/<discard_id>/cancel")
@requires_role("operator")
def cancel(discard_id: str) -> BaseResponse:
    """Cancel a discard. Deliveries that it already discarded are not restored."""
    return bulk_pages.pause_resume_or_cancel(Discard, discard_id, "cancel")


def _render_discard_page(
    discard: Discard, *, faults: Mapping[str, str] | None = None, status: int = 200
) -> Response:
    if discard.state != "DRAFT":
        return render_page_or_fragment(
            "discards/show.html", status=status, **_discard_progress_context(discard)
        )
    return bulk_pages.render_draft_confirmation(
        read_choice(discard),
        faults=faults,
        status=status,
        effect="Only an operator who selects them can replay them. Nothing is deleted.",
        reasons="in progress, delivered or already discarded",
    )


def _discard_progress_context(discard: Discard) -> Mapping[str, object]:
    return {
        "discard": discard,
        "unsent": ops.bulk.read_unsent_counts(ctx, discard),
        "scope_in_words": bulk_pages.describe_covered_deliveries(discard),
    }
