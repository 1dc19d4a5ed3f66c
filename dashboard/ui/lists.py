"""Delivery lists: pagination and match counts."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any, Final, cast
from uuid import UUID

from flask import g, request, url_for
from psycopg import Connection

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.counts import FilterMatchCount, count_matching_deliveries
from fencepost.dashboard.ui.filters import (
    FilterChip,
    active_filter_chips,
    narrow_to_dead_letters,
    read_asked_params,
    url_with_absolute_times,
)
from fencepost.dashboard.ui.layout import PREFERENCES, rows_per_page
from fencepost.dashboard.ui.names import subscription_names_by_id
from fencepost.dashboard.ui.periods import ListPeriod
from fencepost.dashboard.ui.search import Search
from fencepost.dashboard.ui.unsent import (
    SCAN_LIMIT_AMONG_DELIVERIES,
    UnsentEvent,
    add_unsent_events,
    filter_listed_events,
    is_only_unsent,
    narrow_to_events,
    read_unsent_page,
)
from fencepost.deliveries.filters import BACKLOG_STATISTIC_NAME, DeliveryFilter, parse_time_bound
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.states import State
from fencepost.errors import InvalidInputError
from fencepost.ids import uuid7_timestamp
from fencepost.models import Delivery
from fencepost.stats.counted import FoundDeliveries

PAGE_SIZES: Final = sorted(map(int, PREFERENCES["rows"].values))
MAX_NEW_ROWS_COUNTED: Final = 100
LAST_PAGE_CURSOR: Final = "end"  # ``before=end`` requests the last page; real cursors are longer


@dataclass(frozen=True, slots=True)
class DeliveryListPage:
    """One page of a delivery list, newest first."""

    scope: DeliveryFilter  # the list filter plus the page's own conditions, such as "in the DLQ"
    params: Mapping[str, list[str]]  # only the user's list filter, for forms and links
    chips: Sequence[FilterChip]
    rows: Sequence[Delivery]
    events: Sequence[UnsentEvent]
    # The time to which events were searched, if that is less than the deliveries cover.
    events_looked_to: datetime | None
    matched: FilterMatchCount
    # The time back to which deliveries were searched, if the search gave up before filling the
    # page.
    looked_to: datetime | None
    has_gaps: bool  # the rows are only the latest that a figure counted
    clear_url: str
    newest_url: str | None
    prev_url: str | None
    next_url: str | None
    oldest_url: str | None
    pinned_url: str  # an absolute URL for sharing, with relative times replaced by timestamps
    mark: str  # a short hash of the list filter
    top: str | None  # cursor of the first row
    names: Mapping[UUID, str]  # subscription names by id

    @property
    def bulk_action_params(self) -> Mapping[str, list[str]]:
        """The filter for bulk actions. It lists the states, or they would cover only the DLQ."""
        return replace(self.scope, state=self.scope.state or tuple(State)).to_params()

    @property
    def is_first_page(self) -> bool:
        """Whether this was the first page when it was loaded."""
        return self.prev_url is None and (bool(self.rows or self.events) or self.newest_url is None)

    @property
    def zero_new_row_count(self) -> RowsAddedSinceLoad:
        """The initial, zero count of new rows."""
        return RowsAddedSinceLoad(0, self.top, presentation.format_rfc3339(g.now))


def read_delivery_list_page(
    conn: Connection[Any],
    endpoint: str,
    search: Search,
    *,
    is_dlq: bool = False,
    preserved_params: Mapping[str, Any] | None = None,
) -> DeliveryListPage:
    """Load the page that the query string asks for. Raises InvalidInputError.

    ``preserved_params`` holds parameters other than filters that every link preserves.
    """
    scope = user_filter = search.scope
    if is_dlq:
        scope = narrow_to_dead_letters(search.scope)
        user_filter = replace(search.scope, state=(), discarded=None)
    limit = _read_page_size()
    fingerprint = scope.fingerprint()
    after, before = _read_cursor_params()
    params = user_filter.to_params()
    preserved_params = preserved_params or {}
    share_url = url_with_absolute_times(conn, endpoint, user_filter, preserved_params)
    listed = _read_rows(
        ListPeriod(scope).scope,
        search.similar_events,
        limit,
        _read_place(fingerprint, after, before),
    )
    page = listed.page
    rows = [row for row in page.rows if isinstance(row, Delivery)]
    unsent = [row for row in page.rows if isinstance(row, UnsentEvent)]
    query = {**read_asked_params(is_dlq=is_dlq), **preserved_params}
    names = name_destinations(rows, unsent, scope.sub)
    if limit != rows_per_page():
        query["limit"] = limit

    def page_url(**cursor: str | None) -> str:
        return url_for(endpoint, **{**query, **cursor})

    def encode_cursor(position: KeysetPosition | None) -> str | None:
        return process_services().cursor_codec().encode(position, scope=fingerprint)

    is_first_page = not (after or before)
    return DeliveryListPage(
        scope=listed.scope,
        params=params,
        chips=active_filter_chips(endpoint, params, names, preserved_params),
        rows=rows,
        events=unsent,
        events_looked_to=listed.events_looked_to,
        matched=listed.matched,
        looked_to=listed.looked_to if len(page.rows) < limit else None,
        has_gaps=listed.has_gaps,
        clear_url=url_for(endpoint, **preserved_params),
        newest_url=None if is_first_page else page_url(),
        prev_url=page_url(before=encode_cursor(page.prev)) if page.prev else None,
        next_url=page_url(after=encode_cursor(page.next)) if page.next else None,
        oldest_url=page_url(before=LAST_PAGE_CURSOR) if page.next else None,
        pinned_url=share_url,
        mark=fingerprint,
        top=encode_cursor(listed.top),
        names=names,
    )


@dataclass(frozen=True, slots=True)
class _ListedRows:
    """The deliveries and events of a page. ``DeliveryListPage`` explains the fields."""

    scope: DeliveryFilter
    page: Page[Delivery | UnsentEvent]
    matched: FilterMatchCount
    looked_to: datetime | None
    events_looked_to: datetime | None = None
    has_gaps: bool = False
    top: KeysetPosition | None = None


def _read_rows(
    scope: DeliveryFilter, similar: Sequence[UUID] | None, limit: int, place: Mapping[str, Any]
) -> _ListedRows:
    events = filter_listed_events(scope, similar)
    if is_only_unsent():
        only, _ = add_unsent_events(Page([], None, None), scope, events, limit, **place)
        return _ListedRows(
            scope, only, FilterMatchCount(0, True), _partial_scan_cutoff_time(only, limit)
        )
    if similar:
        scope = narrow_to_events(scope, similar)

    def fetch(narrowed: DeliveryFilter) -> Page[Delivery]:
        return ops.deliveries.list_delivery_page(ctx, narrowed, limit=limit, **place)

    is_backwards = bool(place["before"] or place["is_from_end"])
    page, found = fetch_or_look_up(scope, fetch, limit, is_backwards=is_backwards)
    if found and found.is_whole:
        matched = count_matching_deliveries(replace(scope, id=tuple(found.ids)))
    else:
        matched = count_matching_deliveries(scope)
    if matched.ids is not None and _has_stopped_early(page, limit, is_backwards=is_backwards):
        page = fetch(replace(scope, id=tuple(matched.ids))) if matched.ids else Page([], None, None)
        found = None
    if not matched.is_whole:  # the rows may have been looked up beyond what was counted
        matched = replace(matched, count=max(matched.count, len(page.rows)))
    merged, events_looked_to = add_unsent_events(page, scope, events, limit, **place)
    return _ListedRows(
        scope,
        merged,
        matched,
        _partial_scan_cutoff_time(page, limit),
        events_looked_to,
        has_gaps=bool(found and not found.is_whole),
        top=scope.sort_key_of(page.rows[0]) if page.rows else None,
    )


def name_destinations(
    rows: Sequence[Delivery], events: Sequence[UnsentEvent], more: Sequence[UUID] = ()
) -> Mapping[UUID, str]:
    """Return the names of the subscriptions in a list."""
    missed = {miss.subscription_id for each in events for miss in each.misses}
    ids = {*more, *filter(None, missed), *(row.subscription_id for row in rows)}
    return subscription_names_by_id(ids)


def _read_cursor_params() -> tuple[str | None, str | None]:
    after = request.args.get("after") or None
    before = request.args.get("before") or None
    if after and before:
        raise InvalidInputError("before", "give either after or before")
    return after, before


def fetch_or_look_up(
    scope: DeliveryFilter,
    fetch: Callable[[DeliveryFilter], Page[Delivery]],
    limit: int,
    *,
    is_backwards: bool,
) -> tuple[Page[Delivery], FoundDeliveries | None]:
    """Scan for a page. If that stops early, let the statistics say where a figure's rows are."""
    page = fetch(scope)
    has_stopped_early = _has_stopped_early(page, limit, is_backwards=is_backwards)
    if not has_stopped_early or scope.counted in {None, BACKLOG_STATISTIC_NAME}:
        return page, None
    found = ops.counted.find_counted(ctx, scope, g.now)
    if not found.ids:
        return page, None
    looked_up = fetch(replace(scope, id=tuple(found.ids)))
    if len(looked_up.rows) < len(page.rows):  # the statistics are behind
        return page, None
    if found.is_whole:
        return looked_up, found
    if is_backwards or len(looked_up.rows) == len(page.rows):
        return page, None
    return replace(looked_up, next=scope.sort_key_of(looked_up.rows[-1])), found


