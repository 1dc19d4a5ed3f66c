"""The event catalogue. Every change needs a transaction and writes to the audit log in it."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, Final

from psycopg import Connection
from psycopg.errors import UntranslatableCharacter
from psycopg.rows import class_row
from psycopg.types.json import set_json_loads

from fencepost.catalogue import written_json
from fencepost.catalogue.entries import (
    EventType,
    EventTypeWithUsage,
    ImportFileContents,
    ImportResult,
    check_event_type_fields,
)
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.events import EVENT_TYPE_PATTERN, MAX_EVENT_TYPE_LENGTH
from fencepost.store.history.audit import require_transaction, write_audit_entry
from fencepost.store.history.deliveries import count_many_in_time
from fencepost.store.history.events import list_payload_check_failures
from fencepost.store.queries import encode_text_array, load_named_statements

_SQL = load_named_statements("configuration/event_types.sql")
_MAX_SCHEMA_MISMATCHES_LISTED: Final = 10
_MAX_UNDESCRIBED_TYPES_LISTED: Final = 1_000
_PRIVACY_FIELDS: Final = frozenset({"internal", "feature"})


def list_event_type_summaries(conn: Connection[Any]) -> list[EventType]:
    """List the catalogue's types by group, without schemas and examples. Ungrouped come last."""
    return (
        conn.cursor(row_factory=class_row(EventType))
        .execute(_SQL.list_event_type_summaries)
        .fetchall()
    )


def get_event_types_by_name(conn: Connection[Any], names: Iterable[str]) -> list[EventType]:
    """Return the named types that are in the catalogue, with all fields, sorted by name."""
    params = {
        "names": encode_text_array(name for name in names if re.fullmatch(EVENT_TYPE_PATTERN, name))
    }
    cursor = conn.cursor(row_factory=class_row(EventType))
    set_json_loads(written_json.loads, cursor)
    return cursor.execute(_SQL.get_event_types_by_name, params).fetchall()


def get_event_type(conn: Connection[Any], name: str) -> EventType:
    """Return a type from the catalogue, or raise NotFoundError."""
    matches = get_event_types_by_name(conn, [name])
    if not matches:
        raise _unknown_type_error(name)
    return matches[0]


def read_display_labels(conn: Connection[Any], names: Iterable[str]) -> dict[str, str]:
    """Return the labels of the named types that are in the catalogue."""
    return dict(
        conn.execute(_SQL.read_display_labels, {"names": encode_text_array(names)}).fetchall()
    )


def list_catalogue_entries(
    conn: Connection[Any], name: str | None = None
) -> list[EventTypeWithUsage]:
    """List the catalogue's types, then the most recently published types that are not in it.

    A connection that is bound to a tenant sees no published types.
    """
    entries, _ = count_many_in_time(
        conn,
        lambda cap: list_entries_counted_up_to(conn, cap, name),
        lambda entries: max((each.mismatches for each in entries), default=0),
    )
    return entries


def list_entries_counted_up_to(
    conn: Connection[Any], cap: int, name: str | None = None
) -> list[EventTypeWithUsage]:
    """Like ``list_catalogue_entries``, but stop each count of mismatches just above ``cap``."""
    params = {"name": name, "cap": cap, "maximum": _MAX_UNDESCRIBED_TYPES_LISTED}
    cursor = conn.cursor(row_factory=class_row(EventTypeWithUsage))
    return cursor.execute(_SQL.list_catalogue_entries, params).fetchall()


def get_catalogue_entry(conn: Connection[Any], name: str) -> EventTypeWithUsage:
    """Return a catalogued or published type with all details, or raise NotFoundError."""
    entries = list_catalogue_entries(conn, name) if re.fullmatch(EVENT_TYPE_PATTERN, name) else []
    if not entries:
        raise _unknown_type_error(name)
    findings = list_payload_check_failures(conn, name, limit=_MAX_SCHEMA_MISMATCHES_LISTED)
    (stored,) = get_event_types_by_name(conn, [name]) or [EventType(name)]
    return replace(entries[0], example=stored.example, schema=stored.schema, findings=findings)


def add_event_type(
    conn: Connection[Any], fields: Mapping[str, object], *, actor: str
) -> EventTypeWithUsage:
    """Add a type to the catalogue, or raise ConflictError if it is there already."""
    new = EventType(**check_event_type_fields(fields))
    lock_catalogue(conn)
    if get_event_types_by_name(conn, [new.name]):
        raise ConflictError(f"{new.name} is already in the catalogue; edit it instead.")
    _save_type_if_changed(conn, None, new, "event_type.add", actor)
    return get_catalogue_entry(conn, new.name)


def update_event_type(
    conn: Connection[Any], name: str, fields: Mapping[str, object], *, actor: str
) -> EventTypeWithUsage:
    """Change the given fields of an event type. Its name cannot be changed."""
    checked_fields = check_event_type_fields(fields)
    lock_catalogue(conn)
    old = get_event_type(conn, name)
    _save_type_if_changed(
        conn, old, replace(old, name=name, **checked_fields), "event_type.update", actor
    )
    return get_catalogue_entry(conn, name)


