"""Lists of deliveries: the query string read, the page of rows, and the addresses around it."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import chain
from typing import Any, Final, cast
from uuid import UUID

from flask import Response, g, request, stream_with_context, url_for
from psycopg import Connection

from fencepost.dashboard import presentation
from fencepost.dashboard.database import TooSlowError, connection, transaction
from fencepost.dashboard.filters import Chip, chips, dead_letters, pinned_url, read_filter
from fencepost.dashboard.layout import PREFERENCES, rows_per_page
from fencepost.dashboard.models import db
from fencepost.dashboard.names import names_of
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.filters import Cursors, DeliveryFilter, Page, Position
from fencepost.deliveries.models import COUNT_CAP, Delivery
from fencepost.deliveries.states import State
from fencepost.errors import InvalidInputError
from fencepost.publish import time_of
from fencepost.stats.figures import Window
from fencepost.store import deliveries
from fencepost.store.deliveries import count_in_reach
from fencepost.store.figures import read_figures_of_each
from fencepost.store.lists import pin
from fencepost.store.rollups import EVERYTHING
from fencepost.text import format_moment, keep_lines

LIMITS: Final = sorted(map(int, PREFERENCES["rows"].values))
MOST_NEW: Final = 100
END: Final = "end"
"""In a cursor's place: before the end is the last page. No cursor is so short."""


@dataclass(frozen=True, slots=True)
class Listing:
    """One page of a list of deliveries.

    Attributes:
        scope: the filter, with what the page itself fixes.
        params: the filter as the reader chose it, for the form and for links.
        rows: the page's deliveries, newest first.
        matched: how many the filter matches.
        looked_to: where looking ended before the page was full; None: it is full, or the last.
        url: the canonical address of this page of the list.
        pinned_url: the whole address of the list, its times fixed: for somebody else, later.
        mark: differs between filters.
        top: the cursor of what is newer than this page; None when the list is empty.
        names: of the subscriptions that occur.
    """

    scope: DeliveryFilter
    params: Mapping[str, list[str]]
    chips: Sequence[Chip]
    rows: Sequence[Delivery]
    matched: ListCount
    looked_to: datetime | None
    url: str
    clear_url: str
    newest_url: str | None
    prev_url: str | None
    next_url: str | None
    oldest_url: str | None
    pinned_url: str
    mark: str
    top: str | None
    limit: int
    names: Mapping[UUID, str]

    @property
    def selectable(self) -> Mapping[str, list[str]]:
        """Give the filter as bulk actions need it: to them no state means the DLQ alone."""
        return replace(self.scope, state=self.scope.state or tuple(State)).to_params()

    @property
    def is_top(self) -> bool:
        """Whether the list began with this page as it was read: what is above it came since."""
        return self.prev_url is None and (bool(self.rows) or self.newest_url is None)

    @property
    def news(self) -> News:
        """Say that nothing is new yet."""
        return News(0, self.top)


def read_listing(
    conn: Connection[Any],
    endpoint: str,
    *,
    is_dlq: bool = False,
    usual: timedelta | None = None,
    kept: Mapping[str, Any] | None = None,
) -> Listing:
    """Read the page of a list that the query string asks for.

    Args:
        conn: reads only.
        endpoint: of the list.
        is_dlq: it is that of the dead letters, whatever states are asked for.
        usual: how far back it goes where nothing at all is asked for; ``from=`` is any time.
        kept: parameters of the page that are no filter, for all addresses of the list.

    Raises:
        InvalidInputError: names the parameter that cannot be read.
    """
    wanted = read_filter()
    if usual is not None and wanted == DeliveryFilter() and "from" not in request.args:
        wanted = replace(wanted, since=usual)
    scope = dead_letters(wanted) if is_dlq else wanted
    chosen = replace(wanted, state=(), discarded=None) if is_dlq else wanted
    limit = _limit()
    cursors = Cursors(runtime().secret)
    mark = scope.fingerprint()
    after, before = request.args.get("after"), request.args.get("before")
    if after and before:
        raise InvalidInputError("before", "give either after or before")
    is_from_end = before == END
    page = deliveries.list_deliveries(
        conn,
        scope,
        limit=limit,
        after=cursors.read(after or None, scope=mark, field="after"),
        before=None if is_from_end else cursors.read(before or None, scope=mark, field="before"),
        is_from_end=is_from_end,
    )
    params, kept = chosen.to_params(), kept or {}
    is_usual = usual is not None and chosen == DeliveryFilter(since=usual)
    named = {} if is_usual else params or ({"from": [""]} if usual else {})
    query: dict[str, Any] = {**named, **kept}
    if limit != rows_per_page():
        query["limit"] = limit

    def address(**cursor: str | None) -> str:
        return url_for(endpoint, **{**query, **cursor})

    names = names_of({*scope.sub, *(row.subscription_id for row in page.rows)})
    return Listing(
        scope=scope,
        params=params,
        chips=[] if is_usual else chips(endpoint, params, names, kept),
        rows=page.rows,
        matched=count_list(conn, scope),
        looked_to=_moment(page.next) if page.next and len(page.rows) < limit else None,
        url=address(after=after or None, before=before or None),
        clear_url=url_for(endpoint, **kept),
        newest_url=address() if after or before else None,
        prev_url=address(before=cursors.write(page.prev, scope=mark)) if page.prev else None,
        next_url=address(after=cursors.write(page.next, scope=mark)) if page.next else None,
        oldest_url=address(before=END) if page.next else None,
        pinned_url=pinned_url(conn, endpoint, chosen, kept),
        mark=mark,
        top=cursors.write(_first(page, scope), scope=mark),
        limit=limit,
        names=names,
    )


