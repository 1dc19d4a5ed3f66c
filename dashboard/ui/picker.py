"""Choosing event types from the catalogue: the data and form of ``_event_types.html``."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from flask import g, request

from fencepost.catalogue.entries import EventType
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import is_portal_request, process_services
from fencepost.deliveries.grouping import group_by
from fencepost.errors import InvalidInputError
from fencepost.events import TENANT_WILDCARD
from fencepost.store.configuration.event_types import list_event_type_summaries
from fencepost.store.configuration.typos import unknown_event_type_warnings

_MAX_TYPES_TO_EXPAND_ALL: Final = 30
_APP_EVENTS: Final = {
    "fencepost.app.*": "All of this group, including future types.",
    "fencepost.app.endpoint.added": "An endpoint was added.",
    "fencepost.app.endpoint.changed": "An endpoint's settings or state changed.",
    "fencepost.app.endpoint.removed": "An endpoint was removed, alone or with its tenant.",
    "fencepost.app.delivery.dead_lettered": "A delivery became a dead letter.",
}


@dataclass(frozen=True, slots=True)
class EventTypeGroup:
    """A group of event types in the catalogue."""

    name: str
    types: Sequence[EventType]
    pattern: str | None  # a wildcard that matches exactly the group's types, if there is one

    @property
    def checkbox_values(self) -> set[str | None]:
        """The values of the group's checkboxes: its wildcard and the name of each type."""
        return {self.pattern, *(each.name for each in self.types)}


def event_type_groups() -> list[EventTypeGroup]:
    """Group the catalogue's event types. A type without a group goes under its name's prefix."""
    types = visible_catalogue_types()
    count_by_wildcard = Counter(_prefix_wildcard_for(event_type) for event_type in types)
    types_by_group = group_by(types, _group_name_of)
    groups = []
    for name in sorted(types_by_group, key=str.casefold):
        wildcard, *other_wildcards = {
            _prefix_wildcard_for(event_type) for event_type in types_by_group[name]
        }
        is_exact_match = (
            not other_wildcards and count_by_wildcard[wildcard] == len(types_by_group[name]) > 1
        )
        pattern = wildcard if is_exact_match else None
        groups.append(EventTypeGroup(name, types_by_group[name], pattern))
    return groups


def visible_catalogue_types() -> list[EventType]:
    """Load the described event types that the caller may see. Private types need a login."""
    return [
        each
        for each in list_event_type_summaries(current_request_connection())
        if "actor" in g or not each.is_hidden_from_some_tenants
    ]


def _group_name_of(event_type: EventType) -> str:
    prefix, dot, _ = event_type.name.partition(".")
    return event_type.group or (prefix if dot else "Other")


def _prefix_wildcard_for(event_type: EventType) -> str | None:
    first, dot, _ = event_type.name.partition(".")
    return f"{first}.*" if dot else None


@dataclass(frozen=True, slots=True)
class EventTypePickerState:
    """The state of the event type picker in a form."""

    groups: Sequence[EventTypeGroup]
    chosen: Collection[str]
    typed: Sequence[str]  # the patterns that were typed, or have no checkbox
    # Patterns that match no known event type. The user was warned, so the next save accepts them.
    warned: str
    is_short: bool
    notices: str | None  # the pattern by which a customer chooses notices, which * leaves out
    app_events: Mapping[str, str]  # what an operator may choose besides, each with its meaning

    def is_group_expanded(self, group: EventTypeGroup) -> bool:
        """Return whether a group starts unfolded."""
        return self.is_short or not group.checkbox_values.isdisjoint(self.chosen)


def build_picker_state(saved: str, tenant: str | None) -> EventTypePickerState:
    """Fill the picker with what was just submitted, or else with the ``saved`` patterns."""
    groups = event_type_groups()
    chosen = request.form.getlist("picked") if request.method == "POST" else saved.split()
    typed = _read_typed_patterns()
    if chosen == [""]:  # a stale form has its merged patterns in the text
        chosen, typed = typed, []
    checkbox_values = {box for group in groups for box in ("*", *group.checkbox_values)}
    if notices := _notices_pattern():
        checkbox_values |= {"*", notices}
    app_events = _APP_EVENTS if tenant in (None, TENANT_WILDCARD) else {}
    checkbox_values.update(app_events)
    return EventTypePickerState(
        groups,
        set(chosen),
        typed=[each for each in chosen if each not in checkbox_values] + typed,
        warned=g.get("warned", request.form.get("warned", "")),
        is_short=sum(len(group.types) for group in groups) <= _MAX_TYPES_TO_EXPAND_ALL,
        notices=notices,
        app_events=app_events,
    )


def _notices_pattern() -> str | None:
    prefix = process_services().settings.conventions.notice_type_prefix
    return f"{prefix}*" if is_portal_request() else None


def _read_typed_patterns() -> list[str]:
    return request.form.get("event_types", "").replace(",", " ").split()


def read_submitted_patterns(saved: str = "") -> str:
    """Return the submitted patterns, separated by spaces; ``saved`` if only the order differs.

    Raises InvalidInputError if all saved patterns were removed, since an empty list would match
    every event.
    """
    picked = request.form.getlist("picked")
    typed = _read_typed_patterns()
    if {*picked, *typed} == set(saved.split()):
        return saved
    if not picked and not typed and saved != "*":
        raise InvalidInputError("event_types", "Choose at least one event type, or * for all.")
    if "*" in picked:
        picked = [each for each in picked if each in {"*", _notices_pattern(), *_APP_EVENTS}]
    return " ".join(picked + typed)


def reject_unknown_patterns_once(patterns: Sequence[str], saved: Collection[str] = ()) -> None:
    """Raise InvalidInputError the first time that a new, valid pattern matches no known type."""
    new = [each for each in patterns if each not in saved]
    warnings = unknown_event_type_warnings(current_request_connection(), new)
    if warnings.keys() - request.form.get("warned", "").split():
        g.warned = " ".join(warnings)
        advice = "Nothing was saved. Correct it, or save again to keep it."
        raise InvalidInputError("event_types", " ".join([*warnings.values(), advice]))
