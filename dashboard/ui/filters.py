"""Delivery filters in the dashboard: the filter bar, its chips and the scope of bulk actions."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final
from urllib.parse import parse_qsl
from uuid import UUID

from flask import request, url_for
from psycopg import Connection
from werkzeug.datastructures import MultiDict

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import is_portal_request, portal_or_dashboard_noun
from fencepost.dashboard.ui import presentation, statuses
from fencepost.dashboard.ui.names import subscription_names_by_id, tenant_name_and_id
from fencepost.dashboard.ui.scope import read_scope
from fencepost.dashboard.ui.window import PRESET_RANGE_LABELS
from fencepost.deliveries.filters import (
    FILTER_PARAMETERS,
    DeliveryFilter,
    format_time_bound,
    parse_failures,
    parse_ids,
    parse_time_bound,
)
from fencepost.deliveries.states import State
from fencepost.errors import InvalidInputError
from fencepost.store.lists import resolve_relative_times

_FILTER_BAR_PARAMS: Final = frozenset({"tenant", "sub", "q", "from", "to"})
_FILTER_PARAMETER_LABELS: Final = {name: each.label for name, each in FILTER_PARAMETERS.items()} | {
    "min_ms": "took at least",
}
_FILTERS_ALLOWED_IN_PORTAL: Final = [
    name for name, each in FILTER_PARAMETERS.items() if each.is_in_portal
]
# To start a bulk action on this many deliveries or more, the user must type their count.
MIN_COUNT_FOR_TYPED_CONFIRM: Final = 100
_DEAD_NOUNS: Final = ("dead letter", "dead letters")
_DISCARDED_NOUNS: Final = ("discarded delivery", "discarded deliveries")


@dataclass(frozen=True, slots=True)
class FilterBarForm:
    """The values and choices of the filter bar."""

    chosen: Mapping[str, Sequence[str]]

    def field_value(self, name: str) -> str:
        """Return a field's first value, or an empty string."""
        return next(iter(self.chosen.get(name, ())), "")

    @property
    def numeric_fields(self) -> list[tuple[str, str]]:
        """The name and label of each filter that takes a number."""
        return [(name, each.label) for name, each in FILTER_PARAMETERS.items() if each.value == "N"]

    @property
    def state_choices(self) -> list[tuple[str, str]]:
        """The value and label of each state of the trail."""
        return [(state.lower(), presentation.TRAIL_ROW_STYLES[state].label) for state in State]


@dataclass(frozen=True, slots=True)
class FilterChip:
    """An active filter, with the URL that removes it."""

    label: str
    value: str
    without_url: str
    is_in_bar: bool  # a button or tab above the list already shows this list filter


def active_filter_chips(
    endpoint: str,
    params: Mapping[str, list[str]],
    names: Mapping[UUID, str],
    preserved_params: Mapping[str, Any],
) -> Sequence[FilterChip]:
    """Return a chip for each active filter value."""
    result = []
    is_tab = any(tab.is_chosen for tab in statuses.list_status_tabs(params))
    for name, values in params.items():
        for value in values:
            others = [other for other in values if other != value]
            rest: dict[str, Any] = {**params, **preserved_params, name: others}
            if name == "counted":  # the period belongs to the figure, and goes with it
                rest |= {each: read_scope().get(each) for each in ("from", "to")}
            has_button = name in _FILTER_BAR_PARAMS and not others
            is_in_bar = is_tab if name in statuses.NO_STATUS else has_button
            value_label = _format_filter_value(name, value, names)
            url = url_for(endpoint, **rest)
            result.append(
                FilterChip(
                    portal_or_dashboard_noun(_FILTER_PARAMETER_LABELS[name]),
                    value_label,
                    url,
                    is_in_bar,
                )
            )
    return result


def url_with_absolute_times(
    conn: Connection[Any],
    endpoint: str,
    list_filter: DeliveryFilter,
    preserved_params: Mapping[str, Any],
) -> str:
    """Return the absolute URL of a list, with relative times converted to timestamps."""
    pinned: dict[str, Any] = resolve_relative_times(conn, list_filter).to_params()
    return url_for(endpoint, _external=True, **pinned, **preserved_params)


def _format_filter_value(name: str, value: str, names: Mapping[UUID, str]) -> str:
    formats: Mapping[str, Callable[[], str]] = {
        "tenant": lambda: tenant_name_and_id(value),
        "sub": lambda: names.get(UUID(value), value),
        "state": lambda: presentation.TRAIL_ROW_STYLES[value.upper()].label,
        "err": lambda: presentation.ERROR_CLASS_LABELS[value],
        "failed_with": lambda: presentation.failure_label(parse_failures(name, [value])[0]),
        "counted": lambda: presentation.METRIC_LABELS[value],
        "min_ms": lambda: presentation.format_duration_ms(int(value)),
        "from": lambda: PRESET_RANGE_LABELS.get(value) or _format_time_bound(value),
        "to": lambda: _format_time_bound(value),
    }
    return formats[name]() if name in formats else value


