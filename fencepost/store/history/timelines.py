"""Delivery timelines, payloads and responses, shared by the dashboard, the API and the CLI."""

import base64
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.rows import dict_row

from fencepost.deliveries import customer_wording
from fencepost.deliveries.explanation import Explanation, SendingConditions, explain_delivery
from fencepost.deliveries.states import WAITING
from fencepost.deliveries.timeline import (
    PagePlaceInTrail,
    Timeline,
    build_timeline,
    time_of_receipt,
)
from fencepost.encryption.keyring import Keyring
from fencepost.errors import NotFoundError
from fencepost.models import Delivery, Event, FencedWrite, TrailRow
from fencepost.store.configuration.subscriptions import get_subscription
from fencepost.store.history.audit import require_transaction, write_audit_entry
from fencepost.store.history.deliveries import (
    get_delivery,
    read_decrypted_response,
    read_fenced_writes,
    read_trail,
)
from fencepost.store.history.events import get_event, read_decrypted_payload
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import as_dict, fetch_all, fetch_one, fetch_value
from fencepost.store.sending.workers import read_endpoint_slowdowns
from fencepost.store.statistics.trends import read_backlog_trend

_SQL = load_named_statements("history/timelines.sql")

TRAIL_ROWS_PER_PAGE: Final = 500
"""Trail rows per page. A delivery that keeps being released for days has tens of thousands."""

MAX_TRAIL_ROWS_IN_LISTS: Final = 200
"""``read_timelines`` skips deliveries with more trail rows than this."""


@dataclass(frozen=True, slots=True)
class DetailedDelivery:
    """A delivery with its timeline (or one page of it), context and explanation."""

    delivery: Delivery
    timeline: Timeline
    about: SendingConditions
    explanation: Explanation

    @property
    def received_at(self) -> datetime:
        """When the delivery was received."""
        return time_of_receipt(self.delivery, self.timeline.origin)

    @property
    def older_trail_cursor(self) -> int | None:
        """The ``before`` value for the page of older rows, if there is one."""
        rows = self.timeline.rows
        return rows[0].seq if rows and rows[0].seq > 1 else None

    @property
    def newer_trail_cursor(self) -> int | None:
        """The ``before`` value for the page of newer rows, if there is one."""
        rows = self.timeline.rows
        if not rows or rows[-1].seq >= self.delivery.seq:
            return None
        return min(rows[-1].seq + TRAIL_ROWS_PER_PAGE, self.delivery.seq) + 1


def read_detailed_delivery(
    conn: Connection[Any], delivery_id: UUID, *, before: int | None = None, limit: int | None = None
) -> DetailedDelivery:
    """Return a delivery with its timeline, or raise NotFoundError.

    With ``limit``, include only that many trail rows: the newest, or those below seq ``before``.
    """
    delivery = get_delivery(conn, delivery_id)
    context = _read_sending_conditions(conn, delivery)
    fenced = read_fenced_writes(conn, delivery_id)
    excerpt = None
    if limit is None or (before is None and delivery.seq <= limit):
        rows = read_trail(conn, delivery_id)
    else:
        end = before if before is not None else delivery.seq + 1
        rows, excerpt = _read_trail_page(conn, delivery, end=end, limit=limit)
    timeline = build_timeline(
        rows,
        delivery=delivery,
        fenced=fenced,
        now=context.now,
        is_paused=context.is_sending_paused,
        is_tenant_paused=context.tenant_paused_reason is not None,
        excerpt=excerpt,
    )
    explain = (
        customer_wording.explain_delivery_to_customer if context.is_bound else explain_delivery
    )
    return DetailedDelivery(delivery, timeline, context, explain(delivery, timeline, context))


def _read_trail_page(
    conn: Connection[Any], delivery: Delivery, *, end: int, limit: int
) -> tuple[list[TrailRow], PagePlaceInTrail]:
    first = max(1, end - limit)
    params = {"id": delivery.id, "first": first, "end": end}
    rows = fetch_all(conn, TrailRow, _SQL.read_trail_page, params)
    ((origin, attempts),) = conn.execute(_SQL.summarize_earlier_trail_pages, params)
    is_last = bool(rows) and rows[-1].seq >= delivery.seq
    position = PagePlaceInTrail(origin or delivery.created_at, attempts=attempts, is_last=is_last)
    return rows, position


