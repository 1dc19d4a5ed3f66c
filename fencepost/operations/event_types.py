"""Changing the catalogue of event types."""

from collections.abc import Callable, Mapping

from fencepost.catalogue.entries import (
    EventType,
    EventTypeWithUsage,
    ImportFileContents,
    ImportResult,
)
from fencepost.operations.context import OperationContext
from fencepost.store.configuration import event_types

Fields = Mapping[str, object]


def add_event_type(ctx: OperationContext, fields: Fields) -> EventTypeWithUsage:
    """Describe a type, or raise ConflictError if it is in the catalogue already."""
    with ctx.audited_transaction("event_type.add", str(fields["name"])) as (conn, actor):
        return event_types.add_event_type(conn, fields, actor=actor)


def update_event_type(
    ctx: OperationContext, name: str, fields: Fields | Callable[[EventType], Fields]
) -> EventTypeWithUsage:
    """Change the given fields. A function gets the stored type, and returns them or raises."""
    with ctx.audited_transaction("event_type.update", name) as (conn, actor):
        if callable(fields):
            event_types.lock_catalogue(conn)
            fields = fields(event_types.get_event_type(conn, name))
        return event_types.update_event_type(conn, name, fields, actor=actor)


def remove_event_type(ctx: OperationContext, name: str) -> None:
    """Forget a type's description, or raise ConflictError if it is private."""
    with ctx.audited_transaction("event_type.remove", name) as (conn, actor):
        event_types.remove_event_type(conn, name, actor=actor)


def import_event_types(
    ctx: OperationContext, contents: ImportFileContents, *, dry_run: bool
) -> ImportResult:
    """Add or update all of a file's types, or none."""
    with ctx.audited_transaction("event_type.import") as (conn, actor):
        return event_types.import_event_types(conn, contents, actor=actor, dry_run=dry_run)
