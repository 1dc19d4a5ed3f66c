"""The operator's list of events: one row each, with where it went or why it went nowhere."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, cast
from uuid import UUID

from flask import request, url_for
from werkzeug.datastructures import MultiDict

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.filters import pick_single_params
from fencepost.dashboard.ui.layout import rows_per_page
from fencepost.dashboard.ui.names import subscription_names_by_id
from fencepost.dashboard.ui.presentation import StateStyle
from fencepost.deliveries.filters import DeliveryFilter, parse_ids
from fencepost.ids import uuid7_timestamp
from fencepost.models import Event, EventRoutingStatus
from fencepost.store.history.event_log import (
    MAX_DELIVERIES_SHOWN_PER_EVENT,
    EventListFilter,
    LoggedEvent,
)
from fencepost.store.history.events import RefsAndIdempotencyKey
from fencepost.store.lists import resolve_relative_times

_FILTER_PARAMETERS: Final = ("tenant", "type", "q", "from", "to", "passed_by")
_STATUS_TONES_WORST_FIRST: Final = ("bad", "warn", "busy", "quiet")


@dataclass(frozen=True, slots=True)
class EventListRow:
    """An event as its list shows it."""

    event: Event
    label: str
    routing: EventRoutingStatus
    look: StateStyle
    outcome: str


def read_event_filter(args: MultiDict[str, str]) -> tuple[EventListFilter, str]:
    """Parse the event list's filter, and return it with its cursor scope.

    Raises InvalidInputError.
    """
    params = pick_single_params(args, _FILTER_PARAMETERS)
    passed_by = next(iter(parse_ids("passed_by", params.pop("passed_by"))), None)
    parsed = DeliveryFilter.from_params(params)
    times = resolve_relative_times(current_request_connection(), parsed)
    scope = EventListFilter(
        tenant=next(iter(parsed.tenant), None),
        q=parsed.q,
        since=cast("datetime | None", times.since),
        until=cast("datetime | None", times.until),
        type=next(iter(parsed.type), None),
        passed_by=passed_by,
    )
    return scope, f"events {parsed.fingerprint()} {passed_by or ''}".strip()


def load_list_template_context() -> dict[str, Any]:
    """Load the template context of the list that this request asks for."""
    raw_params = {name: request.args.get(name, "").strip() for name in _FILTER_PARAMETERS}
    params: dict[str, Any] = {name: value for name, value in raw_params.items() if value}
    scope, cursor_scope = read_event_filter(MultiDict(params))
    cursors = process_services().cursor_codec()
    after = request.args.get("after") or None
    limit = rows_per_page()
    page = ops.event_log.list_event_page(
        ctx, scope, limit=limit, after=cursors.decode(after, scope=cursor_scope, field="after")
    )
    names = subscription_names_by_id(
        {each.subscription_id for row in page.rows for each in row.deliveries[:1]}
    )
    next_cursor = cursors.encode(page.next, scope=cursor_scope)
    scan_end = page.next if len(page.rows) < limit else None
    return {
        "url": url_for("events.index", **params, after=after),
        "chosen": params,
        "passed_by": name_of_passed_endpoint(scope),
        "rows": [_build_event_row(logged, names) for logged in page.rows],
        "newest_url": after and url_for("events.index", **params),
        "older_url": next_cursor and url_for("events.index", **params, after=next_cursor),
        "looked_to": scan_end and uuid7_timestamp(cast("UUID", scan_end.id)),
    }


def name_of_passed_endpoint(scope: EventListFilter) -> str | None:
    """Return the name of the subscription that the listed events have passed by, if they have."""
    if scope.passed_by is None:
        return None
    return subscription_names_by_id({scope.passed_by}).get(scope.passed_by, str(scope.passed_by))


def _build_event_row(logged: LoggedEvent, names: Mapping[UUID, str]) -> EventListRow:
    event = logged.event
    routing = logged.routing
    label = RefsAndIdempotencyKey.from_refs_and_key(
        logged.refs, event.idempotency_key
    ).refs_or_key_text
    styles = [presentation.delivery_status_style(delivery) for delivery in logged.deliveries]
    if not styles:
        is_pending = routing is EventRoutingStatus.PENDING
        look = presentation.PENDING_EVENT_STYLE if is_pending else presentation.NOT_SENT_STYLE
        return EventListRow(event, label, routing, look, explain_why_no_delivery(event, routing))
    if len(styles) > 1:
        counts = Counter(look.label.lower() for look in styles)
        outcome = ", ".join(f"{count} {status}" for status, count in counts.items())
        if len(styles) == MAX_DELIVERIES_SHOWN_PER_EVENT:
            outcome += f" among its first {MAX_DELIVERIES_SHOWN_PER_EVENT}"
    else:
        outcome = names.get(logged.deliveries[0].subscription_id, "a removed subscription")
    worst = min(
        styles,
        key=lambda look: (_STATUS_TONES_WORST_FIRST.index(look.tone), look.label == "Delivered"),
    )
    return EventListRow(event, label, routing, worst, outcome)


def explain_why_no_delivery(event: Event, routing: EventRoutingStatus) -> str:
    """Tell an operator why an event has no delivery, without a full stop."""
    tenant_phrase = f"of {event.tenant}" if event.tenant else "without a tenant"
    reasons = {
        EventRoutingStatus.PENDING: "It waits for a worker to create its deliveries",
        EventRoutingStatus.FILTERED: "The filter of each subscription to its type left it out",
        EventRoutingStatus.NOT_SUBSCRIBED: f"No subscription {tenant_phrase} had chosen this type",
        EventRoutingStatus.TURNED_OFF: "Each subscription to its type was turned off",
        EventRoutingStatus.NO_ENDPOINT: f"There was no subscription {tenant_phrase}",
        EventRoutingStatus.PRIVATE_TYPE: f"Its type is private, and was not open to {event.tenant}",
    }
    if routing is EventRoutingStatus.NO_ENDPOINT and not event.tenant:
        return "It names no tenant, and no subscription took such events"
    return reasons[routing]
