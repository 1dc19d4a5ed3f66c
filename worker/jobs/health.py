"""Background steps for endpoints in trouble: incidents, and their alerts and notices."""

import logging
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Final

from psycopg import Connection

from fencepost.health.messages import alert_to_mail_item
from fencepost.models import DEFAULT_RETENTION
from fencepost.producer import Producer
from fencepost.publish import publish_internal_events
from fencepost.store.connections import set_short_lock_timeout
from fencepost.store.health import alerts, mail, notices, tracking
from fencepost.subscriptions.conventions import DEFAULT_CONVENTIONS, InstallationConventions
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.jobs.batch_size import BatchSize
from fencepost.worker.loop import ReconnectingDbConnection

log = logging.getLogger(__name__)

_RETRY_SECONDS: Final = 2.0  # after finding the incidents locked or behind
_POLLS_PER_RECHECK: Final = 30  # of settled incidents


class TrackIncidentsStep:
    """Brings the incidents up to date with the trail."""

    def __init__(self, db: ReconnectingDbConnection, *, worker_id: str) -> None:
        self._db = db
        self._worker_id = worker_id
        self._size = BatchSize()

    def __call__(self) -> float:
        """Update the incidents from one batch of trail rows, unless another worker is doing so."""
        with self._db.borrow() as conn:
            is_behind = self.update_incidents(conn) is False
        return 0 if is_behind else USUAL_PAUSE

    def update_incidents(self, conn: Connection[Any]) -> bool | None:
        """Update the incidents from one batch of trail rows.

        Return whether the incidents are now current, or None if another worker holds their lock.
        """
        with self._size.up_to(tracking.TRAIL_ROWS_PER_BATCH) as rows, conn.transaction():
            set_short_lock_timeout(conn)
            if not tracking.try_lock_incidents(conn):
                return None
            tracked = tracking.update_incidents(conn, worker_id=self._worker_id, rows=rows)
        for step in tracked.steps:
            log.info("incident.%s incident=%s cause=%s", step.kind, step.incident_id, step.note)
        for subscription_id in tracked.paused:
            log.warning("subscription.paused reason=failing subscription=%s", subscription_id)
        return tracked.is_caught_up


class SettleIncidentsStep:
    """Settles the incidents that the trail does not."""

    def __init__(self, db: ReconnectingDbConnection) -> None:
        self._db = db
        self._polls = 0

    def __call__(self) -> float:
        """Settle incidents, and now and then take back those that were settled too early."""
        with self._db.borrow() as conn:
            self._polls += 1
            is_recheck = self._polls % _POLLS_PER_RECHECK == 0
            too_early = tracking.list_settled_too_early(conn) if is_recheck else []
            with conn.transaction():
                set_short_lock_timeout(conn)
                if not tracking.try_lock_incidents(conn):
                    return _RETRY_SECONDS
                tracking.settle_unwatched_incidents(conn)
                tracking.unsettle_incidents(conn, too_early)
        return USUAL_PAUSE


def update_alerts(
    db: ReconnectingDbConnection,
    *,
    producer: Producer,
    keep: timedelta,
    incidents: TrackIncidentsStep,
    emails: Sequence[str] = (),
) -> float:
    """Open and close alerts, if that is due and no other worker is doing it.

    Each changes in the same transaction as the event that announces it.
    """
    with db.borrow() as conn:
        if producer.keyring.can_seal and alerts.is_evaluation_due(conn):
            incidents.update_incidents(conn)
            with conn.transaction():
                set_short_lock_timeout(conn)
                if not alerts.try_lock_for_evaluation(conn):
                    return USUAL_PAUSE
                changed = alerts.open_and_close_alerts(conn, alerts.read_threshold_breaches(conn))
                alerts.delete_old_alerts(conn, keep=keep)
                if changed:
                    from fencepost.shapes.convert import alert_json  # noqa: PLC0415 - uses 2 MB

                    events = [(alert.kind.event_type, alert_json(alert)) for alert in changed]
                    publish_internal_events(conn, events, producer=producer)
                    mail.queue_mail_for_operators(conn, emails, [*map(alert_to_mail_item, changed)])
            for alert in changed:
                state = "closed" if alert.closed_at else "opened"
                log.warning("alert.%s kind=%s summary=%r", state, alert.kind, alert.summary)
    return USUAL_PAUSE


def send_notices(
    db: ReconnectingDbConnection,
    producer: Producer,
    *,
    incidents: TrackIncidentsStep,
    keep: timedelta = DEFAULT_RETENTION,
    operators: Sequence[str] | None = None,
    conventions: InstallationConventions = DEFAULT_CONVENTIONS,
) -> float:
    """Notify customers of their endpoints' trouble, and also operators of expiring certificates.

    Incidents are updated first, so that no notice reports trouble that has already ended.
    ``operators`` are the addresses that get alerts, or None if no worker has a mail server.
    """
    if not producer.keyring.can_seal:
        return USUAL_PAUSE
    with db.borrow() as conn:
        if not incidents.update_incidents(conn):
            return _RETRY_SECONDS
        with conn.transaction():
            set_short_lock_timeout(conn)
            if not tracking.try_lock_incidents(conn):
                return _RETRY_SECONDS
            due = notices.claim_due_notices(
                conn, keep=keep, can_mail=operators is not None, conventions=conventions
            )
            if due:
                notices.publish_notices(conn, due, producer, conventions)
            if due and operators is not None:
                notices.queue_notice_mail(conn, due, operators)
        for notice in due:
            if notice.is_about_certificate and notice.due_at:
                log.warning(
                    "certificate.%s subscription=%s expires_at=%s",
                    notice.reason,
                    notice.subscription_id,
                    notice.due_at.isoformat(),
                )
    return USUAL_PAUSE
