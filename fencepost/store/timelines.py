"""Stories: a delivery with its timeline and what stands around it, in one read.

Page, API and command line all tell a story from here, so that they tell the same one.
"""

from __future__ import annotations

import base64
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.rows import class_row, dict_row, scalar_row

from fencepost.deliveries.explanation import DeliveryContext, Explanation, explain
from fencepost.deliveries.models import SILENT_AFTER, Delivery, Event, FencedWrite, TrailRow
from fencepost.deliveries.timeline import Excerpt, Timeline, build
from fencepost.encryption.keyring import Keyring
from fencepost.errors import NotFoundError
from fencepost.store.audit import log_action, need_transaction
from fencepost.store.deliveries import get_delivery, read_fenced, read_response, read_trail
from fencepost.store.events import get_event, read_payload
from fencepost.store.queries import load
from fencepost.store.subscriptions import get_subscription

_SQL = load("timelines.sql")

ROWS_AT_ONCE: Final = 500
"""Rows of a trail on one page; a delivery that is given back for days has tens of thousands."""


@dataclass(frozen=True, slots=True)
class Story:
    """Everything that is told of a delivery.

    Attributes:
        delivery: as it stands.
        timeline: of the whole trail, or of the rows that were asked for.
        about: what stands around it.
        explanation: why, and what next.
    """

    delivery: Delivery
    timeline: Timeline
    about: DeliveryContext
    explanation: Explanation

    @property
    def older(self) -> int | None:
        """Where the rows before these end: the ``before`` to ask for; None: they are the first."""
        rows = self.timeline.rows
        return rows[0].seq if rows and rows[0].seq > 1 else None

    @property
    def newer(self) -> int | None:
        """Where the rows after these end; None: they are the newest."""
        rows = self.timeline.rows
        if not rows or rows[-1].seq >= self.delivery.seq:
            return None
        return min(rows[-1].seq + ROWS_AT_ONCE, self.delivery.seq) + 1


def read_story(
    conn: Connection[Any], delivery_id: UUID, *, before: int | None = None, limit: int | None = None
) -> Story:
    """Read a delivery's story.

    Args:
        conn: reads only.
        delivery_id: of the delivery.
        before: tell the rows with a smaller ``seq``; None: up to the newest.
        limit: how many rows at most; None: the whole trail.

    Raises:
        NotFoundError: there is no such delivery, or no longer.
    """
    delivery = get_delivery(conn, delivery_id)
    about = _read_circumstances(conn, delivery)
    fenced = read_fenced(conn, delivery_id)
    excerpt = None
    if limit is None or (before is None and delivery.seq <= limit):
        rows = read_trail(conn, delivery_id)
    else:
        end = before if before is not None else delivery.seq + 1
        rows, excerpt = _read_excerpt(conn, delivery, end=end, limit=limit)
    timeline = build(
        rows,
        delivery=delivery,
        fenced=fenced,
        now=about.now,
        is_paused=about.is_paused,
        excerpt=excerpt,
    )
    return Story(delivery, timeline, about, explain(delivery, timeline, about))


def _read_excerpt(
    conn: Connection[Any], delivery: Delivery, *, end: int, limit: int
) -> tuple[list[TrailRow], Excerpt]:
    first = max(1, end - limit)
    params = {"id": delivery.id, "first": first, "end": end}
    with conn.cursor(row_factory=class_row(TrailRow)) as cur:
        rows = cur.execute(_SQL.read_excerpt, params).fetchall()
    with conn.cursor(row_factory=class_row(_Before)) as cur:
        before = cur.execute(_SQL.read_before, params).fetchone() or _Before(None, 0)
    is_last = bool(rows) and rows[-1].seq >= delivery.seq
    origin = before.origin or delivery.created_at
    return rows, Excerpt(origin, attempts=before.attempts, is_last=is_last)


@dataclass(frozen=True, slots=True)
class _Before:
    origin: datetime | None
    attempts: int


def _read_circumstances(conn: Connection[Any], delivery: Delivery) -> DeliveryContext:
    params = {
        "event_id": delivery.event_id,
        "id": delivery.id,
        "silent_after": SILENT_AFTER,
    }
    with conn.cursor(row_factory=dict_row) as cur:
        found = cur.execute(_SQL.read_circumstances, params).fetchone() or {}
    subscription = get_subscription(conn, delivery.subscription_id, with_removed=True)
    return DeliveryContext(subscription=subscription, **found)


