"""The event catalogue."""

from http import HTTPStatus
from typing import Any
from urllib.parse import quote

from flask import request

from fencepost import operations as ops
from fencepost import shapes
from fencepost.catalogue import importing
from fencepost.dashboard.api.errors import ProblemError
from fencepost.dashboard.api.requests import (
    accepts_json_body,
    accepts_query_parameters,
    documents_raw_body,
    read_body,
)
from fencepost.dashboard.api.responses import CreatedResponse, NoContentResponse, location_header
from fencepost.dashboard.api.routes import blueprint
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.errors import InvalidInputError
from fencepost.shapes.convert import catalogue_entry_json, json_from_attributes
from fencepost.store.configuration import event_types


@blueprint.get("/event-types")
@requires_role("viewer")
def list_event_types() -> shapes.Listing[shapes.CatalogueEntry]:
    """List event types by group. Not paginated.

    Up to 1,000 types that were published but are not described come last, except for bound tokens.
    """
    entries = event_types.list_catalogue_entries(ctx.conn)
    data = [json_from_attributes(shapes.CatalogueEntry, each) for each in entries]
    return {"data": data, "next": None, "prev": None}


@blueprint.post("/event-types")
@requires_role("admin")
@accepts_json_body(shapes.NewEventType)
def add_event_type(body: dict[str, Any]) -> CreatedResponse[shapes.DetailedCatalogueEntry]:
    """Describe an event type."""
    added = ops.event_types.add_event_type(ctx, body)
    headers = location_header(f"/api/v1/event-types/{quote(added.name, safe='')}")
    return catalogue_entry_json(added), 201, headers


@blueprint.post("/event-types/import")
@requires_role("admin")
@accepts_query_parameters(shapes.ImportQuery)
@documents_raw_body(dict.fromkeys(("application/json", "application/yaml"), shapes.CatalogueFile))
def import_event_types() -> shapes.ImportResult:
    """Add or update all the types in a file of up to 16 MB, or none.

    Other types stay, and so does each field that the file does not mention.
    """
    flag = request.args.get("dry_run", "0")
    if flag not in {"0", "1", "false", "true"}:
        raise InvalidInputError("dry_run", "dry_run must be true or false")
    if request.mimetype == "multipart/form-data":
        message = "Send the file itself as the body, as curl --data-binary @FILE does."
        raise ProblemError(415, message, field="Content-Type")
    try:
        data = read_body(importing.MAX_IMPORT_FILE_BYTES)
    except ProblemError as error:
        if error.problem.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            raise ProblemError(413, importing.FILE_TOO_LARGE_MESSAGE, field="file") from None
        raise
    contents = importing.parse_event_types_file(
        data, validation=request.args.get("validation"), name_from=request.args.get("name_from")
    )
    result = ops.event_types.import_event_types(ctx, contents, dry_run=flag in {"1", "true"})
    return json_from_attributes(shapes.ImportResult, result)


@blueprint.get("/event-types/<type:event_type>")
@requires_role("viewer")
def read_event_type(event_type: str) -> shapes.DetailedCatalogueEntry:
    """Get an event type with its example and schema."""
    return catalogue_entry_json(event_types.get_catalogue_entry(ctx.conn, event_type))


@blueprint.patch("/event-types/<type:event_type>")
@requires_role("admin")
@accepts_json_body(shapes.EventTypeChange)
def update_event_type(event_type: str, body: dict[str, Any]) -> shapes.DetailedCatalogueEntry:
    """Change a described event type. Omitted fields are unchanged."""
    return catalogue_entry_json(ops.event_types.update_event_type(ctx, event_type, body))


@blueprint.delete("/event-types/<type:event_type>")
@requires_role("admin")
@accepts_json_body()
def remove_event_type(event_type: str, body: dict[str, Any]) -> NoContentResponse:
    """Forget an event type's description. Its events are still accepted and delivered.

    A private type is refused with 409, since removing it would open it to every tenant.
    """
    del body
    ops.event_types.remove_event_type(ctx, event_type)
    return "", 204
