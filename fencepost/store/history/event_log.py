"""The event log: every event, with its deliveries or the reason why it has none."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row

from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.encryption.keyring import Keyring
from fencepost.events import glob_to_sql_like
from fencepost.models import Delivery, Event, EventRoutingStatus
from fencepost.store.health.account_conditions import HAS_PASSED_BY
from fencepost.store.history import events
from fencepost.store.history.deliveries import list_deliveries_of_events
from fencepost.store.lists import fetch_page, id_range_of_prefix, query_by_key_or_ref
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column, fetch_one
from fencepost.store.sending.bodies import FilterRejection

_SQL = load_named_statements("history/event_log.sql")

MAX_DELIVERIES_SHOWN_PER_EVENT: Final = 100
"""The most deliveries, and the most filtered subscriptions, that are listed for one event."""
TYPE_FILTER_SCAN_LIMIT: Final = 20_000
"""The event type is not indexed, so a page that filters by type scans at most this many events."""


@dataclass(frozen=True, slots=True)
class EventListFilter:
    """Which events to list. ``q`` is a reference, an idempotency key, an id or an id prefix."""

    tenant: str | None = None
    q: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    type: str | None = None  # a glob, such as invoice.*
    passed_by: UUID | None = None  # a subscription that was off, and so did not get the event
    missed_by: UUID | None = None  # the same, or its filter left the event out
    has_no_delivery: bool = False
    ids: Sequence[UUID] | None = None
    min_id: UUID | None = None
    max_id: UUID | None = None
    scan_limit: int | None = None  # in place of TYPE_FILTER_SCAN_LIMIT


@dataclass(frozen=True, slots=True)
class LoggedEvent:
    """An event, and what became of it."""

    event: Event
    refs: Mapping[str, str]
    deliveries: Sequence[Delivery]
    filtered: Sequence[FilterRejection]
    routing: EventRoutingStatus
    passed_by: Sequence[UUID]  # the subscriptions that would have got it, had they been on


def list_events(
    conn: Connection[Any],
    keyring: Keyring,
    scope: EventListFilter,
    *,
    limit: int,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
) -> Page[LoggedEvent]:
    """Return a page of the log, newest first."""
    params = asdict(scope)
    bounds = {"since": _SQL.since_condition, "until": _SQL.until_condition}
    period = [sql.SQL(bound) for name, bound in bounds.items() if params[name]]
    conditions: list[sql.Composable] = [
        sql.SQL(_SQL.tenant_condition if scope.tenant else _SQL.no_condition)
    ]
    by_id = {"ids": _SQL.ids_condition, "min_id": _SQL.min_id, "max_id": _SQL.max_id}
    conditions += [sql.SQL(each) for name, each in by_id.items() if params[name] is not None]
    if text := scope.q:
        event_ids, search_params = query_by_key_or_ref(
            text, events.hash_ref(conn, keyring, text), [scope.tenant] if scope.tenant else []
        )
        conditions.append(sql.SQL(_SQL.search_condition).format(event_ids=event_ids))
        params |= search_params
        params["low"], params["high"] = id_range_of_prefix(text) or (None, None)
        params["waiting"] = events.find_in_outbox_by_ref(conn, keyring, text, scope.tenant)
    indexed_conditions = sql.SQL(" AND ").join([*period, *conditions])
    scanned_conditions: list[sql.Composable] = []
    if scope.type:
        params["type"] = glob_to_sql_like(scope.type)
        scanned_conditions.append(sql.SQL(_SQL.event_type_condition))
    if scope.passed_by:
        scanned_conditions.append(HAS_PASSED_BY)
    if scope.missed_by:
        params["passed_by"] = scope.missed_by
        scanned_conditions.append(sql.SQL(_SQL.was_missed).format(has_passed_by=HAS_PASSED_BY))
    if scope.has_no_delivery:
        scanned_conditions.append(sql.SQL(_SQL.has_no_delivery))
    if scope.has_no_delivery and not scope.type:  # few installations subscribe to our own events
        scanned_conditions.append(sql.SQL(_SQL.is_not_own))
    all_conditions = sql.SQL(" AND ").join([indexed_conditions, *scanned_conditions])
    misdated = sql.SQL(" AND ").join(
        [sql.SQL(_SQL.is_misdated_in_period), *conditions, *scanned_conditions]
    )

    def find_last_row_to_scan(
        *, keyset: sql.Composable, order: sql.Composable, place: Mapping[str, Any]
    ) -> KeysetPosition | None:
        query = sql.SQL(_SQL.find_last_row_to_scan).format(
            conditions=indexed_conditions, keyset=keyset, order=order
        )
        reach = (scope.scan_limit or TYPE_FILTER_SCAN_LIMIT) - 1
        return fetch_one(conn, KeysetPosition, query, {**params, **place, "reach": reach})

    page = fetch_page(
        conn,
        sql.SQL(_SQL.list_events_of_period if period else _SQL.list_events),
        params,
        row_factory=class_row(Event),
        position=lambda event: KeysetPosition(event.id),
        limit=limit,
        after=after,
        before=before,
        parts={
            "columns": events.EVENT_COLUMNS_SQL,
            "conditions": all_conditions,
            "misdated": misdated,
        },
        scan_end_finder=find_last_row_to_scan if scanned_conditions else None,
    )
    return Page(build_logged_events(conn, keyring, page.rows), page.next, page.prev)


def build_logged_events(
    conn: Connection[Any], keyring: Keyring, rows: Sequence[Event]
) -> list[LoggedEvent]:
    """Return the events with their references, deliveries, filtered subscriptions and routing."""
    ids = [event.id for event in rows]
    if not ids:
        return []
    refs = events.read_refs_by_event(conn, keyring, ids)
    deliveries = _empty_lists_by_id(ids)
    filtered = _empty_lists_by_id(ids)
    for delivery in list_deliveries_of_events(conn, ids, maximum=MAX_DELIVERIES_SHOWN_PER_EVENT):
        deliveries[delivery.event_id].append(delivery)
    params = {"ids": ids, "maximum": MAX_DELIVERIES_SHOWN_PER_EVENT}
    for id_, sub, *rest in conn.execute(_SQL.list_filter_exclusions, params):
        # A subscription whose filter rejected the event may have got it from a later backfill.
        if all(each.subscription_id != sub for each in deliveries[id_]):
            filtered[id_].append(FilterRejection(sub, *rest))
    unsent = [one for one in rows if not (deliveries[one.id] or filtered[one.id])]
    reasons = _read_no_delivery_reasons(conn, unsent) if unsent else {}

    def routing_status(event: Event) -> EventRoutingStatus:
        if deliveries[event.id]:
            return EventRoutingStatus.ROUTED
        if filtered[event.id]:
            return EventRoutingStatus.FILTERED
        if not event.is_fanned_out:
            return EventRoutingStatus.PENDING
        return EventRoutingStatus(reasons[event.id])

    passed_by = read_passed_subscriptions(conn, rows)
    return [
        LoggedEvent(
            one,
            refs.get(one.id, {}),
            deliveries[one.id],
            filtered[one.id],
            routing_status(one),
            passed_by[one.id],
        )
        for one in rows
    ]


def read_passed_subscriptions(
    conn: Connection[Any], rows: Sequence[Event]
) -> dict[UUID, list[UUID]]:
    """Return for each event the subscriptions that it passed by, because they were off."""
    passed_by = _empty_lists_by_id([event.id for event in rows])
    params = {
        "ids": list(passed_by),
        "tenants": [event.tenant for event in rows],
        "since": min(event.created_at for event in rows),
        "maximum": MAX_DELIVERIES_SHOWN_PER_EVENT,
    }
    query = sql.SQL(_SQL.list_passed_by).format(has_passed_by=HAS_PASSED_BY)
    for sub in fetch_column(conn, _SQL.list_subscriptions_that_were_off, params):
        for id_ in fetch_column(conn, query, params | {"passed_by": sub}):
            passed_by[id_].append(sub)
    return passed_by


def explain_unsent(conn: Connection[Any], event: Event) -> EventRoutingStatus:
    """Return why an event has no delivery, given that no filter left it out."""
    if not event.is_fanned_out:
        return EventRoutingStatus.PENDING
    return EventRoutingStatus(_read_no_delivery_reasons(conn, [event])[event.id])


def _empty_lists_by_id(ids: Sequence[UUID]) -> dict[UUID, list[Any]]:
    return {id_: [] for id_ in ids}


def _read_no_delivery_reasons(conn: Connection[Any], rows: Sequence[Event]) -> dict[UUID, str]:
    params = {
        "ids": [event.id for event in rows],
        "tenants": [event.tenant for event in rows],
        "types": [event.event_type for event in rows],
        "times": [event.created_at for event in rows],
    }
    return dict(conn.execute(_SQL.read_no_delivery_reasons, params).fetchall())