# Timelines of many deliveries at once, for pages that draw them beside each other.

LONGEST: Final = 200
"""Rows of a trail; a longer one has a page of its own to be told on."""


def read_timelines(
    conn: Connection[Any], rows: Sequence[Delivery], now: datetime
) -> Mapping[UUID, Timeline]:
    """Read the timelines of these deliveries, in three reads whatever their number.

    Args:
        conn: reads only.
        rows: the deliveries; those with more than ``LONGEST`` rows are left out.
        now: the database's clock: where open segments end for now.
    """
    told = [row for row in rows if row.seq <= LONGEST]
    ids = [row.id for row in told]
    trails: dict[UUID, list[TrailRow]] = defaultdict(list)
    with conn.cursor(row_factory=dict_row) as cur:
        for row in cur.execute(_SQL.read_trails, {"ids": ids, "most": LONGEST}):
            trails[row.pop("delivery_id")].append(TrailRow(**row))
    late: dict[UUID, list[FencedWrite]] = defaultdict(list)
    with conn.cursor(row_factory=class_row(FencedWrite)) as cur:
        for write in cur.execute(_SQL.read_fenced_of_many, {"ids": ids}):
            late[write.delivery_id].append(write)
    with conn.cursor(row_factory=scalar_row) as cur:
        subs = list({row.subscription_id for row in told})
        paused = set(cur.execute(_SQL.list_paused, {"subs": subs}))
    return {
        row.id: build(
            trails[row.id],
            delivery=row,
            fenced=late[row.id],
            now=now,
            is_paused=row.subscription_id in paused,
        )
        for row in told
        if trails[row.id]
    }


# What is sealed, opened for a person who may see it; who looked at a payload is on record.


@dataclass(frozen=True, slots=True)
class Revealed:
    """A payload exactly as it was published."""

    event: Event
    payload: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Response:
    """What a receiver answered, as far as it was kept.

    Attributes:
        status: of the status line.
        headers: in order.
        body: its beginning, raw.
        is_truncated: there was more.
    """

    status: int
    headers: tuple[tuple[str, str], ...]
    body: bytes = field(repr=False)
    is_truncated: bool


def reveal_payload(
    conn: Connection[Any], keyring: Keyring, delivery_id: UUID, *, actor: str
) -> Revealed:
    """Open the payload of a delivery, and write down who did.

    Args:
        conn: inside a transaction; the caller commits before it shows anything.
        keyring: opens it.
        delivery_id: of a delivery of its event.
        actor: who looks.

    Raises:
        NotFoundError: there is no such delivery, or its payload was erased.
        KeyUnavailableError: its key is not in the keyring.
        UndecryptableError: it was changed or moved since.
    """
    need_transaction(conn)
    delivery = get_delivery(conn, delivery_id)
    event = get_event(conn, delivery.event_id)
    payload = read_payload(conn, keyring, event.id)
    log_action(
        conn,
        actor=actor,
        action="payload.reveal",
        target=str(delivery_id),
        params={"event_id": str(event.id), "bytes": len(payload)},
    )
    return Revealed(event, payload)


def open_response(
    conn: Connection[Any], endpoint_keyring: Keyring, delivery_id: UUID, attempt: int
) -> Response | None:
    """Open what the receiver answered to one attempt; None where it was not kept.

    Raises:
        KeyUnavailableError: its key is not in the keyring.
        UndecryptableError: it was changed since.
    """
    kept = read_response(conn, endpoint_keyring, delivery_id, attempt)
    if kept is None:
        return None
    return Response(
        status=kept["status"],
        headers=tuple((name, value) for name, value in kept["headers"]),
        body=base64.b64decode(kept["body"]),
        is_truncated=bool(kept["is_truncated"]),
    )


def read_attempt(conn: Connection[Any], delivery_id: UUID, attempt: int) -> list[TrailRow]:
    """Read the rows of one attempt: the claim, the request, how it ended, what followed.

    Raises:
        NotFoundError: this delivery has no such attempt.
    """
    with conn.cursor(row_factory=class_row(TrailRow)) as cur:
        rows = cur.execute(_SQL.read_attempt, {"id": delivery_id, "attempt": attempt}).fetchall()
    if not rows:
        raise NotFoundError(f"Delivery {delivery_id} has no attempt {attempt}.")
    return rows
