"""Choosing event types from the catalogue: the data and form of ``_event_types.html``."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from flask import g, request

from fencepost.catalogue.entries import EventType
from fencepost.dashboard.db import fleet
from fencepost.dashboard.db.database import connection
from fencepost.errors import InvalidInputError
from fencepost.store.configuration.event_types import list_event_types
from fencepost.store.configuration.typos import unknown_type_warnings

_MAX_TYPES_EXPANDED: Final = 30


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


def event_groups() -> list[EventTypeGroup]:
    """Group the catalogue's event types. A type without a group goes under its name's prefix."""
    types = described_types()
    sizes = Counter(_prefix_pattern(each) for each in types)
    members = defaultdict(list)
    for each in types:
        if each.group:
            name = each.group
        elif _prefix_pattern(each):
            name = each.name.split(".")[0]
        else:
            name = "Other"
        members[name].append(each)
    groups = []
    for name in sorted(members, key=str.casefold):
        family, *others = {_prefix_pattern(each) for each in members[name]}
        is_whole = not others and sizes[family] == len(members[name]) > 1
        pattern = family if is_whole else None
        groups.append(EventTypeGroup(name, members[name], pattern))
    return groups


def described_types() -> list[EventType]:
    """Load the described event types that the caller may see. Private types need a login."""
    return [each for each in list_event_types(connection()) if "actor" in g or not each.is_private]


def _prefix_pattern(event_type: EventType) -> str | None:
    first, dot, _ = event_type.name.partition(".")
    return f"{first}.*" if dot else None


@dataclass(frozen=True, slots=True)
class Form:
    """The state of the event type picker in a form."""

    groups: Sequence[EventTypeGroup]
    chosen: Collection[str]
    typed: Sequence[str]  # chosen patterns that have no checkbox
    warned: str  # unknown patterns that the user was warned about, so the next save accepts them
    is_short: bool

    def is_open(self, group: EventTypeGroup) -> bool:
        """Return whether a group starts unfolded."""
        return self.is_short or not group.checkbox_values.isdisjoint(self.chosen)


def picker_form(saved: str) -> Form:
    """Fill the picker with what was just submitted, or else with the ``saved`` patterns."""
    groups = event_groups()
    patterns = read_patterns() if request.method == "POST" else saved
    chosen = patterns.split()
    boxes = {box for group in groups for box in ("*", *group.checkbox_values)}
    return Form(
        groups,
        set(chosen),
        typed=[each for each in chosen if each not in boxes],
        warned=g.get("warned", request.form.get("warned", "")),
        is_short=sum(len(group.types) for group in groups) <= _MAX_TYPES_EXPANDED,
    )


def read_patterns(saved: str = "") -> str:
    """Return the submitted patterns, separated by spaces; ``saved`` if only the order differs.

    Raises InvalidInputError if all saved patterns were removed, since an empty list would match
    every event.
    """
    picked = request.form.getlist("picked")
    typed = request.form.get("event_types", "").replace(",", " ").split()
    if {*picked, *typed} == set(saved.split()):
        return saved
    if not picked and not typed and saved != "*":
        raise InvalidInputError("event_types", "Choose at least one event type, or * for all.")
    if "*" in picked:
        picked = ["*"]
    return " ".join(picked + typed)


def unknown_pattern_warnings(patterns: Sequence[str]) -> dict[str, str]:
    """Return a warning for each pattern that matches no type that any node knows."""
    unknown = unknown_type_warnings(connection(), patterns)
    # A tenant sees only the catalogue's types, so only an operator's check asks every node.
    if unknown and g.actor.tenant is None and fleet.nodes_for_request():
        found = fleet.each(lambda: unknown_type_warnings(connection(), unknown))
        return {each: text for each, text in unknown.items() if all(each in one for one in found)}
    return unknown


def confirm_unknown_patterns(patterns: Sequence[str], saved: Collection[str] = ()) -> None:
    """Raise InvalidInputError the first time that a new, valid pattern matches no known type."""
    unknown = unknown_pattern_warnings([each for each in patterns if each not in saved])
    if unknown.keys() - request.form.get("warned", "").split():
        g.warned = " ".join(unknown)
        advice = "Nothing was saved. Correct it, or save again to keep it."
        raise InvalidInputError("event_types", " ".join([*unknown.values(), advice]))
