"""The filter bar: what was chosen, and what can be."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
from urllib.parse import parse_qsl
from uuid import UUID

from flask import request, url_for
from psycopg import Connection
from werkzeug.datastructures import MultiDict

from fencepost.dashboard import names, presentation
from fencepost.dashboard.names import names_of
from fencepost.dashboard.presentation import Look
from fencepost.deliveries.filters import DeliveryFilter, ids
from fencepost.deliveries.models import ErrorClass
from fencepost.deliveries.states import State
from fencepost.errors import InvalidInputError
from fencepost.store.lists import pin

WINDOWS: Final = (
    ("", "any time"),
    ("-15m", "last 15 minutes"),
    ("-1h", "last hour"),
    ("-1d", "last 24 hours"),
    ("-7d", "last 7 days"),
    ("-30d", "last 30 days"),
)
_PLAIN: Final = frozenset({"sub", "state", "from"})


@dataclass(frozen=True, slots=True)
class FilterForm:
    """What the form's fields hold and offer."""

    chosen: Mapping[str, Sequence[str]]
    subscriptions: Sequence[tuple[UUID, str]]
    states: Sequence[tuple[str, Look]]
    windows: Sequence[tuple[str, str]]
    errors: Sequence[str]

    def value(self, name: str) -> str:
        """Give a field's first value, or none."""
        return next(iter(self.chosen.get(name, ())), "")

    @property
    def since(self) -> str:
        """Say how far back the filter goes."""
        return dict(self.windows)[self.value("from")]

    @property
    def more(self) -> int:
        """Count the filters below the fold; they are chips above the list as well."""
        return len(self.chosen.keys() - _PLAIN)


def read(chosen: Mapping[str, Sequence[str]]) -> FilterForm:
    """Fill the form in.

    Args:
        chosen: the filter's canonical parameters.
    """
    offered = dict(names.choices())
    picked = [UUID(text) for text in chosen.get("sub", ())]
    # One that is not offered (removed, or beyond the list's end) stays chosen all the same.
    offered |= names.names_of([each for each in picked if each not in offered])
    windows = list(WINDOWS)
    since = next(iter(chosen.get("from", ())), "")
    if since not in dict(windows):
        windows.append((since, f"since {since}"))
    return FilterForm(
        chosen=chosen,
        subscriptions=list(offered.items()),
        states=[(state.lower(), presentation.STATES[state]) for state in State],
        windows=windows,
        errors=[item.value for item in ErrorClass],
    )


# The filters that a list has on: each with the list without it, and all of them as a link.

_LABELS: Final = {
    "id": "id", "sub": "subscription", "state": "state", "phase": "phase", "type": "event type",
    "from": "since", "to": "to", "code": "answer", "err": "error",
    "min_attempts": "attempts at least", "max_attempts": "attempts at most",
    "min_ms": "took at least, ms",
    "q": "search", "replay": "replay", "worker": "worker", "fenced": "fenced out",
    "discarded": "discarded",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Chip:
    """One active filter, and the list without it."""

    label: str
    value: str
    without_url: str


def chips(
    endpoint: str,
    params: Mapping[str, list[str]],
    names: Mapping[UUID, str],
    kept: Mapping[str, Any],
) -> Sequence[Chip]:
    """Show the active filters, each with the list without it."""
    found = []
    for name, values in params.items():
        for value in values:
            others = [other for other in values if other != value]
            rest: dict[str, Any] = {**params, **kept, name: others}
            found.append(Chip(_LABELS[name], _shown(name, value, names), url_for(endpoint, **rest)))
    return found


def pinned_url(
    conn: Connection[Any], endpoint: str, chosen: DeliveryFilter, kept: Mapping[str, Any]
) -> str:
    """Give the whole address of a list, its relative times counted back from now."""
    pinned: dict[str, Any] = pin(conn, chosen).to_params()
    return url_for(endpoint, _external=True, **pinned, **kept)


def _shown(name: str, value: str, names: Mapping[UUID, str]) -> str:
    if name == "sub":
        return names.get(UUID(value), value)
    if name == "state":
        return presentation.STATES[State(value.upper())].label
    if name == "from":
        return dict(WINDOWS).get(value, value)
    return value


# Which deliveries are meant: read from an address or a form, and said in words.

CONFIRM_FROM: Final = 100
"""From so many deliveries on, their number has to be typed."""


def read_filter(source: MultiDict[str, str] | None = None) -> DeliveryFilter:
    """Read a filter from the query string, or from a form; InvalidInputError names the field."""
    given = request.args if source is None else source
    return DeliveryFilter.from_params(given.to_dict(flat=False), known_only=True)


def dead_letters(chosen: DeliveryFilter) -> DeliveryFilter:
    """Narrow a filter to what the DLQ page shows: dead letters that nobody gave up."""
    return replace(chosen, state=(State.DLQ,), discarded=False)


def read_scope(form: MultiDict[str, str]) -> DeliveryFilter:
    """Read what is meant: all that the list's filter matches, or the rows that were picked.

    The form holds the filter either way. Of it the states also hold for the picked ones: who
    picked a dead letter did not mean one that was delivered since.

    Args:
        form: with ``all``, or with the ids in ``pick``; the filter as fields, or in ``filter``
            as a query string.

    Raises:
        InvalidInputError: nothing is picked, or the filter cannot be read.
    """
    written = form.get("filter")
    scope = read_filter(form if written is None else MultiDict(parse_qsl(written)))
    if form.get("all"):
        return scope
    picked = ids("pick", form.getlist("pick"))
    if not picked:
        raise InvalidInputError("pick", "Select at least one delivery, or all that match.")
    return DeliveryFilter(id=picked, state=scope.state, discarded=scope.discarded)


def in_words(scope: DeliveryFilter) -> str:
    """Say a scope with the subscriptions' names, and picked rows by their number."""
    names = names_of(set(scope.sub))
    chosen = ", ".join(names.get(each, str(each)) for each in scope.sub)
    if scope.is_by_entry:
        told, one = "dead letters", "dead letter"
        rest = replace(scope, sub=(), state=(), discarded=None)
    else:
        told, one = "deliveries", "delivery"
        states = () if set(scope.state) == set(State) else scope.state
        rest = replace(scope, sub=(), state=states, discarded=None)
    if len(rest.id) > 1:
        told, rest = f"{len(rest.id)} picked {told}", replace(rest, id=())
    elif rest.id:
        told, rest = f"{one} {rest.id[0]}", replace(rest, id=())
    conditions = [rest.in_words()] if rest != DeliveryFilter() else []
    conditions += [f"subscription {chosen}"] if chosen else []
    if conditions:
        return f"{told}: {', '.join(conditions)}"
    return told if scope.id else f"all {told}"


def read_typed(text: str) -> int | None:
    """Read the number that confirms; None where none was typed that can be one."""
    typed = text.replace(",", "").strip()
    return int(typed) if typed.isascii() and typed.isdecimal() else None


def check_typed(eligible: int, typed: int | None) -> None:
    """Refuse what was not confirmed by its number, where there are many.

    Raises:
        InvalidInputError: ``confirm``.
    """
    if eligible >= CONFIRM_FROM and typed != eligible:
        raise InvalidInputError("confirm", f"Type {eligible} to confirm.")
