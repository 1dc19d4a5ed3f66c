"""The events that were not sent, and why. The list of deliveries shows them among its rows."""

import operator
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from flask import g, request

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import portal_or_dashboard_noun
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.names import load_tenant_names, tenant_name
from fencepost.dashboard.ui.presentation import StateStyle
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.events import TENANT_WILDCARD, is_reserved_type
from fencepost.ids import uuid7_timestamp
from fencepost.models import Delivery, Event, EventRoutingStatus
from fencepost.store.configuration.subscriptions import get_subscription
from fencepost.store.history.event_log import EventListFilter, LoggedEvent
from fencepost.store.history.events import RefsAndIdempotencyKey

SCAN_LIMIT_AMONG_DELIVERIES: Final = 2_000
"""How many events are looked at for one page of deliveries. The tab "Not sent" looks further."""
_MAX_MISSES_NAMED: Final = 5
_BY_ID: Final = operator.attrgetter("id")
_SHARED_FILTERS: Final = {"tenant", "sub", "type", "from", "to", "q"}


class Miss(NamedTuple):
    """Why an event did not go to a subscription or, without one, anywhere."""

    subscription_id: UUID | None
    why: str


@dataclass(frozen=True, slots=True)
class UnsentEvent:
    """An event, with a line for each place that it did not go to."""

    event: Event
    label: str
    look: StateStyle
    misses: Sequence[Miss]

    @property
    def id(self) -> UUID:
        """The event's id, by which it is sorted among the deliveries."""
        return self.event.id


def is_only_unsent() -> bool:
    """Return whether the request is for the tab "Not sent", which has no deliveries."""
    return request.blueprint == "deliveries" and request.args.get("unsent") == "1"


def can_list_events(scope: DeliveryFilter) -> bool:
    """Return whether events have all that a filter of deliveries asks about."""
    is_single = max(len(scope.tenant), len(scope.type), len(scope.sub)) <= 1
    return is_single and scope.to_params().keys() <= _SHARED_FILTERS


def filter_events(scope: DeliveryFilter, ids: Sequence[UUID] | None = None) -> EventListFilter:
    """Return the filter of the events that belong in a list, or of those with these ``ids``.

    A search also finds the events that reached one subscription but not another.
    """
    times = scope.with_absolute_times(g.now)
    events = EventListFilter(
        tenant=next(iter(scope.tenant), None),
        type=next(iter(scope.type), None),
        since=cast("datetime | None", times.since),
        until=cast("datetime | None", times.until),
    )
    if ids is not None:
        return replace(events, ids=list(ids))
    if scope.q:
        return replace(events, q=scope.q)
    if not scope.sub:
        return replace(events, has_no_delivery=True)
    tenant = get_subscription(ctx.conn, scope.sub[0], with_removed=True).tenant
    own_tenant = None if tenant == TENANT_WILDCARD else tenant
    return replace(events, missed_by=scope.sub[0], tenant=events.tenant or own_tenant)


def filter_listed_events(
    scope: DeliveryFilter, similar: Sequence[UUID] | None = None
) -> EventListFilter | None:
    """Return None if the list has no events. One subscription's are in their own tab."""
    is_wanted = scope.q or not scope.sub or is_only_unsent()
    return filter_events(scope, similar) if is_wanted and can_list_events(scope) else None


def narrow_to_events(scope: DeliveryFilter, ids: Sequence[UUID]) -> DeliveryFilter:
    """Replace a filter's text by the deliveries of these events."""
    page = ops.event_log.list_event_page(ctx, EventListFilter(ids=ids), limit=len(ids))
    found = tuple(delivery.id for each in page.rows for delivery in each.deliveries)
    return replace(scope, q=None, ref_hash=(), id=found) if found else scope


def add_unsent_events(
    page: Page[Delivery],
    scope: DeliveryFilter,
    events: EventListFilter | None,
    limit: int,
    *,
    after: KeysetPosition | None,
    before: KeysetPosition | None,
    is_from_end: bool,
) -> tuple[Page[Any], datetime | None]:
    """Merge the events of a page's span into it. Also return where their scan stopped early."""
    if events is None:
        return page, None
    if is_from_end:
        before = KeysetPosition(UUID(int=0))
    if not is_only_unsent():
        edge = page.prev if before else page.next
        bound: dict[str, Any] = {"max_id" if before else "min_id": edge and edge.id}
        events = replace(events, scan_limit=SCAN_LIMIT_AMONG_DELIVERIES, **bound)
    found = read_unsent_page(events, scope, limit=limit, after=after, before=before)
    onward = "prev" if before else "next"
    stop = getattr(found, onward) if len(found.rows) < limit and not is_only_unsent() else None
    ends: dict[str, Any] = {"next": None} if is_from_end else {}
    if stop:  # the deliveries go on, and the page says so
        ends[onward] = None
    found = replace(found, rows=[each for each in found.rows if each.misses], **ends)
    merged = _interleave(page, found, limit, is_backwards=bool(before))
    return merged, uuid7_timestamp(stop.id) if stop else None


