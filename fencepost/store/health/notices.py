"""Notifies customers about their endpoints, by events to their other endpoints and by e-mail.

Call these functions in the transaction of ``tracking.try_lock_incidents``.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final, LiteralString, cast
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.customer_wording import describe_attempt_outcome, suggest_fix_for_failure
from fencepost.deliveries.reasons import RECEIVER_FAULT_CODES
from fencepost.health import incidents
from fencepost.health.diagnosis import DOWN_NOTE
from fencepost.health.incidents import HistoryStepKind, IncidentHistoryStep, PauseCause
from fencepost.health.messages import (
    DEAD_LETTERS_NOTE,
    MailItem,
    mail_topic_for_notice,
    notice_to_mail_item,
)
from fencepost.health.notices import (
    MAIL_DEAD_LETTERS_AFTER,
    MAIL_DEAD_LETTERS_EVERY,
    MAX_RECIPIENT_ENDPOINTS,
    NOTICE_DAYS_BEFORE_CERT_EXPIRY,
    EndpointNotice,
)
from fencepost.models import CERTIFICATE_WARNING_PERIOD, DEFAULT_RETENTION, MAX_ROWS_COUNTED
from fencepost.producer import Producer
from fencepost.publish import publish_internal_events
from fencepost.store.health import accounts, mail
from fencepost.store.health.incidents import get_incident
from fencepost.store.health.tracking import append_incident_history
from fencepost.store.queries import encode_uuid_array, load_named_statements
from fencepost.store.rows import fetch_all, read_database_time
from fencepost.subscriptions.conventions import DEFAULT_CONVENTIONS, InstallationConventions
from fencepost.subscriptions.states import Audience, SubscriptionState, causes_told_to

_SQL = load_named_statements("health/notices.sql")

_NOTICES_PER_STATEMENT: Final = 200
_NOTICE_CLAIM_PARAMS: Final = {
    "limit": _NOTICES_PER_STATEMENT,
    "max_counted": MAX_ROWS_COUNTED,
    "mail_after": MAIL_DEAD_LETTERS_AFTER,
    "mail_every": MAIL_DEAD_LETTERS_EVERY,
    "causes": RECEIVER_FAULT_CODES,
    "max_told": MAX_RECIPIENT_ENDPOINTS,
    "warning": CERTIFICATE_WARNING_PERIOD,
    "stages": list(NOTICE_DAYS_BEFORE_CERT_EXPIRY),
    "tell_after": incidents.NOTIFY_AFTER_FAILING_FOR,
    "remind_before": incidents.AUTO_PAUSE_REMINDER_LEAD_TIME,
    "told_pauses": causes_told_to(Audience.CUSTOMER, SubscriptionState.PAUSED),
    "told_offs": causes_told_to(Audience.CUSTOMER, SubscriptionState.OFF),
}
_INCIDENT_STEP_BY_NOTICE: Final = {
    "failing": HistoryStepKind.TOLD,
    "paused": HistoryStepKind.TOLD,
    "reminder": HistoryStepKind.REMINDED,
}


def claim_due_notices(
    conn: Connection[Any],
    *,
    keep: timedelta = DEFAULT_RETENTION,
    can_mail: bool = False,
    conventions: InstallationConventions = DEFAULT_CONVENTIONS,
) -> Sequence[EndpointNotice]:
    """Return the notices that are due, those about ended problems first, and mark them as sent."""
    params = _NOTICE_CLAIM_PARAMS | {"sent_prefix": conventions.notice_type_prefix}

    def claim(statement: LiteralString) -> list[EndpointNotice]:
        return fetch_all(conn, EndpointNotice, statement, params)

    due = claim(_SQL.claim_notices_of_ended_problems)
    for notice in claim(_SQL.claim_recovery_notices):
        incident = get_incident(conn, cast("UUID", notice.incident_id))
        account = accounts.read_account(conn, incident, keep=keep, for_customer=True)
        reason = "complete" if account.have_all_arrived else "incomplete"
        due.append(replace(notice, reason=reason, account=account))
    due += claim(_SQL.claim_failure_notices)
    due += claim(_SQL.claim_auto_pause_reminders)
    for notice in claim(_SQL.claim_pause_notices):
        is_off = notice.reason == SubscriptionState.OFF
        reason = notice.reason if is_off else PauseCause.from_stop_cause(notice.reason)
        due.append(replace(notice, reason=reason))
    # After a full batch, more incidents may be about to tell of their dead letters.
    if can_mail and len(due) < _NOTICES_PER_STATEMENT:
        due += claim(_SQL.claim_dead_letter_notices)
    return due + claim(_SQL.claim_certificate_notices)


def publish_notices(
    conn: Connection[Any],
    notices: Sequence[EndpointNotice],
    producer: Producer,
    conventions: InstallationConventions,
) -> None:
    """Publish the notices that are events, to their recipient endpoints and to the operator."""
    _record_notices_on_incidents(conn, notices)
    events = [notice for notice in notices if notice.is_published_as_event]
    if not events:
        return
    for_operator = [notice.as_event_for_operator for notice in events]
    for_customers = [
        (notice.event_type, notice.payload_for_customer(conventions), recipient)
        for notice in events
        for recipient in notice.recipients
    ]
    publish_internal_events(conn, for_operator, addressed=for_customers, producer=producer)


def _record_notices_on_incidents(conn: Connection[Any], notices: Sequence[EndpointNotice]) -> None:
    now = read_database_time(conn)
    steps = [
        IncidentHistoryStep(
            notice.incident_id,
            now,
            _INCIDENT_STEP_BY_NOTICE[notice.kind],
            str(len(notice.recipients)),
        )
        for notice in notices
        if notice.incident_id and notice.kind in _INCIDENT_STEP_BY_NOTICE
    ]
    conn.execute(
        _SQL.mark_incidents_notified, {"ids": encode_uuid_array(step.incident_id for step in steps)}
    )
    append_incident_history(conn, steps)


def queue_notice_mail(
    conn: Connection[Any], notices: Sequence[EndpointNotice], operators: Sequence[str]
) -> None:
    """Queue notices as mail to tenants' contacts. Reminders without a tenant go to operators."""
    causes = _describe_last_failures(
        conn, [notice.incident_id for notice in notices if notice.incident_id]
    )
    by_tenant: defaultdict[str, list[MailItem]] = defaultdict(list)
    reminders = []
    # A stop that follows another replaces its item, and is not the first word on the topic.
    stopped_again = {each.subscription_id for each in notices if each.kind == "resumed"}
    stopped_again &= {each.subscription_id for each in notices if each.kind == "paused"}
    for notice in sorted(notices, key=lambda notice: notice.name):
        cause = causes.get(notice.incident_id, "")
        if notice.tenant is None:
            if notice.kind == "reminder":
                reminders.append(notice_to_mail_item(notice, cause, for_operator=True))
        elif notice.subscription_id in stopped_again and notice.kind in {"resumed", "paused"}:
            if notice.kind == "paused":
                item = notice_to_mail_item(notice, cause)
                by_tenant[notice.tenant].append(item | {"is_first": False})
        elif notice.reason == "withdrawn":
            mail.withdraw_mail_on_topic(
                conn, notice.tenant, mail_topic_for_notice(notice.subscription_id, notice.kind)
            )
        else:
            by_tenant[notice.tenant].append(notice_to_mail_item(notice, cause))
    for tenant, items in by_tenant.items():
        mail.queue_mail_for_tenant(conn, tenant, items)
    if reminders:
        mail.queue_mail_for_operators(conn, operators, reminders)


def _describe_last_failures(conn: Connection[Any], ids: Sequence[UUID]) -> dict[UUID | None, str]:
    """Describe each incident's last failure. The error message is used only to choose a hint."""
    rows = conn.execute(
        _SQL.read_last_failures, _NOTICE_CLAIM_PARAMS | {"ids": encode_uuid_array(ids)}
    )
    return {
        id_: f"{describe_attempt_outcome(status, error)}."
        f" {suggest_fix_for_failure(status, error, message, whose=whose)}"
        + (f" {DOWN_NOTE}" if is_down else "")
        + (f" {DEAD_LETTERS_NOTE}" if has_dead_letters else "")
        for id_, status, error, whose, is_down, has_dead_letters, message in rows
    }


def count_expiring_certs(conn: Connection[Any]) -> dict[int, int]:
    """For each warning period in days, count the client certificates that expire by its end."""
    return dict(conn.execute(_SQL.count_expiring_certs, _NOTICE_CLAIM_PARAMS).fetchall())