def _has_stopped_early(page: Page[Delivery], limit: int, *, is_backwards: bool) -> bool:
    return len(page.rows) < limit and bool(page.prev if is_backwards else page.next)


def _read_place(fingerprint: str, after: str | None, before: str | None) -> dict[str, Any]:
    decode = partial(process_services().cursor_codec().decode, scope=fingerprint)
    is_from_end = before == LAST_PAGE_CURSOR
    return {
        "after": decode(after, field="after"),
        "before": None if is_from_end else decode(before, field="before"),
        "is_from_end": is_from_end,
    }


def _partial_scan_cutoff_time(page: Page[Any], limit: int) -> datetime | None:
    """Return how far back the scan went, if it stopped before the page was full."""
    if page.next is None or len(page.rows) >= limit:
        return None
    return page.next.at or uuid7_timestamp(cast("UUID", page.next.id))


@dataclass(frozen=True, slots=True)
class RowsAddedSinceLoad:
    """The number of rows added to a list since it was loaded."""

    count: int  # capped at MAX_NEW_ROWS_COUNTED
    top: str | None  # cursor of the first delivery at load time
    loaded: str | None  # that time, since an event's id may be from another clock

    @property
    def button_label(self) -> str:
        """The label of the button that shows the new rows."""
        plus = "+" if self.count >= MAX_NEW_ROWS_COUNTED else ""
        return f"{self.count}{plus} new, show"


