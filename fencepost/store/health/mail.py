"""The e-mail queue. Items for one recipient are batched into one message, to avoid a flood."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache
from typing import Any, Final, LiteralString, NamedTuple, cast
from uuid import UUID

from psycopg import Connection, sql

from fencepost.errors import NotFoundError
from fencepost.health import messages
from fencepost.health.messages import Item, MailStatus
from fencepost.store.installation.environment import IS_OURS
from fencepost.store.lists import fetch_all, fetch_one, fetch_value
from fencepost.store.queries import load

_SQL = load("health/mail.sql")


class Pace(NamedTuple):
    """A rate limit for one recipient: the minimum gap between messages, and the daily maximum."""

    gap: timedelta
    max_a_day: int


TENANT_PACE: Final = Pace(timedelta(minutes=10), 6)
OPERATOR_PACE: Final = Pace(timedelta(minutes=5), 24 * 60)
PATIENCE: Final = timedelta(days=3)
"""How long a failing message is retried."""
TEST_LIFE: Final = timedelta(minutes=5)
"""How long a test message waits for a worker before it is deleted."""
_LEASE: Final = timedelta(minutes=5)  # after this, another worker may claim the message
_FIRST_WAIT = timedelta(minutes=1)
_MAX_WAIT = timedelta(hours=1)
_MAX_ITEMS: Final = 1000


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
    is_test: bool = False


# Queueing


def tell_tenant(conn: Connection[Any], tenant: str, items: Sequence[Item]) -> None:
    """Queue items for each of a tenant's contacts."""
    contacts = fetch_value(conn, _SQL.read_contacts, {"tenant": tenant}) or ()
    _tell(conn, tenant, contacts, items, TENANT_PACE)


def tell_operators(conn: Connection[Any], recipients: Iterable[str], items: Sequence[Item]) -> None:
    """Queue items for each operator."""
    conn.execute(_SQL.take_turn)
    _tell(conn, None, recipients, items, OPERATOR_PACE)


def _tell(
    conn: Connection[Any],
    tenant: str | None,
    recipients: Iterable[str],
    news: Sequence[Item],
    pace: Pace,
) -> None:
    """Add the items to each recipient's waiting message, or queue a new message."""
    waiting = {recipient: (id_, items) for id_, recipient, items in _lock_waiting(conn, tenant)}
    for recipient in recipients:
        id_, items = waiting.get(recipient, (None, []))
        items = messages.gather(items, news)[-_MAX_ITEMS:]
        if id_:
            _set_items(conn, id_, items)
        elif items:
            params = {
                "tenant": tenant,
                "recipient": recipient,
                "items": json.dumps(items),
                "is_bad": not all(item["is_good"] for item in items),
            }
            conn.execute(_composed(_SQL.add), params | pace._asdict())


def withdraw(conn: Connection[Any], tenant: str, topic: str) -> None:
    """Remove the items on a topic from a tenant's messages that have not been attempted yet."""
    for id_, _, items in _lock_waiting(conn, tenant):
        _set_items(conn, id_, [item for item in items if item.get("topic") != topic])


def _lock_waiting(conn: Connection[Any], tenant: str | None) -> list[tuple[UUID, str, list[Item]]]:
    return conn.execute(_composed(_SQL.lock_waiting), {"tenant": tenant}).fetchall()


def _set_items(conn: Connection[Any], id_: UUID, items: Sequence[Item]) -> None:
    conn.execute(_SQL.set_items if items else _SQL.drop, {"id": id_, "items": json.dumps(items)})


def add_test(conn: Connection[Any], recipient: str) -> UUID:
    """Queue a test message, which is tried once."""
    params = {"recipient": recipient, "items": json.dumps([messages.TEST])}
    return cast("UUID", fetch_value(conn, _SQL.add_test, params))


# Sending


def claim(conn: Connection[Any], environment: str | None = None) -> Mail | None:
    """Lease the next message that is due. The caller must ``settle`` or ``drop`` it."""
    params = {"lease": _LEASE, "environment": environment}
    return fetch_one(conn, Mail, _SQL.claim.format(is_our_environment=IS_OURS), params)


def settle(conn: Connection[Any], mail: Mail, error: str | None, *, is_final: bool) -> None:
    """Record that a message was sent, or its error. Unless ``is_final``, schedule a retry."""
    wait = None
    if not (is_final or mail.is_test):
        wait = min(_MAX_WAIT, _FIRST_WAIT * 2 ** min(mail.attempts - 1, 10))
    params = {"id": mail.id, "attempts": mail.attempts, "error": error, "wait": wait}
    conn.execute(_SQL.settle, params | {"patience": PATIENCE})
    if mail.is_test and error is None:
        conn.execute(_SQL.hasten, {"lease": _LEASE})


def drop(conn: Connection[Any], mail: Mail) -> None:
    """Delete a message that is no longer wanted."""
    conn.execute(_SQL.drop, {"id": mail.id})


def forget_mail(conn: Connection[Any], *, keep: timedelta) -> None:
    """Delete old messages, and those of removed tenants."""
    conn.execute(_SQL.forget_mail, {"keep": max(keep, PATIENCE), "test_life": TEST_LIFE})


# Reading


def read_failures(conn: Connection[Any]) -> tuple[int, str | None]:
    """Return how many messages are being retried or failed recently, and the latest error."""
    count, error = conn.execute(_SQL.read_failures).fetchone() or (0, None)
    return count, error


def was_tried(conn: Connection[Any]) -> bool:
    """Return whether any stored message has been sent, or has failed to send."""
    return bool(fetch_value(conn, _SQL.was_tried))


def read_test(conn: Connection[Any], id_: UUID) -> MailStatus:
    """Return the status of a test message, or raise NotFoundError."""
    if found := fetch_one(conn, MailStatus, _composed(_SQL.read_test), {"id": id_}):
        return found
    raise NotFoundError(f"There is no test message {id_}. No worker took it in time.")


def list_about(
    conn: Connection[Any], incident_id: UUID, tenant: str | None, since: datetime
) -> list[MailStatus]:
    """List the earliest messages that mention an incident."""
    params = {"incident": str(incident_id), "tenant": tenant, "since": since, "limit": 200}
    return fetch_all(conn, MailStatus, _composed(_SQL.list_about), params)


@cache
def _composed(statement: LiteralString) -> sql.Composed:
    return sql.SQL(statement).format(of_tenant=sql.SQL(_SQL.of_tenant), status=sql.SQL(_SQL.status))
