"""``fencepost event-type``: import, inspect and change the event catalogue."""

import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import BinaryIO

import click

from fencepost import operations as ops
from fencepost import shapes
from fencepost.catalogue import importing, written_json
from fencepost.catalogue.entries import VALIDATION_MODES, EventTypeWithUsage
from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import open_session, open_snapshot_session
from fencepost.cli.terminal import (
    combine_options,
    json_option,
    print_json,
    print_name_value_lines,
    print_table,
    print_to_stderr,
    require_typed_confirmation,
    yes_option,
)
from fencepost.shapes.convert import catalogue_entry_json, json_from_attributes
from fencepost.store.configuration import event_types as store
from fencepost.text import escape_multiline_text, escape_to_one_line

_EVENT_TYPE_ARGUMENT = click.argument("name")
_VALIDATION_MODE_OPTION = click.option(
    "--validation",
    type=click.Choice(VALIDATION_MODES),
    help="What happens to a payload that breaks its type's schema.",
)
_FIELD_OPTIONS = combine_options(
    _VALIDATION_MODE_OPTION,
    click.option("--description", help="When it is sent, for your customers."),
    click.option("--group", help="The heading that it is listed under."),
    click.option("--label", help="What a header template's {event.label} says for it."),
    click.option("--deprecated/--no-deprecated", default=None, help="Advise against subscribing."),
    click.option("--internal/--no-internal", default=None, help="No tenant sees or receives it."),
    click.option("--feature", metavar="NAME|none", help="Only tenants with this feature do."),
)


@click.group("event-type", cls=GroupWithExamples)
def event_type_command() -> None:
    """Manage the catalogue of event types."""


@event_type_command.command(
    "import",
    examples=(
        "fencepost event-type import openapi.yaml --dry-run",
        "fencepost event-type import events.yaml --validation note",
    ),
)
@click.argument("file", type=click.File("rb"))
@_VALIDATION_MODE_OPTION
@click.option("--name-from", metavar="FIELD", help="Name types after this field of their payloads.")
@click.option("--dry-run", is_flag=True, help="Show what would change, and save nothing.")
@json_option
def import_(
    file: BinaryIO, validation: str | None, name_from: str | None, *, dry_run: bool, as_json: bool
) -> None:
    """Add or update all the types in a file, or none.

    Other types stay, and so does each field that the file does not mention.

    FILE, or - for stdin, is YAML or JSON of up to 16 MB: OpenAPI 3, AsyncAPI 2 or 3, or:

    \b
      event_types:
        - name: invoice.paid
          description: An invoice was paid in full.
          group: Billing
          example: {invoice: 7}
          schema: {type: object, required: [invoice]}
          validation: note
          deprecated: false
          internal: false
          feature: beta-exports
    """  # noqa: D301 - click's mark for a block that it must not wrap
    name = str(getattr(file, "name", ""))
    contents = importing.parse_event_types_file(
        file.read(importing.MAX_IMPORT_FILE_BYTES + 1),
        validation=validation,
        name_from=name_from,
        path=Path(name) if Path(name).is_file() else None,
    )
    with open_session() as db:
        result = ops.event_types.import_event_types(db, contents, dry_run=dry_run)
    if as_json:
        print_json(json_from_attributes(shapes.ImportResult, result))
        return
    for name in result.added:
        click.echo(f"+ {name}")
    for name, fields in result.changed_fields.items():
        click.echo(f"~ {name}: {', '.join(fields)}")
    for warning in result.warnings:
        print_to_stderr(f"warning: {escape_to_one_line(warning)}")
    click.echo(result)


@event_type_command.command("list", examples=("fencepost event-type list",))
@json_option
def list_(*, as_json: bool) -> None:
    """List the described types by group, and then those that were only published."""
    with open_snapshot_session() as db:
        entries = store.list_catalogue_entries(db.conn)
    if as_json:
        data = [json_from_attributes(shapes.CatalogueEntry, each) for each in entries]
        print_json({"data": data, "next": None, "prev": None})
        return
    print_table(
        ("name", "group", "validation", "last published", "description"),
        [
            (
                each.name,
                each.group or None,
                each.validation,
                each.last_published_at,
                _short_summary_with_tags(each),
            )
            for each in entries
        ],
    )


