"""The e-mail queue. Items for one recipient are batched into one message, to avoid a flood."""

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final, LiteralString, NamedTuple, cast
from uuid import UUID

from psycopg import Connection

from fencepost.errors import NotFoundError
from fencepost.health import messages
from fencepost.health.messages import MailItem, MailSendingStatus
from fencepost.store.pruning import delete_batch
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_one, fetch_value, force_index_order

_SQL = load_named_statements("health/mail.sql")


class RecipientRateLimit(NamedTuple):
    """A rate limit for one recipient: the minimum gap between messages, and the daily maximum."""

    gap: timedelta
    max_a_day: int


TENANT_RATE_LIMIT: Final = RecipientRateLimit(timedelta(minutes=10), 6)
OPERATOR_RATE_LIMIT: Final = RecipientRateLimit(timedelta(minutes=5), 24 * 60)
GIVE_UP_ON_MAIL_AFTER: Final = timedelta(days=3)
"""How long a failing message is retried."""
UNCLAIMED_TEST_MAIL_TTL: Final = timedelta(minutes=5)
"""How long a test message waits for a worker before it is deleted."""
# How long after a worker took an e-mail, or last renewed its lease, another may take it.
_MESSAGE_LEASE_DURATION: Final = timedelta(minutes=5)
LEASE_RENEWAL_SECONDS: Final = 60.0
_FIRST_RETRY_DELAY = timedelta(minutes=1)
_MAX_RETRY_DELAY = timedelta(hours=1)
_MAX_ITEMS_PER_MESSAGE: Final = 1000


@dataclass(frozen=True, slots=True)
class QueuedMessage:
    """A message to a tenant's contact or, without a tenant, to an operator."""

    id: UUID
    tenant: str | None
    recipient: str
    items: Sequence[MailItem]
    attempts: int
    created_at: datetime
    is_wanted: bool  # false if the recipient is no longer among the tenant's contact addresses
    is_test: bool = False
    tenant_name: str | None = None


# Queueing messages. These statements are not prepared: a plan from a short queue reads all of it.


def queue_mail_for_tenant(conn: Connection[Any], tenant: str, items: Sequence[MailItem]) -> None:
    """Queue items for each of a tenant's contacts and portal contacts."""
    contacts = fetch_value(conn, _SQL.read_tenant_contacts, {"tenant": tenant}) or ()
    _queue_mail_for_recipients(conn, tenant, contacts, items, TENANT_RATE_LIMIT)


def queue_mail_for_operators(
    conn: Connection[Any], recipients: Iterable[str], items: Sequence[MailItem]
) -> None:
    """Queue items for each operator."""
    conn.execute(_SQL.lock_operator_mail_queue)
    _queue_mail_for_recipients(conn, None, recipients, items, OPERATOR_RATE_LIMIT)


def _queue_mail_for_recipients(
    conn: Connection[Any],
    tenant: str | None,
    recipients: Iterable[str],
    new_items: Sequence[MailItem],
    rate_limit: RecipientRateLimit,
) -> None:
    """Add the items to each recipient's waiting message, or queue a new message."""
    waiting = {
        recipient: (id_, items) for id_, recipient, items in _lock_waiting_messages(conn, tenant)
    }
    for recipient in recipients:
        id_, items = waiting.get(recipient, (None, []))
        items = messages.merge_mail_items(items, new_items)
        items = messages.most_urgent(items, _MAX_ITEMS_PER_MESSAGE)
        if id_:
            _set_items_or_drop_message(conn, id_, items)
        elif items:
            params = {
                "tenant": tenant,
                "recipient": recipient,
                "items": json.dumps(items),
                "is_bad": not all(item["is_good"] for item in items),
            }
            conn.execute(_SQL.queue_message, params | rate_limit._asdict(), prepare=False)


def withdraw_mail_on_topic(conn: Connection[Any], tenant: str, topic: str) -> None:
    """Remove the items on a topic from a tenant's messages that have not been attempted yet."""
    for id_, _, items in _lock_waiting_messages(conn, tenant):
        _set_items_or_drop_message(
            conn, id_, [item for item in items if item.get("topic") != topic]
        )


def _lock_waiting_messages(
    conn: Connection[Any], tenant: str | None
) -> list[tuple[UUID, str, list[MailItem]]]:
    return conn.execute(_SQL.lock_waiting_messages, {"tenant": tenant}, prepare=False).fetchall()


def _set_items_or_drop_message(conn: Connection[Any], id_: UUID, items: Sequence[MailItem]) -> None:
    statement = _SQL.set_message_items if items else _SQL.delete_message
    conn.execute(statement, {"id": id_, "items": json.dumps(items)}, prepare=False)


def queue_test_message(conn: Connection[Any], recipient: str) -> UUID:
    """Queue a test message, which is tried once."""
    params = {"recipient": recipient, "items": json.dumps([messages.TEST_MAIL_ITEM])}
    return cast("UUID", fetch_value(conn, _SQL.queue_test_message, params))


# Claiming messages and recording their outcomes