def _read_sending_conditions(conn: Connection[Any], delivery: Delivery) -> SendingConditions:
    subscription = get_subscription(conn, delivery.subscription_id, with_removed=True)
    params = {
        "event_id": delivery.event_id,
        "event_type": delivery.event_type,
        "id": delivery.id,
        "tenant": subscription.tenant,
    }
    row = fetch_one(conn, as_dict, _SQL.read_sending_conditions, params) or {}
    is_due = delivery.current_state in WAITING and delivery.next_attempt_at <= row["now"]
    may_be_slowed = is_due and not (delivery.is_test or delivery.deferred_for)
    slowdowns = read_endpoint_slowdowns(conn, [subscription.id]) if may_be_slowed else {}
    if slowdown := slowdowns.get(subscription.id):
        tenant = subscription.tenant if row["is_bound"] else None
        row |= {
            "slowdown": slowdown,
            "backlog": read_backlog_trend(
                conn, subscription.id, tenant=tenant
            ).size_and_trend_sentence,
        }
    return SendingConditions(subscription=subscription, is_test=delivery.is_test, **row)


def read_timelines(
    conn: Connection[Any], rows: Sequence[Delivery], now: datetime
) -> Mapping[UUID, Timeline]:
    """Return many timelines in three queries. Open segments end at ``now``, the database's time."""
    included = [row for row in rows if row.seq <= MAX_TRAIL_ROWS_IN_LISTS]
    ids = [row.id for row in included]
    trails: dict[UUID, list[TrailRow]] = defaultdict(list)
    with conn.cursor(row_factory=dict_row) as cur:
        for row in cur.execute(_SQL.read_trails, {"ids": ids, "maximum": MAX_TRAIL_ROWS_IN_LISTS}):
            trails[row.pop("delivery_id")].append(TrailRow(**row))
    fenced: dict[UUID, list[FencedWrite]] = defaultdict(list)
    for write in fetch_all(conn, FencedWrite, _SQL.read_fenced_writes, {"ids": ids}):
        fenced[write.delivery_id].append(write)
    subs = list({row.subscription_id for row in included})
    pauses = conn.execute(_SQL.list_paused_subscriptions, {"subs": subs}).fetchall()
    paused = {id_ for id_, _ in pauses}
    paused_for_tests = {id_ for id_, is_tenant_paused in pauses if is_tenant_paused}
    return {
        row.id: build_timeline(
            trails[row.id],
            delivery=row,
            fenced=fenced[row.id],
            now=now,
            is_paused=row.subscription_id in (paused_for_tests if row.is_test else paused),
        )
        for row in included
        if trails[row.id]
    }


# Payloads and responses


@dataclass(frozen=True, slots=True)
class RevealedPayload:
    """A payload exactly as it was published."""

    event: Event
    payload: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class StoredResponse:
    """A stored response: headers in their original order, and the start of the raw body."""

    status: int
    headers: tuple[tuple[str, str], ...]
    body: bytes = field(repr=False)
    is_truncated: bool


def reveal_payload(
    conn: Connection[Any], keyring: Keyring, delivery_id: UUID, *, actor: str
) -> RevealedPayload:
    """Return a delivery's payload from ``read_decrypted_payload``, and log the access.

    Needs a transaction, which the caller must commit before showing the payload.
    """
    require_transaction(conn)
    delivery = get_delivery(conn, delivery_id)
    event = get_event(conn, delivery.event_id)
    payload = read_decrypted_payload(conn, keyring, event.id)
    params = {"event_id": str(event.id), "bytes": len(payload)}
    write_audit_entry(
        conn, actor=actor, action="payload.reveal", target=str(delivery_id), params=params
    )
    return RevealedPayload(event, payload)


def decrypt_response(
    conn: Connection[Any], endpoint_keyring: Keyring, delivery_id: UUID, attempt: int
) -> StoredResponse | None:
    """Decrypt and parse the response to an attempt, or return None if it was not stored.

    Raises:
        KeyUnavailableError: its key is not in the keyring.
        UndecryptableError: the ciphertext was modified.
    """
    stored = read_decrypted_response(conn, endpoint_keyring, delivery_id, attempt)
    if stored is None:
        return None
    return StoredResponse(
        status=stored["status"],
        headers=tuple((name, value) for name, value in stored["headers"]),
        body=base64.b64decode(stored["body"]),
        is_truncated=bool(stored["is_truncated"]),
    )


def read_attempt_receiver_ip(conn: Connection[Any], delivery_id: UUID, attempt: int) -> str | None:
    """Return the IP address that an attempt reached. A bound request's trail rows omit it."""
    return fetch_value(conn, _SQL.read_attempt_receiver_ip, {"id": delivery_id, "attempt": attempt})


def read_attempt_trail_rows(
    conn: Connection[Any], delivery_id: UUID, attempt: int
) -> list[TrailRow]:
    """Return an attempt's trail rows, from its claim to its outcome, or raise NotFoundError."""
    rows = fetch_all(
        conn, TrailRow, _SQL.read_attempt_trail_rows, {"id": delivery_id, "attempt": attempt}
    )
    if not rows:
        raise NotFoundError(f"Delivery {delivery_id} has no attempt {attempt}.")
    return rows
