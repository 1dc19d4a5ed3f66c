"""``/dlq``: the dead letters by what they died of, or one by one, and what to do about them."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, request, url_for
from psycopg import Connection
from sqlalchemy import select

from fencepost.dashboard import filters
from fencepost.dashboard.auth import requires
from fencepost.dashboard.database import connection
from fencepost.dashboard.filters import chips, dead_letters, pinned_url, read_filter
from fencepost.dashboard.htmx import render_list, render_region, shared
from fencepost.dashboard.lists import as_csv, read_listing, read_news
from fencepost.dashboard.models import Event, Subscription, db
from fencepost.dashboard.names import names_of
from fencepost.deliveries.dead_letters import DeadGroup, DeadGroups
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.models import COUNT_CAP, Delivery
from fencepost.errors import InvalidInputError
from fencepost.stats.figures import Window
from fencepost.store import bulk
from fencepost.store.backlog import count_dead, read_groups, read_last_entry
from fencepost.store.deliveries import count_capped
from fencepost.store.figures import read_figures
from fencepost.store.lists import read_clock

blueprint = Blueprint("dlq", __name__)

_ONE_BY_ONE: Final = {"group": "none"}
_OF_A_LIST: Final = frozenset({"after", "before", "limit"})
_MARK_LENGTH: Final = 8


@blueprint.get("/dlq")
@requires("viewer")
def index() -> Response:
    """Show the dead letters that nobody gave up, grouped by cause or as a list."""
    # What only a list has asks for the list.
    is_paged = not _OF_A_LIST.isdisjoint(request.args)
    group = request.args.get("group") or ("none" if is_paged else "signature")
    if group == "none":
        return _list()
    if group != "signature":
        raise InvalidInputError("group", "group is one of signature, none")
    return _groups()


def _list() -> Response:
    conn = connection()
    listing = read_listing(conn, "dlq.index", is_dlq=True, kept=_ONE_BY_ONE)
    return render_list(
        "dlq/list.html",
        url=listing.url,
        listing=listing,
        obstacles=obstacles(listing.rows),
        past=None if listing.rows else read_past(conn),
        params=listing.params,
        kept=_ONE_BY_ONE,
        **_frame(listing.params),
        pinned_url=listing.pinned_url,
    )


def _groups() -> Response:
    conn, chosen = connection(), _chosen()
    params = chosen.to_params()
    query: dict[str, Any] = dict(params)
    found = _grouped(chosen)
    return render_list(
        "dlq/groups.html",
        url=url_for("dlq.index", **query),
        **found,
        **_frame(params),
        pinned_url=pinned_url(conn, "dlq.index", chosen, {}),
    )


def _grouped(chosen: DeliveryFilter, before: Sequence[str] = ()) -> dict[str, Any]:
    """Read the groups; those in ``before`` stay where they are."""
    conn, params = connection(), chosen.to_params()
    found = read_groups(conn, chosen)
    return {
        "found": found,
        "groups": shown_groups(found, dead_letters(chosen), before=before),
        "scope": dead_letters(chosen).to_params(),
        "chips": chips("dlq.index", params, names_of(set(chosen.sub)), {}),
        "past": None if found.rows else read_past(conn),
        "params": params,
        "kept": {},
    }


def _frame(params: Mapping[str, list[str]]) -> dict[str, Any]:
    """Give what both forms of the page have around their rows."""
    conn = connection()
    return {
        "totals": read_totals(conn),
        "running": bulk.list_running(conn),
        "form": filters.read(params),
    }


@blueprint.get("/dlq/export.csv")
@requires("viewer")
def export() -> Response:
    """Hand out the dead letters that match as a file."""
    return as_csv(dead_letters(_chosen()), name="dead-letters")


@blueprint.get("/_f/dlq/totals")
@requires("viewer")
@shared
def totals() -> Response:
    """Refresh the numbers of the head."""
    found = read_totals(connection())
    return render_region("dlq/_page.html", "totals", version=found, totals=found)


@blueprint.get("/_f/dlq/groups")
@requires("viewer")
def groups() -> Response:
    """Refresh the groups: those that are on the page stay where they are."""
    marks = request.args.get("shown", "")
    before = [marks[at : at + _MARK_LENGTH] for at in range(0, len(marks), _MARK_LENGTH)]
    found = _grouped(_chosen(), before)
    return render_region("dlq/groups.html", "groups", version=(found["found"], marks), **found)


@blueprint.get("/_f/dlq/new")
@requires("viewer")
def new_rows() -> Response:
    """Count what has entered the DLQ since the list was read; the list itself does not move."""
    news = read_news(connection(), dead_letters(_chosen()))
    params = {**_chosen().to_params(), **_ONE_BY_ONE}
    return render_region("dlq/list.html", "new_rows", version=news, news=news, params=params)


def _chosen() -> DeliveryFilter:
    """Read the filter without what the page itself fixes."""
    wanted = read_filter().to_params()
    return DeliveryFilter.from_params(
        {name: values for name, values in wanted.items() if name not in {"state", "discarded"}}
    )


# What the page of the dead letters shows besides a list: totals, groups, what cannot be sent.

HOUR: Final = timedelta(hours=1)
WEEK: Final = timedelta(days=7)


@dataclass(frozen=True, slots=True)
class Totals:
    """How many there are, and how many of them have come lately.

    Attributes:
        count: exact up to ``COUNT_CAP``; more than that is as of then.
        as_of: when they were counted; None: just now.
        latest: of those that entered within the last hour.
    """

    count: int
    as_of: datetime | None
    latest: int

    @property
    def in_words(self) -> str:
        """Say how many, and how exact that is."""
        if self.as_of is not None:
            return f"about {self.count:,}"
        return f"more than {COUNT_CAP:,}" if self.count > COUNT_CAP else f"{self.count:,}"


def read_totals(conn: Connection[Any]) -> Totals:
    """Count them all, whatever the filter."""
    count, as_of = count_dead(conn)
    recent = dead_letters(DeliveryFilter(since=HOUR))
    return Totals(count, as_of, count_capped(conn, recent, COUNT_CAP) if count else 0)


@dataclass(frozen=True, slots=True)
class Past:
    """What is left to tell of an empty DLQ.

    Attributes:
        last_at: when a delivery entered it last; None: never, as far as is known.
        replayed: in the last seven days.
    """

    last_at: datetime | None
    replayed: int


def read_past(conn: Connection[Any]) -> Past:
    """Read from the figures what once was there."""
    now = read_clock(conn)
    week = read_figures(conn, Window(now - WEEK, now), of=())
    return Past(read_last_entry(conn), week.replayed)


@dataclass(frozen=True, slots=True)
class ShownGroup:
    """A group as a row of the page.

    Attributes:
        mark: of its key: short, and fit for the id of an element.
        params: the filter that finds its rows; None where no filter does.
    """

    group: DeadGroup
    mark: str
    params: Mapping[str, Sequence[str]] | None


def shown_groups(
    found: DeadGroups, chosen: DeliveryFilter, *, before: Sequence[str] = ()
) -> list[ShownGroup]:
    """Put the groups in order: the largest first, but none that is shown already moves.

    Args:
        found: the groups.
        chosen: the filter of the page.
        before: the marks that are on the page, from top to bottom.
    """
    rows = [_shown(group, chosen) for group in found.rows]
    places = {mark: place for place, mark in enumerate(before)}
    return sorted(rows, key=lambda row: places.get(row.mark, len(places)))


def _shown(group: DeadGroup, chosen: DeliveryFilter) -> ShownGroup:
    key = f"{group.subscription_id} {group.error} {group.status}"
    scope = group.scope(chosen)
    return ShownGroup(
        group,
        hashlib.sha256(key.encode()).hexdigest()[:8],
        None if scope is None else scope.to_params(),
    )


def obstacles(rows: Collection[Delivery]) -> Mapping[UUID, str]:
    """Say of each delivery that cannot be sent again why; the others are left out."""
    removed = _ids(Subscription, {row.subscription_id for row in rows}, Subscription.removed_at)
    erased = _ids(Event, {row.event_id for row in rows}, Event.erased_at)
    found = {row.id: "payload erased" for row in rows if row.event_id in erased}
    gone = {row.id: "subscription removed" for row in rows if row.subscription_id in removed}
    return found | gone


def _ids(model: Any, wanted: Collection[UUID], moment: Any) -> set[UUID]:  # noqa: ANN401 - a column
    if not wanted:
        return set()
    query = select(model.id).where(model.id.in_(wanted), moment.is_not(None))
    return set(db.session.scalars(query))
