"""Sources and their refused rows. Only the CLI can add a source or set its URL."""

from typing import Any, Literal

from flask import request

from fencepost import operations as ops
from fencepost import shapes
from fencepost.dashboard.api.requests import accepts_json_body, accepts_query_parameters
from fencepost.dashboard.api.responses import (
    ListResponse,
    decode_pagination_cursors,
    paginated_response,
)
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.ui.names import parse_path_id
from fencepost.errors import InvalidInputError
from fencepost.relay.rows import RefusalCode
from fencepost.shapes import convert


@blueprint.get("/sources")
@requires_role("viewer")
def list_sources() -> shapes.Sources:
    """List the databases whose outbox tables are relayed, with their backlog and lag."""
    return {"data": [convert.source_json(source) for source in ops.sources.list_all_sources(ctx)]}


@blueprint.get("/sources/<source>")
@requires_role("viewer")
def read_source(source: str) -> shapes.Source:
    """Get a source."""
    return convert.source_json(ops.sources.get_source_by_name(ctx, source))


@blueprint.post("/sources/<source>/pause")
@requires_role("admin")
@accepts_json_body()
def pause_source(source: str, body: dict[str, Any]) -> shapes.Source:
    """Stop relaying a source, and disconnect from it. Its rows wait."""
    del body
    return convert.source_json(ops.sources.pause_or_resume_source(ctx, source, is_paused=True))


@blueprint.post("/sources/<source>/resume")
@requires_role("admin")
@accepts_json_body()
def resume_source(source: str, body: dict[str, Any]) -> shapes.Source:
    """Go on relaying a source."""
    del body
    return convert.source_json(ops.sources.pause_or_resume_source(ctx, source, is_paused=False))


@blueprint.get("/sources/<source>/refused")
@requires_role("viewer")
@accepts_query_parameters(shapes.RefusedRowQuery)
def list_refused_rows(source: str) -> ListResponse[shapes.RefusedRow]:
    """List a source's rows that could not become events, newest first, without their content."""
    code = request.args.get("code")
    if code is not None and code not in set(RefusalCode):
        raise InvalidInputError("code", f"code must be one of: {', '.join(RefusalCode)}")
    scope = f"refused rows of {source} {code}"
    window = decode_pagination_cursors(scope)
    page = ops.sources.list_refused_rows(
        ctx, source, limit=window.limit, code=code, after=window.after, before=window.before
    )
    return paginated_response(page, convert.refused_row_json, scope=scope)


@blueprint.post("/sources/<source>/retry")
@requires_role("operator")
@accepts_json_body(shapes.RowChoice)
def retry_refused_rows(source: str, body: dict[str, Any]) -> shapes.ChosenRows:
    """Try refused rows again. Those that still fail stay refused."""
    return _retry_or_discard_rows(source, "retry", body)


@blueprint.post("/sources/<source>/discard")
@requires_role("operator")
@accepts_json_body(shapes.RowChoice)
def discard_refused_rows(source: str, body: dict[str, Any]) -> shapes.ChosenRows:
    """Delete refused rows for good."""
    return _retry_or_discard_rows(source, "discard", body)


def _retry_or_discard_rows(
    source: str, verb: Literal["retry", "discard"], body: dict[str, Any]
) -> shapes.ChosenRows:
    ids = [parse_path_id(text, "refused row") for text in body.get("ids", ())]
    choice = ops.sources.parse_refused_row_selection(
        ids, body.get("code"), select_all=body.get("all", False)
    )
    return {"count": ops.sources.retry_or_discard_rows(ctx, source, verb, choice)}