def refuse_removal_if_private(event_type: EventType) -> None:
    """Raise ConflictError for a private type: removing it would open its events to all tenants."""
    if event_type.is_hidden_from_some_tenants:
        raise ConflictError(
            f"{event_type.name} is private, and removing it would show its events to every tenant,"
            " past ones too. If you want that, first clear its internal or feature."
        )


def remove_event_type(conn: Connection[Any], name: str, *, actor: str) -> None:
    """Remove a type from the catalogue, unless it is private. Its events are still accepted."""
    lock_catalogue(conn)
    refuse_removal_if_private(get_event_type(conn, name))
    conn.execute(_SQL.remove_event_type, {"name": name})
    write_audit_entry(conn, actor=actor, action="event_type.remove", target=name, affected=1)


def import_event_types(
    conn: Connection[Any], contents: ImportFileContents, *, actor: str, dry_run: bool = False
) -> ImportResult:
    """Add or update all of a file's types, or none. What the file does not mention stays."""
    lock_catalogue(conn)
    stored_types = {each.name: each for each in get_event_types_by_name(conn, contents.types)}
    result = ImportResult([], [], [], [*contents.warnings], dry_run)
    with conn.transaction(force_rollback=dry_run):
        for name in contents.types:
            old = stored_types.get(name)
            new = _as_imported(old or EventType(name), contents, result.warnings)
            changed = _save_type_if_changed(conn, old, new, "event_type.import", actor)
            if not changed:
                result.unchanged.append(name)
            elif old:
                result.updated.append(name)
                result.changed_fields[name] = changed
            else:
                result.added.append(name)
    return result


def _as_imported(old: EventType, contents: ImportFileContents, warnings: list[str]) -> EventType:
    from fencepost.catalogue.importing.payloads import build_example_payload  # noqa: PLC0415  # loads YAML

    name = old.name
    fields = contents.types[name]
    mark = contents.marks.get(name)
    if mark and old.internal and fields["feature"]:  # another tool's mark never opens a type
        fields = {key: fields[key] for key in fields.keys() - _PRIVACY_FIELDS}
    new = replace(old, **fields)
    # A built example replaces only another such, and never one that somebody wrote.
    if name in contents.built_examples and old.example in (None, build_example_payload(old.schema)):
        new = replace(new, example=contents.built_examples[name])
    if mark and (new.internal, new.feature) != (old.internal, old.feature):
        who = f"only a tenant with the feature {new.feature}" if new.feature else "no tenant"
        warnings.append(
            f"{name}: it is marked {mark}, so {who} sees or receives it. To open it, give it"
            " x-fencepost: {internal: false, feature: null}"
        )
    elif new.is_hidden_from_some_tenants and not fields.keys() & _PRIVACY_FIELDS:
        warnings.append(
            f"{name}: it stays private. To open it, run: fencepost event-type edit {name}"
            " --no-internal --feature none"
        )
    return new


def _unknown_type_error(name: str) -> NotFoundError:
    return NotFoundError(f"The catalogue has no event type {name[:MAX_EVENT_TYPE_LENGTH]!r}.")


def lock_catalogue(conn: Connection[Any]) -> None:
    """Keep other writers out of the catalogue until the transaction ends."""
    require_transaction(conn)
    conn.execute(_SQL.lock_catalogue)


def _save_type_if_changed(
    conn: Connection[Any], old: EventType | None, new: EventType, action: str, actor: str
) -> list[str]:
    """Save and audit an event type, unless it is unchanged. Return the fields that changed."""
    if new.validation != "off" and new.schema is None:
        raise InvalidInputError(
            "validation",
            f"{new.name}: validation {new.validation} needs a schema; give one, or set it to off",
        )
    _forbid_internal_with_feature(new)
    before = _event_type_as_row(old or EventType(""))
    row = _event_type_as_row(new)
    changed = [field for field in row if row[field] != before[field]]
    if not changed:
        return []
    try:
        conn.execute(_SQL.save_event_type, row)
    except UntranslatableCharacter:
        invalid_field = "group" if new.description.isascii() else "description"
        raise InvalidInputError(
            invalid_field,
            f"{new.name}: the database's encoding lacks a character of the description or group",
        ) from None
    params = {"changed": ", ".join(changed) if old else None, "validation": new.validation}
    params |= {name: str(row[name]) for name in ("internal", "feature") if name in changed}
    write_audit_entry(conn, actor=actor, action=action, target=new.name, params=params, affected=1)
    return changed


def _forbid_internal_with_feature(new: EventType) -> None:
    if new.internal and new.feature:
        raise InvalidInputError(
            "feature", f"{new.name}: an internal type is open to no tenant, so it takes no feature"
        )


def _event_type_as_row(event_type: EventType) -> dict[str, object]:
    """Return a type's column values. JSON is escaped to ASCII, so any encoding can store it."""
    plain = ("name", "description", "group", "validation", "deprecated", "internal", "feature")
    row = {field: getattr(event_type, field) for field in (*plain, "label")}
    for field, value in (("example", event_type.example), ("schema", event_type.schema)):
        row[field] = None if value is None else written_json.dumps(value, separators=(",", ":"))
    return row
