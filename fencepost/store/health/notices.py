"""Notifies customers about their endpoints, by events to their other endpoints and by e-mail.

Call these functions in the transaction of ``tracking.take_incidents``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from typing import Any, Final, LiteralString
from uuid import UUID

from psycopg import Connection, sql

from fencepost.deliveries.customer_wording import hint, outcome
from fencepost.events import JSON, encode
from fencepost.health import incidents
from fencepost.health.incidents import PauseCause, Step, StepKind
from fencepost.health.messages import Item, describe, topic_of
from fencepost.health.notices import CERTIFICATE_STAGES, MAX_TOLD, Notice
from fencepost.models import CERTIFICATE_WARNING
from fencepost.publish import NewEvent, Producer, Sealed, publish_own
from fencepost.store.health import mail
from fencepost.store.health.tracking import add_steps
from fencepost.store.lists import fetch_all, fetch_column, read_clock, touched_by
from fencepost.store.queries import load, uuids
from fencepost.subscriptions.conventions import Conventions

_SQL = load("health/notices.sql")

_PARAMS: Final = {
    "limit": 200,  # notices of each kind per run
    "max_told": MAX_TOLD,
    "warning": CERTIFICATE_WARNING,
    "stages": list(CERTIFICATE_STAGES),
    "tell_after": incidents.TELL_AFTER,
    "remind_before": incidents.REMIND_BEFORE,
    "many": incidents.MANY,
}
_STEPS: Final = {"failing": StepKind.TOLD, "paused": StepKind.TOLD, "reminder": StepKind.REMINDED}


def claim_notices(conn: Connection[Any]) -> Sequence[Notice]:
    """Return the notices that are due, those about ended problems first, and mark them as sent."""
    due = [*_claim(conn, _SQL.end_notices), *_claim(conn, _SQL.claim_recoveries)]
    due += _claim(conn, _SQL.claim_failing)
    due += _claim(conn, _SQL.claim_reminders)
    due += [
        replace(one, reason=PauseCause.of(one.reason) if one.reason else "off")
        for one in _claim(conn, _SQL.claim_pauses)
    ]
    return due + _claim(conn, _SQL.claim_certificates)


def take_over_news(conn: Connection[Any]) -> Sequence[Notice]:
    """Claim the notices that workers of version 0.4.0 have published, but not mailed yet."""
    return _claim(conn, _SQL.take_over_news)


def _claim(conn: Connection[Any], statement: LiteralString) -> list[Notice]:
    return fetch_all(conn, Notice, _composed(statement), _PARAMS)


def list_paused_by_customers(owner: Connection[Any], ids: Sequence[UUID]) -> list[UUID]:
    """Return the subscriptions that their own tenant paused, by the owner node's audit log."""
    return fetch_column(owner, _composed(_SQL.list_paused_by_customers), {"ids": list(ids)})


def put_off_pauses(conn: Connection[Any], ids: Sequence[UUID]) -> None:
    """Unclaim the pause notices of these subscriptions, so that they are due again."""
    conn.execute(_SQL.put_off_pauses, {"ids": list(ids)})


def publish_notices(
    conn: Connection[Any], notices: Sequence[Notice], producer: Producer, conventions: Conventions
) -> None:
    """Publish the notices that are events, to their recipient endpoints and to the operator."""
    if not conventions.endpoint_notices:
        notices = [replace(one, recipients=()) for one in notices]
    _record_notified(conn, notices)
    if not (events := [one for one in notices if one.is_event]):
        return
    publish_own(conn, [one.for_operator for one in events], producer=producer)
    batch = [
        producer.seal(
            NewEvent(
                one.event_type, encode(one.for_customer(conventions), JSON), subscription=recipient
            )
        )
        for one in events
        for recipient in one.recipients
    ]
    if batch:
        _insert_sealed(conn, batch, producer.node)


def _insert_sealed(conn: Connection[Any], batch: Sequence[Sealed], node: str) -> None:
    params = {
        "event_ids": [each.id for each in batch],
        "event_types": [each.event.event_type for each in batch],
        "payload_bytes": [len(each.event.payload) for each in batch],
        "key_ids": [each.key_id for each in batch],
        "sealed": [each.sealed for each in batch],
        "subscriptions": [each.event.subscription for each in batch],
        "node": node,
    }
    conn.execute(_SQL.publish_notices, params)


def _record_notified(conn: Connection[Any], notices: Sequence[Notice]) -> None:
    now = read_clock(conn)
    steps = [
        Step(one.incident_id, now, _STEPS[one.kind], str(len(one.recipients)))
        for one in notices
        if one.incident_id and one.kind in _STEPS
    ]
    conn.execute(_SQL.note_told, {"ids": uuids(step.incident_id for step in steps)})
    add_steps(conn, steps)


def mail_notices(
    conn: Connection[Any], notices: Sequence[Notice], operators: Sequence[str]
) -> None:
    """Queue notices as mail to tenants' contacts. Reminders without a tenant go to operators."""
    causes = _read_causes(conn, [one.incident_id for one in notices if one.incident_id])
    by_tenant: defaultdict[str, list[Item]] = defaultdict(list)
    reminders = []
    for one in sorted(notices, key=lambda one: one.name):
        cause = causes.get(one.incident_id, "")
        if one.tenant is None:
            if one.kind == "reminder":
                reminders.append(describe(one, cause, for_operator=True))
        elif one.reason == "withdrawn":
            mail.withdraw(conn, one.tenant, topic_of(one.subscription_id, one.kind))
        else:
            by_tenant[one.tenant].append(describe(one, cause))
    for tenant, items in by_tenant.items():
        mail.tell_tenant(conn, tenant, items)
    if reminders:
        mail.tell_operators(conn, operators, reminders)


def _read_causes(conn: Connection[Any], ids: Sequence[UUID]) -> dict[UUID | None, str]:
    """Describe each incident's last failure. The error message is used only to choose a hint."""
    rows = conn.execute(_SQL.read_causes, {"ids": uuids(ids)})
    return {
        id_: f"{outcome(status, error)}. {hint(status, error, message)}"
        for id_, status, error, message in rows
    }


def count_certificates(conn: Connection[Any]) -> dict[int, int]:
    """Count the client certificates that expire within each stage's days, or have expired."""
    return dict(conn.execute(_SQL.count_certificates, _PARAMS).fetchall())


@cache
def _composed(statement: LiteralString) -> sql.Composed:
    by_customer = sql.SQL(_SQL.is_paused_by_customer)
    alerts = load("health/alerts.sql")
    return sql.SQL(statement).format(
        endpoint=sql.SQL(_SQL.endpoint),
        recipients=sql.SQL(_SQL.recipients),
        is_ours=sql.SQL(alerts.is_ours),
        is_lasting=sql.SQL(alerts.is_lasting),
        is_paused_by_customer=by_customer,
        is_news=sql.SQL(_SQL.is_news).format(is_paused_by_customer=by_customer),
        touched=touched_by("i.{}"),
    )