def claim_message(
    conn: Connection[Any], environment: str | None = None, *, only_operators: bool = False
) -> QueuedMessage | None:
    """Lease the next due message: tests first, then the operators', then the tenants'.

    The caller must record its outcome or delete it.
    """
    while True:
        with _transaction_on_indexes(conn):
            due = _lock_due(conn, _SQL.lock_due_operator_message, environment)
            if not (due or only_operators):
                due = _lock_due(conn, _SQL.lock_due_message, environment)
            if due is None:
                return None
            params = _params_of(due) | {"own_failure": messages.OWN_FAILURE_PREFIX}
            if not conn.execute(_SQL.postpone_behind_earlier_message, params).rowcount:
                params["lease"] = _MESSAGE_LEASE_DURATION
                return fetch_one(conn, QueuedMessage, _SQL.claim_message, params)


def _lock_due(
    conn: Connection[Any], statement: LiteralString, environment: str | None
) -> MailSendingStatus | None:
    params = {"environment": environment}
    return fetch_one(conn, MailSendingStatus, statement, params)


def renew_lease(conn: Connection[Any], mail: QueuedMessage) -> None:
    """Keep other workers from taking a message that is still being sent."""
    conn.execute(_SQL.renew_lease, _params_of(mail) | {"lease": _MESSAGE_LEASE_DURATION})


def record_send_outcome(
    conn: Connection[Any], mail: QueuedMessage, error: str | None, *, is_final: bool
) -> None:
    """Record that a message was sent, or its error. Unless ``is_final``, schedule a retry."""
    wait = None
    if not (is_final or mail.is_test):
        wait = min(_MAX_RETRY_DELAY, _FIRST_RETRY_DELAY * 2 ** min(mail.attempts - 1, 10))
    params = _params_of(mail) | {"error": error, "wait": wait, "patience": GIVE_UP_ON_MAIL_AFTER}
    with _transaction_on_indexes(conn):
        conn.execute(_SQL.record_send_outcome, params)
        if not mail.is_test:
            _update_other_messages(conn, mail, is_sent=error is None)
        elif error is None:
            conn.execute(_SQL.retry_failed_messages_now, {"lease": _MESSAGE_LEASE_DURATION})


def _update_other_messages(conn: Connection[Any], mail: QueuedMessage, *, is_sent: bool) -> None:
    """Wake the message that waited for this one, and drop outdated items from those it overtook."""
    params = _params_of(mail) | {"is_sent": is_sent}
    for other in fetch_all(conn, MailSendingStatus, _SQL.lock_other_messages_to_recipient, params):
        items = messages.without_outdated(other.items, mail.items)
        if other.attempts == 0:
            conn.execute(_SQL.reschedule_message, {"id": other.id, "at": other.created_at})
        elif not items:
            conn.execute(_SQL.reschedule_message, {"id": other.id, "at": None})
        elif items != other.items:
            _set_items_or_drop_message(conn, other.id, items)


def _params_of(mail: QueuedMessage | MailSendingStatus) -> dict[str, Any]:
    names = ("id", "tenant", "recipient", "attempts", "created_at")
    return {name: getattr(mail, name) for name in names}


@contextmanager
def _transaction_on_indexes(conn: Connection[Any]) -> Iterator[None]:
    with conn.transaction():
        force_index_order(conn)
        yield


def delete_message(conn: Connection[Any], mail: QueuedMessage) -> None:
    """Delete a message that is no longer wanted."""
    conn.execute(_SQL.delete_message, {"id": mail.id}, prepare=False)


def delete_old_mail(conn: Connection[Any], *, keep: timedelta) -> bool:
    """Delete a batch of old messages, and of those of removed tenants."""
    return delete_batch(
        conn,
        _SQL.delete_old_mail,
        keep=max(keep, GIVE_UP_ON_MAIL_AFTER),
        test_life=UNCLAIMED_TEST_MAIL_TTL,
    )


# Reading the status of messages


def read_send_failure_summary(conn: Connection[Any]) -> tuple[int, str | None]:
    """Return how many messages are being retried or failed recently, and the latest error."""
    count, error = conn.execute(_SQL.read_send_failure_summary).fetchone() or (0, None)
    return count, error


def was_any_mail_attempted(conn: Connection[Any]) -> bool:
    """Return whether any stored message has been sent, or has failed to send."""
    return bool(fetch_value(conn, _SQL.was_any_mail_attempted))


def read_test_message_status(conn: Connection[Any], id_: UUID) -> MailSendingStatus:
    """Return the status of a test message, or raise NotFoundError."""
    if status := fetch_one(conn, MailSendingStatus, _SQL.read_test_message_status, {"id": id_}):
        return status
    raise NotFoundError(f"There is no test message {id_}. No worker took it in time.")


def list_unsent_messages(conn: Connection[Any], limit: int) -> list[MailSendingStatus]:
    """List the newest messages that wait or have failed, the operators' first, without tests."""
    return fetch_all(conn, MailSendingStatus, _SQL.list_unsent_messages, {"limit": limit})


def list_mail_about_incident(
    conn: Connection[Any], incident_id: UUID, tenant: str | None, since: datetime
) -> list[MailSendingStatus]:
    """List the earliest messages that mention an incident."""
    params = {"incident": str(incident_id), "tenant": tenant, "since": since, "limit": 200}
    return fetch_all(conn, MailSendingStatus, _SQL.list_mail_about_incident, params)
