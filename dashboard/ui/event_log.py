"""The portal's event log: a line for each delivery, and for each event that had none."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from flask import g, request, url_for

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.lists import fetch_or_look_up
from fencepost.dashboard.ui.log_filter import LogFilter
from fencepost.dashboard.ui.names import subscription_names_by_id
from fencepost.dashboard.ui.periods import ListPeriod
from fencepost.dashboard.ui.presentation import StateStyle
from fencepost.dashboard.ui.rows import DeliveryListRows
from fencepost.dashboard.ui.search import understand
from fencepost.dashboard.ui.unsent import add_unsent_events, can_list_events, filter_events
from fencepost.deliveries import filters
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.pagination import KeysetPosition
from fencepost.deliveries.states import UNDER_LEASE
from fencepost.models import Delivery, EventRoutingStatus
from fencepost.store.history.event_log import LoggedEvent
from fencepost.store.history.events import RefsAndIdempotencyKey

ROWS_PER_PAGE: Final = 25
LOG_PREVIEW_ROWS: Final = 8  # in the short log on the pages of endpoints


@dataclass(frozen=True, slots=True)
class EventLogRow:
    """A line of the log: an event and one endpoint, or an event that went to no endpoint."""

    event_id: UUID
    event_type: str
    label: str
    at: datetime
    look: StateStyle
    says: str
    subscription_id: UUID | None = None
    delivery: Delivery | None = None


class _LogPage(NamedTuple):
    lines: list[EventLogRow]
    next: KeysetPosition | None
    unsent_since: datetime | None = None  # where the search for unsent events stopped early


def load_log_template_context(log: LogFilter, *, is_short: bool = False) -> dict[str, Any]:
    """Load the template context of a log.

    A refresh lists only what existed when the page was loaded, so that no line moves.
    """
    params = log.params
    cursors = process_services().cursor_codec()
    cursor_scope = f"log {log.tab} {log.scope.fingerprint()} {log.passed_by}"
    cursor = None if is_short else request.args.get("after") or None
    after = cursors.decode(cursor, scope=cursor_scope, field="after")
    until = _page_loaded_at()
    search = understand(log.scope)
    meant = replace(log, scope=search.scope)
    limit = LOG_PREVIEW_ROWS if is_short else ROWS_PER_PAGE
    lines, next_position, unsent_since = _read_page_of_lines(meant, limit, after, until)
    loaded_at = presentation.format_rfc3339(until or g.now) if lines else None
    next_cursor = cursors.encode(next_position, scope=cursor_scope)
    ids = {log.passed_by, *(line.subscription_id for line in lines)}
    return {
        "log_filter": log,
        "search": search,
        "log_params": params,
        "lines": lines,
        "unsent_since": unsent_since,
        "names": subscription_names_by_id({id_ for id_ in ids if id_}),
        "has_news": until is not None and not after and _has_lines_since(until, meant),
        "has_failed": any(line.look.tone == "bad" for line in lines),
        "newest": url_for("events.index", **params) if after else None,
        "older": next_cursor and url_for("events.index", **params, after=next_cursor),
        "log_url": url_for(
            "events.refresh_event_log",
            **params,
            after=cursor,
            loaded=loaded_at,
            short=1 if is_short else None,
        ),
    }


def _page_loaded_at() -> datetime | None:
    """Return when the page that is being refreshed was loaded."""
    loaded = filters.parse_time_bound("loaded", request.args.get("loaded") or None)
    return loaded if isinstance(loaded, datetime) else None


def _has_lines_since(since: datetime, log: LogFilter) -> bool:
    newest = _read_page_of_lines(log, 1, None, None)
    return any(line.at >= since for line in newest.lines)


def _read_page_of_lines(
    log: LogFilter, limit: int, after: KeysetPosition | None, until: datetime | None
) -> _LogPage:
    scope = ListPeriod(log.with_tab).scope.with_absolute_times(g.now)
    if until:
        scope = replace(scope, until=min(cast("datetime", scope.until or until), until))
    if can_list_events(scope) and not scope.as_sent and (log.passed_by or not scope.sub):
        events = replace(filter_events(scope), has_no_delivery=False, passed_by=log.passed_by)
        page = ops.event_log.list_event_page(ctx, events, limit=limit, after=after)
        if log.passed_by:
            return _LogPage([_passed_by_line(each, log.passed_by) for each in page.rows], page.next)
        if page.rows or not scope.q:  # or else the text may be a delivery's id
            return _LogPage(log_lines_for_events(page.rows), page.next)
    return _read_page_of_deliveries(scope, limit, after)


def _read_page_of_deliveries(
    scope: DeliveryFilter, limit: int, after: KeysetPosition | None
) -> _LogPage:
    """One endpoint's page also has the events that its filter left out, or that passed it by."""
    fetch = partial(ops.deliveries.list_delivery_page, ctx, limit=limit, after=after)
    found, _ = fetch_or_look_up(scope, fetch, limit, is_backwards=False)
    events = filter_events(scope) if scope.sub and can_list_events(scope) else None
    page, unsent_since = add_unsent_events(
        found, scope, events, limit, after=after, before=None, is_from_end=False
    )
    by_id = _log_rows_by_delivery_id(found.rows, is_by_entry=scope.is_sorted_by_dlq_time)
    lines = []
    for row in page.rows:
        if isinstance(row, Delivery):
            lines.append(by_id[row.id])
            continue
        line = partial(EventLogRow, row.id, row.event.event_type, row.label, row.event.created_at)
        lines += [line(row.look, why, sub) for sub, why in row.misses if sub]
    return _LogPage(lines, page.next, unsent_since)