def count_rows_since_load(scope: DeliveryFilter) -> RowsAddedSinceLoad:
    """Count the rows newer than the ``top`` cursor, which must belong to this list."""
    top = request.args.get("top") or None
    before = process_services().cursor_codec().decode(top, scope=scope.fingerprint(), field="top")
    count = 0
    if not is_only_unsent():
        page = ops.deliveries.list_delivery_page(
            ctx, ListPeriod(scope).scope, limit=MAX_NEW_ROWS_COUNTED, before=before
        )
        count = len(page.rows)
    loaded = request.args.get("loaded") or None
    since = parse_time_bound("loaded", loaded)
    if isinstance(since, datetime) and (events := filter_listed_events(scope)):
        since = max(since, events.since or since)
        events = replace(events, since=since, scan_limit=SCAN_LIMIT_AMONG_DELIVERIES)
        unsent = read_unsent_page(events, scope, limit=MAX_NEW_ROWS_COUNTED)
        count += sum(bool(each.misses) for each in unsent.rows)
    return RowsAddedSinceLoad(min(count, MAX_NEW_ROWS_COUNTED), top, loaded)


def _read_page_size() -> int:
    text = request.args.get("limit") or str(rows_per_page())
    if text not in PREFERENCES["rows"].values:
        raise InvalidInputError("limit", f"limit is one of {', '.join(map(str, PAGE_SIZES))}")
    return int(text)