@dataclass(frozen=True, slots=True)
class News:
    """How many rows a list has gained since it was read.

    Attributes:
        count: up to ``MOST_NEW``, which stands for "or more".
        top: the cursor of the list's first row as it was read.
    """

    count: int
    top: str | None

    @property
    def in_words(self) -> str:
        """Say how many; beyond the limit that there are more."""
        return f"{self.count}{'+' if self.count >= MOST_NEW else ''} new, show"


def read_news(conn: Connection[Any], scope: DeliveryFilter) -> News:
    """Count what stands above the row whose cursor is in ``top``.

    Args:
        conn: reads only.
        scope: of the list.

    Raises:
        InvalidInputError: the cursor belongs to another list.
    """
    top = request.args.get("top") or None
    before = Cursors(runtime().secret).read(top, scope=scope.fingerprint(), field="top")
    page = deliveries.list_deliveries(conn, scope, limit=MOST_NEW, before=before)
    return News(len(page.rows), top)


def _first(page: Page[Delivery], scope: DeliveryFilter) -> Position | None:
    if not page.rows:
        return None
    row = page.rows[0]
    return Position(row.id, row.dead_at if scope.is_by_entry else None)


def _moment(place: Position) -> datetime:
    """Say when the row at a place was made, or entered the DLQ, as the list has it."""
    if place.at is not None:
        return place.at
    return time_of(cast("UUID", place.id))


def _limit() -> int:
    text = request.args.get("limit") or str(rows_per_page())
    if text not in PREFERENCES["rows"].values:
        raise InvalidInputError("limit", f"limit is one of {', '.join(map(str, LIMITS))}")
    return int(text)


# How many rows a list has: exact as far as it counts, and about so many beyond.

_DIGITS: Final = 3
"""Of an estimate: what follows them changes while it is read."""


@dataclass(frozen=True, slots=True)
class ListCount:
    """How many rows match.

    Attributes:
        count: up to ``COUNT_CAP``; one more stands for "more than that".
        is_whole: False: so many were found as far as was looked; there may be more.
        about: how many, where they are more than ``COUNT_CAP`` and the figures tell; else None.
    """

    count: int
    is_whole: bool
    about: int | None = None

    @property
    def in_words(self) -> str:
        """Say how many there are."""
        if self.about is not None:
            return f"About {self.about:,} match."
        if self.count > COUNT_CAP:
            return f"More than {COUNT_CAP:,} match."
        if not (self.count or self.is_whole):
            return "None found yet."
        found = f"{self.count:,} {'matches' if self.count == 1 else 'match'}."
        return found if self.is_whole else f"At least {found}"

    @property
    def in_short(self) -> str:
        """Say it in a button: with a plus where there may be more."""
        written = presentation.capped(self.count, COUNT_CAP)
        return written if self.is_whole else f"{written}+"


def count_list(conn: Connection[Any], scope: DeliveryFilter) -> ListCount:
    """Count what a list's filter matches."""
    found = count_in_reach(conn, scope, COUNT_CAP)
    about = _received(conn, scope) if found.count > COUNT_CAP else None
    return ListCount(found.count, found.is_whole, about)


