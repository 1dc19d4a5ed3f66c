"""The queue of e-mail. Tenants' news and operators' alerts are gathered, so neither floods."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import Connection, sql

from fencepost.health.alerts import Notice
from fencepost.health.messages import Item, News, describe
from fencepost.store.backlog import read_last_failures
from fencepost.store.environment import IS_OURS
from fencepost.store.lists import fetch_all, fetch_one, fetch_value
from fencepost.store.queries import load
from fencepost.store.timelines import read_failure_message

_SQL = load("mail.sql")

TENANT_GAP: Final = timedelta(minutes=10)
MOST_A_DAY: Final = 6
OPERATOR_GAP: Final = timedelta(minutes=5)
PATIENCE: Final = timedelta(days=3)
"""How long a message is tried."""
_KEEP: Final = timedelta(days=7)
_LEASE: Final = timedelta(minutes=5)  # after which another worker tries, if this one is gone
_FIRST_WAIT, _LONGEST_WAIT = timedelta(minutes=1), timedelta(hours=1)
_MOST_ITEMS: Final = 1000
_TENANTS_AT_ONCE: Final = 100


@dataclass(frozen=True, slots=True)
class Mail:
    """A message to a tenant's contact or, without a tenant, to an operator."""

    id: UUID
    tenant: str | None
    recipient: str
    items: Sequence[Item]
    attempts: int
    created_at: datetime
    is_wanted: bool  # false if the recipient is no longer a contact


def note_news(conn: Connection[Any], notices: Iterable[Notice]) -> None:
    """Keep the tenants' notices for their contacts. Of two on one topic, a pause counts."""
    rows = [
        {
            "id": one.subscription_id,
            "tenant": one.tenant,
            "topic": "certificate" if one.expires_at else "deliveries",
            "reason": f"{one.kind} {one.reason}",
            "since": one.expires_at or one.since,
        }
        for one in sorted(notices, key=lambda one: one.kind == "paused")
        if one.tenant
    ]
    with conn.cursor() as cur:
        cur.executemany(_SQL.note_news, rows)


def follow_news(conn: Connection[Any], *, is_mailed: bool) -> None:
    """Note recoveries, forget what is over, and queue the messages that are due."""
    with conn.transaction():
        if not fetch_value(conn, _SQL.take_news):
            return
        conn.execute(_SQL.note_recoveries)
        is_ours = sql.SQL(load("alerts.sql").is_ours)
        conn.execute(sql.SQL(_SQL.forget_news).format(is_ours=is_ours), {})
        if is_mailed:
            _queue_news(conn)


def _queue_news(conn: Connection[Any]) -> None:
    limits = {"gap": TENANT_GAP, "most_a_day": MOST_A_DAY, "limit": _TENANTS_AT_ONCE}
    due = fetch_all(conn, News, _SQL.claim_news, limits)
    failures = read_last_failures(conn, [one.subscription_id for one in due]) if due else {}
    by_tenant = defaultdict(list)
    for one in sorted(due, key=lambda one: (one.reason == "recovered", one.name)):
        last = failures.get(one.subscription_id)
        said = read_failure_message(conn, last.delivery_id, last.attempt) if last else None
        item = describe(one, last.status if last else None, last.error if last else None, said)
        by_tenant[one.tenant, tuple(one.contacts)].append(item)
    for (tenant, contacts), items in by_tenant.items():
        params = {"tenant": tenant, "recipients": list(contacts), "items": json.dumps(items)}
        conn.execute(_SQL.add, params)


def tell_operators(conn: Connection[Any], recipients: Iterable[str], items: Sequence[Item]) -> None:
    """Add to each one's waiting message, or queue a new one. Needs the lock of the alerts."""
    for recipient in recipients:
        id_, old = conn.execute(_SQL.lock_waiting, {"recipient": recipient}).fetchone() or (
            None,
            [],
        )
        params = {"id": id_, "recipient": recipient, "gap": OPERATOR_GAP}
        params["items"] = json.dumps([*old, *items][-_MOST_ITEMS:])
        conn.execute(_SQL.set_items if id_ else _SQL.add_for_operator, params)


def claim(conn: Connection[Any], environment: str | None = None) -> Mail | None:
    """Take the next message that is due, to ``settle`` or ``drop`` it."""
    params = {"lease": _LEASE, "environment": environment}
    return fetch_one(conn, Mail, _SQL.claim.format(is_our_environment=IS_OURS), params)


def settle(conn: Connection[Any], mail: Mail, error: str | None, *, is_final: bool) -> None:
    """Record that a message was sent, or why not. Unless that is final, it is tried again."""
    wait = None if is_final else min(_LONGEST_WAIT, _FIRST_WAIT * 2 ** min(mail.attempts - 1, 10))
    params = {"id": mail.id, "attempts": mail.attempts, "error": error, "wait": wait}
    conn.execute(_SQL.settle, params | {"patience": PATIENCE})


def drop(conn: Connection[Any], mail: Mail) -> None:
    """Delete a message that is no longer wanted."""
    conn.execute(_SQL.drop, {"id": mail.id})


def forget_mail(conn: Connection[Any]) -> None:
    """Delete old messages, and those of removed tenants."""
    conn.execute(_SQL.forget_mail, {"keep": _KEEP})


def read_trouble(conn: Connection[Any]) -> tuple[int, str | None]:
    """Return how many messages are being retried or lately failed, and the newest one's error."""
    count, error = conn.execute(_SQL.read_trouble).fetchone() or (0, None)
    return count, error
