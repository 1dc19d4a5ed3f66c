"""``/discards``: drafting, confirming and following a bulk discard."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from flask import Blueprint, Response
from psycopg import Connection
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import requires
from fencepost.dashboard.ui import bulk_pages
from fencepost.dashboard.ui.htmx import render, render_region
from fencepost.models import Discard
from fencepost.store.sending import bulk

blueprint = Blueprint("discards", __name__)


@blueprint.post("/discards")
@requires("operator")
def draft() -> BaseResponse:
    """Create a draft and ask for confirmation."""
    return bulk_pages.draft(ops.bulk.draft_discard)


@blueprint.get("/discards/<discard_id>")
@requires("viewer")
def show(discard_id: str) -> Response:
    """Show a draft's confirmation form, or a discard's progress."""
    return _show(bulk_pages.find(Discard, discard_id))


@blueprint.get("/_f/discards/<discard_id>/progress")
@requires("viewer")
def progress(discard_id: str) -> Response:
    """Refresh the progress."""
    discard = bulk_pages.find(Discard, discard_id)
    return render_region("discards/show.html", "progress", version=discard, **_context(discard))


@blueprint.post("/discards/<discard_id>/start")
@requires("operator")
def start(discard_id: str) -> BaseResponse:
    """Start a drafted discard."""
    return bulk_pages.start(Discard, discard_id, _begin, _show)


@blueprint.get("/discards/<discard_id>/confirm/cancel")
@requires("operator")
def confirm_cancel(discard_id: str) -> Response:
    """Ask for confirmation before cancelling."""
    return bulk_pages.confirm_cancel(Discard, discard_id)


@blueprint.post("/discards/<discard_id>/cancel")
@requires("operator")
def cancel(discard_id: str) -> BaseResponse:
    """Cancel a discard. Deliveries that it already discarded are not restored."""
    return bulk_pages.move(Discard, discard_id, "cancel")


def _begin(discard: Discard, conn: Connection[Any], **given: Any) -> Discard:  # noqa: ANN401
    started: Discard = bulk.start(conn, Discard, discard.id, **given)
    return started


def _show(
    discard: Discard, *, faults: Mapping[str, str] | None = None, status: int = 200
) -> Response:
    if discard.state != "DRAFT":
        return render("discards/show.html", status=status, **_context(discard))
    return bulk_pages.ask(
        discard,
        faults=faults,
        status=status,
        effect="They will never be sent again, and bulk replays skip them. Nothing is deleted.",
        reasons="in progress, delivered or already discarded",
    )


def _context(discard: Discard) -> Mapping[str, object]:
    return {"discard": discard, "scope_in_words": bulk_pages.scope_in_words(discard)}
