"""An incident's events by type and by cause: tables in which each count links to its rows."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from fencepost.dashboard.runtime import event_type_display_name, is_portal_request
from fencepost.dashboard.ui import incidents
from fencepost.deliveries.filters import StatusCodeRange
from fencepost.deliveries.grouping import group_by
from fencepost.deliveries.places import Place
from fencepost.health.account_summaries import Breakdown, Tally
from fencepost.health.story import IncidentReport
from fencepost.models import ErrorClass
from fencepost.store.lists import MAX_SUCCESS_STATUS

MAX_ROWS: Final = 20


class Cell(NamedTuple):
    """A count, and the URL that lists its deliveries."""

    text: str
    url: str | None


class Table(NamedTuple):
    """Each row has a label, and its cells by column. ``left_out`` more rows are not shown."""

    columns: Sequence[str]
    rows: Sequence[tuple[str, Mapping[str, Cell]]]
    left_out: int


class _Group(NamedTuple):
    label: str
    tallies: Sequence[Tally]
    fields: Mapping[str, Any] | None  # those of the list filter that selects it


def build_tables(report: IncidentReport, breakdown: Breakdown) -> Mapping[str, Table]:
    """Return the tables "type" and "cause". A success clears a delivery's cause."""
    suffix = "+" if breakdown.is_cut or report.account.is_capped else ""
    undelivered = [each for each in breakdown.tallies if each.place != Place.ARRIVED]
    by_cause = _by_status if is_portal_request() else _by_cause
    return {
        "type": _build_table(report, _by_type(breakdown.tallies), suffix),
        "cause": _build_table(report, by_cause(undelivered), suffix),
    }


def _by_type(tallies: Sequence[Tally]) -> Iterator[_Group]:
    groups = group_by(tallies, lambda each: event_type_display_name(each.event_type))
    for name, members in groups.items():
        yield _Group(name, members, {"type": (name,)})


def _by_cause(tallies: Sequence[Tally]) -> Iterator[_Group]:
    failed = (each for each in tallies if each.error)
    groups = group_by(failed, lambda each: (each.error, each.status))
    for (error, status), members in groups.items():
        fields = None
        if error in set(ErrorClass):  # a newer worker may know more
            fields = {"err": (ErrorClass(error),), "code": (StatusCodeRange(status, status),)}
        yield _Group(incidents.describe_cause(error, status), members, fields)


def _by_status(tallies: Sequence[Tally]) -> Iterator[_Group]:
    """Group as the portal's lists can filter: by status alone. A row names all of its causes."""
    listed = (each for each in tallies if each.error or each.status <= MAX_SUCCESS_STATUS)
    for status, members in group_by(listed, lambda each: each.status).items():
        errors = {each.error for each in members}
        if any(errors):
            causes = {incidents.describe_cause(each, status) or "Not tried" for each in errors}
            label = " / ".join(sorted(causes))
            yield _Group(label, members, {"code": (StatusCodeRange(status, status),)})


def _rank(group: _Group) -> tuple[int, int, str]:
    """Put first what has not arrived."""
    undelivered = sum(each.number for each in group.tallies if each.place != Place.ARRIVED)
    return -undelivered, -sum(each.number for each in group.tallies), group.label


def _build_table(report: IncidentReport, groups: Iterator[_Group], suffix: str) -> Table:
    ranked = sorted(groups, key=_rank)
    shown = ranked[:MAX_ROWS]
    places = {each.place for group in shown for each in group.tallies}
    return Table(
        columns=[incidents.label_place(place) for place in Place if place in places],
        rows=[(group.label, _build_cells(report, group, suffix)) for group in shown],
        left_out=len(ranked) - len(shown),
    )


def _build_cells(report: IncidentReport, group: _Group, suffix: str) -> Mapping[str, Cell]:
    counts = Counter[Place]()
    for each in group.tallies:
        counts[Place(each.place)] += each.number
    cells = {}
    for place, count in counts.items():
        url = None
        if group.fields:
            scope = incidents.place_filter(report, place)
            url = incidents.delivery_list_url(replace(scope, **group.fields))
        cells[incidents.label_place(place)] = Cell(f"{count:,}{suffix}", url)
    return cells