def _received(conn: Connection[Any], scope: DeliveryFilter) -> int | None:
    """Add up from the figures what was received; None where the filter asks for anything else."""
    if scope.since is None:
        return None  # figures stay when deliveries are deleted
    told = DeliveryFilter(sub=scope.sub, since=scope.since, until=scope.until)
    if scope != told:
        return None
    pinned = scope.pinned(g.now)
    window = Window(pinned.since, pinned.until or g.now)  # type: ignore[arg-type]  # pinned
    parts = read_figures_of_each(conn, window, scope.sub or (EVERYTHING,), of=())
    count = sum(each.received for each in parts.values())
    return round(count, _DIGITS - len(str(count))) if count > COUNT_CAP else None


# CSV files for spreadsheets; lists of deliveries are streamed page by page.

MOST_ROWS: Final = 100_000
"""In one file: beyond that, spreadsheets give up."""

BATCH: Final = 1_000
"""Read at once, in some 10 ms; no connection is held while the reader takes its time."""

_COUNT_TIMEOUT: Final = "500 ms"
"""What is left out of the file's name rather than waited for: until then nothing is answered."""

_EVERYTHING: Final = 2**62
_FORMULA: Final = tuple("=+-@\t\r\n＝＋－＠")  # noqa: RUF001  # Excel reads the wide ones alike
_BYTE_ORDER_MARK: Final = "\ufeff"
"""Without it, Excel takes UTF-8 for the encoding of its country."""
_HEAD: Final = (
    "delivery_id", "event_id", "event_type", "subscription_id", "subscription", "state", "attempts",
    "last_status", "last_error", "dead_reason", "received_at", "entered_dlq_at",
)  # fmt: skip


def as_csv(scope: DeliveryFilter, *, name: str) -> Response:
    """Answer with what matches, in the order of the list; the file's name says if it was cut.

    Args:
        scope: which deliveries.
        name: of the file, without its ending.
    """
    scope = pin(connection(), scope)
    total = _count(scope)
    if total is None or total > MOST_ROWS:
        name += f"-first-{MOST_ROWS}" + ("" if total is None else f"-of-{total}")
    first = _read(scope, None)  # what goes wrong with it is an answer still
    return csv_file(stream_with_context(_lines(scope, first)), name=name)


def csv_file(parts: Iterable[str], *, name: str) -> Response:
    """Answer with a file that spreadsheets open as it is meant.

    Args:
        parts: of the file, from ``csv_lines``.
        name: of the file, without its ending.
    """
    response = Response(chain([_BYTE_ORDER_MARK], parts), content_type="text/csv; charset=utf-8")
    response.headers["Content-Disposition"] = f'attachment; filename="{name}.csv"'
    response.headers["Cache-Control"] = "no-store"
    return response


def csv_lines(rows: Iterable[Iterable[object]]) -> str:
    """Write rows as RFC 4180 has them, with line ends of CR and LF."""
    text = io.StringIO()
    csv.writer(text).writerows(map(cell, row) for row in rows)
    return text.getvalue()


def cell(value: object) -> str:
    """Write a cell so that no spreadsheet takes it for a formula, and no terminal for a command."""
    text = "" if value is None else keep_lines(str(value))
    return f"'{text}" if isinstance(value, str) and text.startswith(_FORMULA) else text


def _count(scope: DeliveryFilter) -> int | None:
    """Count exactly; None: that would take too long."""
    try:
        with transaction(timeout=_COUNT_TIMEOUT, conn=runtime().replica.connection()) as conn:
            return deliveries.count_capped(conn, scope, _EVERYTHING)
    except TooSlowError:
        return None


def _read(scope: DeliveryFilter, after: Position | None) -> Page[Delivery]:
    conn = runtime().replica.connection()
    return deliveries.list_deliveries(conn, scope, limit=BATCH, after=after)


def _lines(scope: DeliveryFilter, page: Page[Delivery]) -> Iterator[str]:
    yield csv_lines([_HEAD])
    left = MOST_ROWS
    while True:
        names = names_of({row.subscription_id for row in page.rows})
        db.session.remove()  # the connection is somebody else's until the next batch
        yield csv_lines(
            (
                row.id, row.event_id, row.event_type, row.subscription_id,
                names.get(row.subscription_id, ""), row.current_state, row.attempt_count,
                row.last_status, row.last_error, row.dead_reason, format_moment(row.created_at),
                "" if row.dead_at is None else format_moment(row.dead_at),
            )
            for row in page.rows[:left]
        )  # fmt: skip
        left -= len(page.rows)
        if page.next is None or left <= 0:
            return
        page = _read(scope, page.next)
