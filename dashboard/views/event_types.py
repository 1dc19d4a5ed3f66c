"""``/event-types``: the catalogue. Form URLs contain ``~``, so they cannot collide with a type."""

from collections.abc import Mapping
from typing import Final

from flask import Blueprint, Response, request, url_for
from werkzeug.exceptions import RequestEntityTooLarge
from werkzeug.wrappers import Response as BaseResponse

from fencepost import operations as ops
from fencepost.catalogue import importing, written_json
from fencepost.catalogue.entries import EventType, example_mismatch_warning
from fencepost.catalogue.importing.parsing import parse_json_or_yaml
from fencepost.dashboard.auth import requires_role
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.models import db
from fencepost.dashboard.ui import kept_files
from fencepost.dashboard.ui.errors import error_page_response, http_status_for_error
from fencepost.dashboard.ui.htmx import redirect_after_post, render_page_or_fragment
from fencepost.dashboard.ui.refusals import REFUSALS, faults_of
from fencepost.dashboard.ui.stale_forms import original_value_hashes, refuse_stale_form
from fencepost.errors import ConflictError, InvalidInputError
from fencepost.store.configuration import event_types, subscribers

blueprint = Blueprint("event_types", __name__)

_ROWS_PER_PAGE: Final = 100
_SUBSCRIBERS_PER_PAGE: Final = 25
_MAX_UPLOAD_READ_BYTES: Final = importing.MAX_IMPORT_FILE_BYTES + 4_000_000
"""Read a little more than an import accepts: a browser may show no error for an aborted upload."""


@blueprint.url_value_preprocessor
def _allow_large_forms(_endpoint: object, _values: object) -> None:
    """Raise the request size limits before the CSRF check parses the form."""
    request.max_content_length = request.max_form_memory_size = _MAX_UPLOAD_READ_BYTES


@blueprint.errorhandler(RequestEntityTooLarge)
def _too_large(_error: Exception) -> Response:
    return error_page_response(413, importing.FILE_TOO_LARGE_MESSAGE)


