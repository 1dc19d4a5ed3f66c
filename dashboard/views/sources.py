"""``/sources``: the databases whose outboxes are relayed, and the rows that were refused."""

from datetime import datetime
from typing import Any, Final, Literal

from flask import Blueprint, Response, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.htmx import (
    coalesce_identical_requests,
    redirect_after_post,
    render_block_or_304,
    render_page_or_fragment,
)
from fencepost.dashboard.ui.names import load_tenant_names, parse_path_id
from fencepost.errors import InvalidInputError
from fencepost.store.relay.refusals import RefusedRowSelection
from fencepost.store.rows import read_database_time

blueprint = Blueprint("sources", __name__)

_MAX_REFUSED_ROWS_SHOWN: Final = 100


@blueprint.get("/sources")
@requires_role("viewer")
def index() -> Response:
    """List the sources."""
    return render_page_or_fragment("sources/list.html", sources=ops.sources.list_all_sources(ctx))


@blueprint.get("/_f/sources")
@requires_role("viewer")
@coalesce_identical_requests
def refresh_table() -> Response:
    """Refresh the list of sources."""
    sources = ops.sources.list_all_sources(ctx)
    return render_block_or_304("sources/list.html", "table", version=sources, sources=sources)


@blueprint.get("/sources/<name>")
@requires_role("viewer")
def show(name: str) -> Response:
    """Show a source and its refused rows."""
    return render_page_or_fragment("sources/show.html", **_read_source_page_context(name))


@blueprint.get("/_f/sources/<name>")
@requires_role("viewer")
@coalesce_identical_requests
def refresh_page(name: str) -> Response:
    """Refresh a source's page."""
    context = _read_source_page_context(name)
    return render_block_or_304("sources/show.html", "source", version=context, **context)


def _read_source_page_context(name: str) -> dict[str, Any]:
    source = ops.sources.get_source_by_name(ctx, name)
    refusals = ops.sources.list_refused_rows(ctx, name, limit=_MAX_REFUSED_ROWS_SHOWN).rows
    load_tenant_names(row.tenant for row in refusals)
    return {"source": source, "refusals": refusals}


@blueprint.post("/sources/<name>/<any(pause, resume):verb>")
@requires_role("admin")
def set_paused(name: str, verb: str) -> BaseResponse:
    """Pause or resume a source."""
    ops.sources.pause_or_resume_source(ctx, name, is_paused=verb == "pause")
    return redirect_after_post(url_for(".show", name=name))


@blueprint.get("/sources/<name>/discard")
@requires_role("operator")
def confirm_discard(name: str) -> Response:
    """Ask for confirmation before discarding one refused row, or all current ones."""
    source = ops.sources.get_source_by_name(ctx, name)
    row = request.args.get("row")
    return render_page_or_fragment(
        "sources/discard.html",
        source=source,
        row_id=row and parse_path_id(row, "refused row"),
        until=read_database_time(ctx.conn).isoformat(),
    )


@blueprint.post("/sources/<name>/<any(retry, discard):verb>")
@requires_role("operator")
def retry_or_discard(name: str, verb: Literal["retry", "discard"]) -> BaseResponse:
    """Retry or discard one of a source's refused rows, or all of them."""
    row = request.form.get("row")
    selection = RefusedRowSelection(
        ids=[parse_path_id(row, "refused row")] if row else None, until=_read_refusal_cutoff_time()
    )
    if verb == "discard" and selection == RefusedRowSelection():
        raise InvalidInputError("until", "Confirm the discard on the source's page.")
    ops.sources.retry_or_discard_rows(ctx, name, verb, selection)
    return redirect_after_post(url_for(".show", name=name))


def _read_refusal_cutoff_time() -> datetime | None:
    text = request.form.get("until")
    try:
        return datetime.fromisoformat(text) if text else None
    except ValueError:
        raise InvalidInputError("until", "until must be a time in ISO 8601") from None