def _format_time_bound(text: str) -> str:
    at = parse_time_bound("from", text)
    return presentation.format_time_to_minute(at) if isinstance(at, datetime) else f"{text[1:]} ago"


# Scopes of bulk actions


def read_delivery_filter(source: MultiDict[str, str] | None = None) -> DeliveryFilter:
    """Parse a filter from ``source`` or the query string. Raises InvalidInputError."""
    if source is None:
        source = request.args
    params = source.to_dict(flat=False)
    if is_portal_request():
        params = {name: params[name] for name in _FILTERS_ALLOWED_IN_PORTAL if name in params}
    return ops.deliveries.fill_derived_filter_fields(
        ctx, DeliveryFilter.from_params(params, known_only=True)
    )


def read_asked_params(*, is_dlq: bool = False) -> dict[str, list[str]]:
    """Return the address's filter, with its text as it was typed and not as it was understood."""
    asked = DeliveryFilter.from_params(request.args.to_dict(flat=False), known_only=True)
    return (replace(asked, state=(), discarded=None) if is_dlq else asked).to_params()


def pick_single_params(args: MultiDict[str, str], names: Sequence[str]) -> dict[str, list[str]]:
    """Return these parameters, or raise InvalidInputError if one of them is repeated."""
    for name in names:
        if len(args.getlist(name)) > 1:
            raise InvalidInputError(name, f"{name} is given more than once")
    return {name: args.getlist(name) for name in names}


def narrow_to_dead_letters(list_filter: DeliveryFilter) -> DeliveryFilter:
    """Narrow a filter to dead letters that have not been discarded."""
    return replace(list_filter, state=(State.DLQ,), discarded=False)


def read_bulk_action_scope(form: MultiDict[str, str]) -> DeliveryFilter:
    """Parse a bulk action's scope: every match of the filter (``all``), or the ids in ``pick``.

    The filter comes as separate fields, or as a query string in ``filter``. Its states and tenants
    also apply to picked rows, so a dead letter that has since been delivered is skipped.
    """
    filter_query = form.get("filter")
    params = form if filter_query is None else MultiDict(parse_qsl(filter_query))
    scope = read_delivery_filter(params)
    if form.get("all"):
        # Accept ref_hash too: a drafted bulk action stores only the hashes of the event reference
        # that it selects by, so its form resubmits those once the draft has expired.
        return replace(
            scope, ref_hash=scope.ref_hash or parse_ids("ref_hash", params.getlist("ref_hash"))
        )
    picked = parse_ids("pick", form.getlist("pick"))
    if not picked:
        raise InvalidInputError("pick", "Select at least one delivery, or all that match.")
    return DeliveryFilter(
        id=picked, tenant=scope.tenant, state=scope.state, discarded=scope.discarded
    )


def describe_delivery_filter(scope: DeliveryFilter) -> str:
    """Describe a scope, with subscription names instead of ids."""
    names = subscription_names_by_id(set(scope.sub), with_tenants=True)
    subscription_list = ", ".join(names.get(each, str(each)) for each in scope.sub)
    causes = " or ".join(f"“{presentation.error_class_label(each)}”" for each in scope.err)
    bounds = {"from": scope.since, "to": scope.until}
    times = [
        f"{name} {_format_time_bound(format_time_bound(at)[0])}"
        for name, at in bounds.items()
        if at
    ]
    rest = replace(scope, id=(), sub=(), state=(), err=(), since=None, until=None, discarded=None)
    if scope.discarded or scope.is_sorted_by_dlq_time:
        singular, subject = _DISCARDED_NOUNS if scope.discarded else _DEAD_NOUNS
    else:
        subject = "deliveries"
        singular = "delivery"
        others = set(State) - set(scope.state)
        if others == {State.DELIVERED}:
            subject = "undelivered deliveries"
        elif scope.state == (State.RETRIED,):
            subject = "retrying deliveries"
        elif others:
            rest = replace(rest, state=scope.state)
    if len(scope.id) > 1:
        subject = f"{len(scope.id)} selected {subject}"
    elif scope.id:
        subject = f"{singular} {scope.id[0]}"
    conditions = [f"subscription {subscription_list}"] if subscription_list else []
    conditions += times
    if rest != DeliveryFilter():
        tenants = tuple(map(tenant_name_and_id, rest.tenant))
        conditions.append(replace(rest, tenant=tenants).describe())
    if causes:
        conditions.append(f"cause {causes}")
    if conditions:
        return f"{subject}: {', '.join(conditions)}"
    return subject if scope.id else f"all {subject}"


def parse_typed_delivery_count(text: str) -> int | None:
    """Parse the typed confirmation count. Return None if it is not a number."""
    digits = text.replace(",", "").strip()
    return int(digits) if digits.isascii() and digits.isdecimal() else None


def require_typed_count_if_large(eligible: int, typed_count: int | None) -> None:
    """Raise InvalidInputError if a large bulk action was not confirmed with its count."""
    if eligible >= MIN_COUNT_FOR_TYPED_CONFIRM and typed_count != eligible:
        raise InvalidInputError("confirm", f"Type {eligible} to confirm.")