def _interleave(
    deliveries: Page[Delivery], events: Page[UnsentEvent], limit: int, *, is_backwards: bool
) -> Page[Any]:
    """Sort both into one page, newest first. ``is_backwards`` means that they were read upwards.

    The page ends where either was read no further, because that one may have more rows after it.
    """
    pages: list[Page[Any]] = [deliveries, events]
    ends = [page.prev if is_backwards else page.next for page in pages]
    has_start = any(page.next if is_backwards else page.prev for page in pages)
    nearest, is_within = (min, operator.le) if is_backwards else (max, operator.ge)
    end = nearest(filter(None, ends), key=_BY_ID, default=None)
    rows = sorted(
        (row for page in pages for row in page.rows if not end or is_within(row.id, end.id)),
        key=_BY_ID,
        reverse=not is_backwards,
    )
    if len(rows) > limit:
        rows = rows[:limit]
        end = KeysetPosition(rows[-1].id)
    start = KeysetPosition(rows[0].id) if rows and has_start else None
    return Page(rows[::-1], start, end) if is_backwards else Page(rows, end, start)


def read_unsent_page(
    events: EventListFilter,
    scope: DeliveryFilter,
    *,
    limit: int,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[UnsentEvent]:
    """Return a page of events. ``misses`` is empty for one that went wherever it was meant to."""
    page = ops.event_log.list_event_page(ctx, events, limit=limit, after=after, before=before)
    load_tenant_names(each.event.tenant for each in page.rows)
    return Page([_describe(each, scope) for each in page.rows], page.next, page.prev)


def _describe(logged: LoggedEvent, scope: DeliveryFilter) -> UnsentEvent:
    event = logged.event
    noun = portal_or_dashboard_noun("subscription")
    misses = [
        *(
            Miss(each.subscription_id, f"Filtered out: {each.condition} is false")
            for each in logged.filtered
        ),
        *(Miss(sub, f"The {noun} was turned off") for sub in logged.passed_by),
    ]
    if not (misses or logged.deliveries):
        misses = [Miss(None, explain_why_no_delivery(event, logged.routing))]
    elif scope.sub:
        misses = [each for each in misses if each.subscription_id in scope.sub]
    elif scope.tenant and not (misses or any(each.tenant for each in logged.deliveries)):
        misses = [Miss(None, "Only subscriptions for every tenant got it")]
    if len(misses) > _MAX_MISSES_NAMED:
        misses = [Miss(None, f"{len(misses)} subscriptions filtered it out, or were turned off")]
    is_pending = logged.routing is EventRoutingStatus.PENDING
    return UnsentEvent(
        event,
        RefsAndIdempotencyKey.from_refs_and_key(
            logged.refs, event.idempotency_key
        ).refs_or_key_text,
        presentation.PENDING_EVENT_STYLE if is_pending else presentation.NOT_SENT_STYLE,
        misses,
    )


def explain_why_no_delivery(event: Event, routing: EventRoutingStatus) -> str:
    """Tell an operator why an event has no delivery, without a full stop."""
    tenant = tenant_name(event.tenant)
    tenant_phrase = f"of {tenant}" if event.tenant else "without a tenant"
    reasons = {
        EventRoutingStatus.PENDING: "It waits for a worker to create its deliveries",
        EventRoutingStatus.FILTERED: "The filter of each subscription to its type left it out",
        EventRoutingStatus.NOT_SUBSCRIBED: f"No subscription {tenant_phrase} had chosen this type",
        EventRoutingStatus.TURNED_OFF: "Each subscription to its type was turned off",
        EventRoutingStatus.NO_ENDPOINT: f"There was no subscription {tenant_phrase}",
        EventRoutingStatus.PRIVATE_TYPE: f"Its type is private, and was not open to {tenant}",
    }
    is_unchosen = routing in {EventRoutingStatus.NO_ENDPOINT, EventRoutingStatus.NOT_SUBSCRIBED}
    if is_unchosen and is_reserved_type(event.event_type):
        return "Fencepost's own event, which no subscription had chosen"
    if routing is EventRoutingStatus.NO_ENDPOINT and not event.tenant:
        return "It names no tenant, and no subscription took such events"
    return reasons[routing]
