"""The event log: every event, with its deliveries or the reason why it has none."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row

from fencepost.deliveries.filters import Page, Position
from fencepost.encryption.keyring import Keyring
from fencepost.events import to_like
from fencepost.models import Delivery, Event, Routing
from fencepost.store.history import events
from fencepost.store.history.deliveries import list_of_events
from fencepost.store.lists import fetch_one, fetch_page, id_range
from fencepost.store.queries import load
from fencepost.store.sending.bodies import FilteredSubscription

_SQL = load("history/event_log.sql")

MAX_OF_EACH: Final = 100
"""The most deliveries, and the most filtered subscriptions, that are listed for one event."""
SCAN_LIMIT: Final = 20_000
"""The event type is not indexed, so a page that filters by type scans at most this many events."""


@dataclass(frozen=True, slots=True)
class EventFilter:
    """Which events to list. ``q`` is a reference, an idempotency key, an id or an id prefix."""

    tenant: str | None = None
    q: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    type: str | None = None  # a glob, such as invoice.*


@dataclass(frozen=True, slots=True)
class LoggedEvent:
    """An event, and what became of it."""

    event: Event
    refs: Mapping[str, str]
    deliveries: Sequence[Delivery]
    filtered: Sequence[FilteredSubscription]
    routing: Routing

    @property
    def position(self) -> Position:
        """The event's sort key in the log."""
        return Position(self.event.id)


def list_events(
    conn: Connection[Any],
    keyring: Keyring,
    scope: EventFilter,
    *,
    limit: int,
    after: Position | None = None,
    before: Position | None = None,
) -> Page[LoggedEvent]:
    """Return a page of the log, newest first."""
    params: dict[str, Any] = {"tenant": scope.tenant, "since": scope.since, "until": scope.until}
    given = {"tenant": _SQL.of_tenant, "since": _SQL.since, "until": _SQL.until}
    conditions: list[sql.Composable] = [sql.SQL(given[name]) for name in given if params[name]]
    if text := scope.q:
        of_tenant = sql.SQL(_SQL.key_of_tenant if scope.tenant else _SQL.everything)
        conditions.append(sql.SQL(_SQL.search).format(of_tenant=of_tenant))
        params["low"], params["high"] = id_range(text) or (None, None)
        # Idempotency keys are ASCII, and the database's encoding might reject other characters.
        params["key"] = text if text.isascii() else None
        params["hashes"] = list(events.hash_ref(conn, keyring, text))
        params["waiting"] = events.find_waiting(conn, keyring, text, scope.tenant)
    indexed = sql.SQL(" AND ").join(conditions or [sql.SQL(_SQL.everything)])
    wanted = indexed
    if scope.type:
        params["type"] = to_like(scope.type)
        wanted = sql.SQL(_SQL.of_type).format(indexed=indexed)

    def find_reach(
        *, keyset: sql.Composable, order: sql.Composable, place: Mapping[str, Any]
    ) -> Position | None:
        query = sql.SQL(_SQL.find_reach).format(conditions=indexed, keyset=keyset, order=order)
        return fetch_one(conn, Position, query, {**params, **place, "reach": SCAN_LIMIT - 1})

    page = fetch_page(
        conn,
        sql.SQL(_SQL.list_events),
        params,
        row_factory=class_row(Event),
        position=lambda event: Position(event.id),
        limit=limit,
        after=after,
        before=before,
        parts={"columns": events.COLUMNS, "conditions": wanted},
        find_reach=find_reach if scope.type else None,
    )
    return Page(complete(conn, keyring, page.rows), page.next, page.prev)


def complete(conn: Connection[Any], keyring: Keyring, rows: Sequence[Event]) -> list[LoggedEvent]:
    """Return the events with their references, deliveries, filtered subscriptions and routing."""
    ids = [event.id for event in rows]
    if not ids:
        return []
    refs = events.read_all_refs(conn, keyring, ids)
    deliveries = _of(ids)
    filtered = _of(ids)
    for delivery in list_of_events(conn, ids, maximum=MAX_OF_EACH):
        deliveries[delivery.event_id].append(delivery)
    for id_, sub, *rest in conn.execute(_SQL.list_filtered, {"ids": ids, "maximum": MAX_OF_EACH}):
        # A later backfill may have created a delivery for a subscription that was filtered out.
        if all(each.subscription_id != sub for each in deliveries[id_]):
            filtered[id_].append(FilteredSubscription(sub, *rest))
    unsent = [one for one in rows if not (deliveries[one.id] or filtered[one.id])]
    reasons = _explain_unsent(conn, unsent) if unsent else {}

    def routing(event: Event) -> Routing:
        if deliveries[event.id]:
            return Routing.ROUTED
        if filtered[event.id]:
            return Routing.FILTERED
        return Routing(reasons[event.id]) if event.is_fanned_out else Routing.PENDING

    return [
        LoggedEvent(one, refs.get(one.id, {}), deliveries[one.id], filtered[one.id], routing(one))
        for one in rows
    ]


def explain_unsent(conn: Connection[Any], event: Event) -> Routing:
    """Return why an event has no delivery, given that no filter left it out."""
    if not event.is_fanned_out:
        return Routing.PENDING
    return Routing(_explain_unsent(conn, [event])[event.id])


def _of(ids: Sequence[UUID]) -> dict[UUID, list[Any]]:
    return {id_: [] for id_ in ids}


def _explain_unsent(conn: Connection[Any], rows: Sequence[Event]) -> dict[UUID, str]:
    params = {
        "ids": [event.id for event in rows],
        "tenants": [event.tenant for event in rows],
        "types": [event.event_type for event in rows],
        "times": [event.created_at for event in rows],
    }
    return dict(conn.execute(_SQL.explain_unsent, params).fetchall())