def log_lines_for_events(events: Sequence[LoggedEvent]) -> list[EventLogRow]:
    """Return the log lines of the events, in the events' order."""
    delivery_lines = _log_rows_by_delivery_id(
        [each for logged in events for each in logged.deliveries]
    )
    return [line for logged in events for line in _lines_of_one_event(logged, delivery_lines)]


def _lines_of_one_event(
    logged: LoggedEvent, delivery_lines: Mapping[UUID, EventLogRow]
) -> Iterator[EventLogRow]:
    line = _line_without_delivery(logged)
    yield from (replace(delivery_lines[each.id], at=line.at) for each in logged.deliveries)
    for each in logged.filtered:
        text = f"Filtered out: {each.condition} is false"
        yield replace(line, says=text, subscription_id=each.subscription_id)
    yield from (_passed_by_line(logged, sub) for sub in logged.passed_by)
    if not (logged.deliveries or logged.filtered or logged.passed_by):
        yield line


def _passed_by_line(logged: LoggedEvent, sub: UUID) -> EventLogRow:
    return replace(
        _line_without_delivery(logged), says="The endpoint was turned off", subscription_id=sub
    )


def _line_without_delivery(logged: LoggedEvent) -> EventLogRow:
    event = logged.event
    label = RefsAndIdempotencyKey.from_refs_and_key(
        logged.refs, event.idempotency_key
    ).refs_or_key_text
    is_pending = logged.routing is EventRoutingStatus.PENDING
    look = presentation.PENDING_EVENT_STYLE if is_pending else presentation.NOT_SENT_STYLE
    says = logged.routing.why_no_delivery or ""
    return EventLogRow(event.id, event.event_type, label, event.created_at, look, says)


def _log_rows_by_delivery_id(
    deliveries: Sequence[Delivery], *, is_by_entry: bool = False
) -> dict[UUID, EventLogRow]:
    rows = DeliveryListRows(deliveries) if deliveries else ()
    lines = {}
    for delivery, label, _, outcome, _ in rows:
        at = cast("datetime", delivery.dead_at) if is_by_entry else delivery.created_at
        has_response = delivery.last_status and delivery.current_state not in UNDER_LEASE
        text = outcome if has_response else presentation.describe_last_attempt_outcome(delivery)
        if presentation.awaits_replayed_attempt(delivery):
            text = "Replayed"
        lines[delivery.id] = EventLogRow(
            delivery.event_id,
            delivery.event_type,
            label.refs_or_key_text,
            at,
            presentation.delivery_status_style(delivery),
            text,
            delivery.subscription_id,
            delivery,
        )
    return lines