@blueprint.get("/event-types")
@requires_role("viewer")
def index() -> Response:
    """List the event types by group, with the undescribed ones first."""
    search_text = request.args.get("find", "").strip()
    entries = [
        each
        for each in event_types.list_catalogue_entries(ctx.conn)
        if search_text.casefold() in f"{each.name} {each.group} {each.description}".casefold()
    ]
    entries.sort(key=lambda each: each.described)
    pages = -(-len(entries) // _ROWS_PER_PAGE)
    page = max(1, min(request.args.get("page", 1, type=int), pages))
    rows = entries[(page - 1) * _ROWS_PER_PAGE : page * _ROWS_PER_PAGE]
    return render_page_or_fragment(
        "event_types/list.html",
        rows=rows,
        subscribers=subscribers.count_subscribers(ctx.conn, (each.name for each in rows)),
        total=len(entries),
        page=page,
        pages=pages,
        wanted=search_text,
    )


@blueprint.get("/event-types/<path:event_type>")
@requires_role("viewer")
def show(event_type: str) -> Response:
    """Show one event type, with its subscribers and the events that did not match its schema."""
    entry = event_types.get_catalogue_entry(ctx.conn, event_type)
    total = subscribers.count_subscribers(ctx.conn, [entry.name])[entry.name]
    pages = -(-total // _SUBSCRIBERS_PER_PAGE)
    page = max(1, min(request.args.get("page", 1, type=int), pages))
    offset = (page - 1) * _SUBSCRIBERS_PER_PAGE
    return render_page_or_fragment(
        "event_types/show.html",
        entry=entry,
        subscribers=subscribers.list_subscribers(
            ctx.conn, entry.name, offset=offset, limit=_SUBSCRIBERS_PER_PAGE
        ),
        total=total,
        page=page,
        pages=pages,
        texts=_event_type_to_form_values(entry),
        problem=example_mismatch_warning(entry.example, entry.schema),
    )


@blueprint.get("/event-types/~new")
@requires_role("admin")
def new() -> Response:
    """Show the form that adds an event type to the catalogue."""
    return render_page_or_fragment(
        "event_types/form.html",
        form=_event_type_to_form_values(EventType(request.args.get("name", ""))),
    )


@blueprint.get("/event-types/<path:event_type>/~edit")
@requires_role("admin")
def edit(event_type: str) -> Response:
    """Show the form that edits an event type."""
    form = _event_type_to_form_values(event_types.get_event_type(ctx.conn, event_type))
    return render_page_or_fragment(
        "event_types/form.html", form=form, existing=event_type, was=original_value_hashes(form)
    )


@blueprint.post("/event-types")
@requires_role("admin")
def add() -> BaseResponse:
    """Add an event type to the catalogue."""
    name = request.form.get("name", "").strip()
    try:
        ops.event_types.add_event_type(ctx, {"name": name, **_parse_submitted_fields()})
    except REFUSALS as error:
        return _render_form_with_error(error, None)
    return redirect_after_post(url_for(".show", event_type=name))


@blueprint.post("/event-types/<path:event_type>/update")
@requires_role("admin")
def save_changes(event_type: str) -> BaseResponse:
    """Save the changes to an event type."""
    try:
        ops.event_types.update_event_type(ctx, event_type, _parse_unless_stale)
    except REFUSALS as error:
        return _render_form_with_error(error, event_type)
    return redirect_after_post(url_for(".show", event_type=event_type))


@blueprint.get("/event-types/<path:event_type>/~remove")
@requires_role("admin")
def confirm_removal(event_type: str) -> Response:
    """Ask for confirmation before removing an event type."""
    entry = event_types.get_event_type(ctx.conn, event_type)
    event_types.refuse_removal_if_private(entry)
    return render_page_or_fragment("event_types/confirm.html", name=entry.name)


@blueprint.post("/event-types/<path:event_type>/remove")
@requires_role("admin")
def remove(event_type: str) -> BaseResponse:
    """Remove a type from the catalogue."""
    ops.event_types.remove_event_type(ctx, event_type)
    return redirect_after_post(url_for(".index"))


@blueprint.get("/event-types/~import")
@requires_role("admin")
def choose_file() -> Response:
    """Show the form that imports event types from a file."""
    return render_page_or_fragment("event_types/import.html")


@blueprint.post("/event-types/import")
@requires_role("admin")
def import_file() -> Response:
    """Import event types from a file, or in a dry run show what would change."""
    file = kept_files.read_chosen_file(importing.MAX_IMPORT_FILE_BYTES)
    db.session.close()  # do not hold a database connection while the file is parsed
    try:
        contents = importing.parse_event_types_file(
            file.data,
            validation=request.form.get("validation") or None,
            name_from=request.form.get("name_from", "").strip(),
        )
        dry_run = "dry_run" in request.form
        result = ops.event_types.import_event_types(ctx, contents, dry_run=dry_run)
    except InvalidInputError as error:
        return render_page_or_fragment(
            "event_types/import.html", status=422, faults={"file": str(error)}, file=file
        )
    return render_page_or_fragment("event_types/import.html", result=result, file=file)


def _event_type_to_form_values(event_type: EventType) -> Mapping[str, str]:
    """Return an event type's fields as the text of its form's inputs."""
    text_fields = ("name", "description", "group", "label", "validation", "feature")
    texts = {field: getattr(event_type, field) or "" for field in text_fields}
    for flag in ("deprecated", "internal"):
        texts[flag] = "1" if getattr(event_type, flag) else ""
    for field, value in (("example", event_type.example), ("schema", event_type.schema)):
        texts[field] = "" if value is None else written_json.pretty(value)
    return texts


def _parse_unless_stale(saved: EventType) -> dict[str, object]:
    refuse_stale_form(_event_type_to_form_values(saved))
    return _parse_submitted_fields()


def _parse_submitted_fields() -> dict[str, object]:
    form = request.form
    fields: dict[str, object] = {
        "description": form.get("description", ""),
        "group": form.get("group", "").strip(),
        "label": form.get("label", "").strip(),
        "validation": form.get("validation", "off"),
        "deprecated": "deprecated" in form,
        "internal": "internal" in form,
        "feature": form.get("feature", "").strip() or None,
    }
    for field in ("example", "schema"):
        try:
            fields[field] = parse_json_or_yaml(form.get(field, ""))
        except ValueError as error:
            raise InvalidInputError(field, f"{field}: {error}") from None
    return fields


def _render_form_with_error(
    error: InvalidInputError | ConflictError, existing: str | None
) -> Response:
    return render_page_or_fragment(
        "event_types/form.html",
        status=http_status_for_error(error),
        form=request.form,
        existing=existing,
        was=request.form.get("was", ""),
        faults=faults_of(error, otherwise="name"),
    )