def _short_summary_with_tags(entry: EventTypeWithUsage) -> str:
    marks = {"deprecated": entry.deprecated, "internal": entry.internal}
    marks[f"feature {entry.feature}"] = entry.feature is not None
    mark = "".join(f"({name}) " for name, is_set in marks.items() if is_set)
    return (
        textwrap.shorten(mark + entry.short_description, 80)
        if entry.described
        else "(not described)"
    )


@event_type_command.command("show", examples=("fencepost event-type show invoice.paid",))
@_EVENT_TYPE_ARGUMENT
@json_option
def show(name: str, *, as_json: bool) -> None:
    """Show a type with its example and schema."""
    with open_snapshot_session() as db:
        entry = store.get_catalogue_entry(db.conn, name)
    _print_event_type(entry, as_json=as_json)
    for field, value in (("example", entry.example), ("schema", entry.schema)):
        if value is not None and not as_json:
            click.echo(f"\n{field}")
            print_json(value, dumps=written_json.dumps)
    if entry.findings and not as_json:
        click.echo()
        rows = [(each.event_id, each.created_at, each.message) for each in entry.findings]
        print_table(("event", "found", "mismatch"), rows)


@event_type_command.command(
    "add", examples=("fencepost event-type add invoice.paid --description 'An invoice was paid.'",)
)
@combine_options(_EVENT_TYPE_ARGUMENT, _FIELD_OPTIONS, json_option)
def add(*, as_json: bool, **options: object) -> None:
    """Describe a type. Import a file to give it an example or a schema."""
    with open_session() as db:
        entry = ops.event_types.add_event_type(db, _fields_from_options(options))
    _print_event_type(entry, as_json=as_json)


@event_type_command.command(
    "edit", examples=("fencepost event-type edit invoice.paid --validation refuse",)
)
@combine_options(_EVENT_TYPE_ARGUMENT, _FIELD_OPTIONS, json_option)
def edit(name: str, *, as_json: bool, **options: object) -> None:
    """Change a described type. Import a file to change its example or schema."""
    with open_session() as db:
        entry = ops.event_types.update_event_type(db, name, _fields_from_options(options))
    _print_event_type(entry, as_json=as_json)


def _fields_from_options(options: Mapping[str, object]) -> dict[str, object]:
    fields: dict[str, object] = {key: value for key, value in options.items() if value is not None}
    if options["feature"] == "none":
        fields["feature"] = None
    return fields


def _print_event_type(entry: EventTypeWithUsage, *, as_json: bool) -> None:
    if as_json:
        print_json(catalogue_entry_json(entry))
        return
    facts: dict[str, object] = {
        **json_from_attributes(shapes.CatalogueEntry, entry, description=None)
    }
    if entry.mismatches > entry.mismatches_cap:
        facts["mismatches"] = f"more than {entry.mismatches_cap}"
    print_name_value_lines(
        {name.replace("_", " "): value for name, value in facts.items() if value != ""}
    )
    if entry.description:
        click.echo(f"\n{escape_multiline_text(entry.description)}")


@event_type_command.command("remove", examples=("fencepost event-type remove invoice.paid --yes",))
@_EVENT_TYPE_ARGUMENT
@yes_option
def remove(name: str, *, yes: bool) -> None:
    """Forget a type's description. Its events are still accepted and delivered."""
    with open_snapshot_session() as db:
        store.refuse_removal_if_private(store.get_event_type(db.conn, name))
    require_typed_confirmation("remove it from the catalogue", name, yes=yes)
    with open_session() as db:
        ops.event_types.remove_event_type(db, name)
    click.echo(f"{name} is removed from the catalogue.")
