"""``/discards``: what would be given up, counted exactly; the question; the progress."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from flask import Blueprint, Response
from psycopg import Connection
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard import bulk_pages
from fencepost.dashboard.auth import requires
from fencepost.dashboard.htmx import render, render_region
from fencepost.deliveries.models import Discard
from fencepost.store import bulk

blueprint = Blueprint("discards", __name__)


@blueprint.post("/discards")
@requires("operator")
def draft() -> BaseResponse:
    """Fix what would be given up, count it exactly, and ask."""
    return bulk_pages.draft(bulk.draft_discard)


@blueprint.get("/discards/<discard_id>")
@requires("viewer")
def show(discard_id: str) -> Response:
    """Show a draft's question, or a discard's progress."""
    return _show(bulk_pages.find(Discard, discard_id))


@blueprint.get("/_f/discards/<discard_id>/progress")
@requires("viewer")
def progress(discard_id: str) -> Response:
    """Refresh the progress."""
    found = bulk_pages.find(Discard, discard_id)
    return render_region("discards/show.html", "progress", version=found, **_context(found))


@blueprint.post("/discards/<discard_id>/start")
@requires("operator")
def start(discard_id: str) -> BaseResponse:
    """Start it: what is given up is the draft's scope, whatever the form says."""
    return bulk_pages.start(Discard, discard_id, _begin, _show)


@blueprint.get("/discards/<discard_id>/confirm/cancel")
@requires("operator")
def confirm_cancel(discard_id: str) -> Response:
    """Ask before a discard is ended."""
    return bulk_pages.confirm_cancel(Discard, discard_id)


@blueprint.post("/discards/<discard_id>/cancel")
@requires("operator")
def cancel(discard_id: str) -> BaseResponse:
    """End it: what is given up already stays so."""
    return bulk_pages.move(Discard, discard_id, "cancel")


def _begin(conn: Connection[Any], found: Discard, **given: Any) -> Discard:  # noqa: ANN401
    return bulk.start(conn, Discard, found.id, **given)


def _show(
    found: Discard, *, faults: Mapping[str, str] | None = None, status: int = 200
) -> Response:
    if found.state != "DRAFT":
        return render("discards/show.html", status=status, **_context(found))
    return bulk_pages.ask(
        found,
        faults=faults,
        status=status,
        effect="They are given up for good: nothing is deleted, and bulk replays pass over them.",
        reasons="on their way, delivered, or discarded already",
    )


def _context(found: Discard) -> Mapping[str, object]:
    return {"discard": found, "scope_in_words": bulk_pages.scope_in_words(found)}
