"""Background steps that all workers share: rollups, retention, alerts, DLQ counts."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from datetime import timedelta
from typing import Any, Final

from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError, WrongNodeError
from fencepost.health.alerts import Notice, Reading
from fencepost.health.messages import describe_alert
from fencepost.publish import Producer, publish_own
from fencepost.store import alerts, backlog, mail, rollups, tenants, workers
from fencepost.store.answers import forget_answers
from fencepost.store.connections import (
    begin_batch,
    connect,
    errors_as_ours,
    give_way,
    limit_statements,
)
from fencepost.store.diagnoses import forget_signs
from fencepost.store.events import index_refs
from fencepost.store.fleet import Node, read_fleet
from fencepost.store.fleet.nodes import reach
from fencepost.store.refused import forget_refused
from fencepost.store.retention import expire_events, expire_trail
from fencepost.store.rollups import Progress
from fencepost.store.settlements import forget_keyless
from fencepost.subscriptions.conventions import USUAL, Conventions
from fencepost.worker.loop import StepConnection

log = logging.getLogger(__name__)

IDLE_SECONDS: Final = 60.0
RECOUNT_SECONDS: Final = 10.0
ERASURE_SECONDS: Final = 5.0
STATEMENT_LIMIT: Final = timedelta(minutes=2)
VISIT_LIMIT: Final = timedelta(seconds=5)

INTERVAL: Final = timedelta(seconds=5)
"""Time between rollups, across all workers."""

FEWEST, FIRST = 16, 1024
"""Minimum and initial number of transactions per rollup."""

ENOUGH: Final = 50_000
"""Target number of rows per rollup: about half a second's work."""


def _visit(node: Node, url: str, schema: str) -> Connection[Any]:
    """Connect to another node of the fleet with the login of ``url``."""
    return connect(
        node.url(url),
        role="worker",
        schema=schema,
        name="fencepost worker alerts",
        statement_limit=VISIT_LIMIT,
    )


class Upkeep:
    """Deletes stale bookkeeping. Safe to run concurrently."""

    def __init__(self, db: StepConnection) -> None:
        self._db = db

    def __call__(self) -> float:
        """Run every task. An error is raised only after the remaining tasks have run."""
        with self._db.use() as conn, ExitStack() as afterwards:
            afterwards.callback(forget_answers, conn)
            afterwards.callback(mail.forget_mail, conn)
            for forget in (forget_refused, forget_keyless, forget_signs, workers.forget_workers):
                afterwards.callback(forget, conn)
        return IDLE_SECONDS


class MissedReferences:
    """Indexes the references that a worker has fanned out without having their key."""

    def __init__(self, db: StepConnection, keyring: Keyring) -> None:
        self._db = db
        self._keyring = keyring

    def __call__(self) -> float:
        """Index one batch and return the seconds until the next."""
        if not self._keyring.can_seal:
            return IDLE_SECONDS
        with self._db.use() as conn, conn.transaction():
            has_more = index_refs(conn, self._keyring)
        return 0 if has_more else IDLE_SECONDS


class RollupStep:
    """Adds the transactions committed since the last rollup to the statistics.

    Their row count is not known in advance, so the batch size adapts: it doubles after a run with
    few rows, halves after one with many, and drops to a quarter after an error such as a timeout.
    """

    def __init__(self, db: StepConnection, *, keep: timedelta) -> None:
        self._db = db
        self._keep = keep
        self._transactions = FIRST
        self._is_behind = False

    def __call__(self) -> float:
        """Run one rollup and return the seconds until the next."""
        with self._db.use() as conn:
            idle = rollups.read_idle_time(conn)
            if not self._is_behind and timedelta() <= idle < INTERVAL:
                return (INTERVAL - idle).total_seconds()
            with conn.transaction():
                begin_batch(conn, STATEMENT_LIMIT)
                give_way(conn)
                if not rollups.take_rollup(conn):
                    return INTERVAL.total_seconds()
                self._is_behind = self._run(conn)
        return 0.0 if self._is_behind else INTERVAL.total_seconds()

    def _run(self, conn: Connection[Any]) -> bool:
        """Roll up, then fold or sum up if caught up. Return whether work remains."""
        at = rollups.read_progress(conn)
        try:
            rolled = rollups.roll_up(conn, transactions=self._transactions)
        except Exception:
            self._transactions = max(FEWEST, self._transactions // 4)
            raise
        if rolled.rows > ENOUGH:
            self._transactions = max(FEWEST, self._transactions // 2)
        if rolled.is_caught_up:
            return self._tidy(conn, at)
        if rolled.rows < ENOUGH // 2:
            self._transactions *= 2
        return True

    def _tidy(self, conn: Connection[Any], at: Progress) -> bool:
        if at.fold_before is not None:
            return not rollups.fold(conn, before=at.fold_before, keep=self._keep)
        if at.whole_day is not None:
            rollups.sum_up(conn, at.whole_day)
        elif at.has_whole_half:
            rollups.sum_halves(conn)
        return at.whole_day is not None


class Retention:
    """Deletes finished deliveries older than ``keep``, one batch and one worker at a time."""

    def __init__(self, db: StepConnection, *, keep: timedelta, clock: Callable[[], float]) -> None:
        self._db = db
        self._keep = keep
        self._clock = clock

    def __call__(self) -> float:
        """Delete a batch of events, or, when there are no more, a batch of their trails."""
        began = self._clock()
        with self._db.use() as conn:
            expired = expire_events(conn, keep=self._keep)
            if expired.events:
                log.info(
                    "retention.expired events=%d deliveries=%d", expired.events, expired.deliveries
                )
            if not expired.is_over:
                return self._clock() - began  # leave half of the time to live traffic
            with conn.transaction():
                limit_statements(conn, STATEMENT_LIMIT)
                give_way(conn)
                has_more = expire_trail(conn, keep=self._keep)
        return self._clock() - began if has_more else IDLE_SECONDS


class Erasure:
    """Finishes the removal of tenants."""

    def __init__(self, db: StepConnection, *, clock: Callable[[], float]) -> None:
        self._db = db
        self._clock = clock

    def __call__(self) -> float:
        """Erase one batch, if any is due."""
        began = self._clock()
        with self._db.use() as conn:
            if (tenant := tenants.pick_to_erase(conn)) is None:
                return ERASURE_SECONDS
            has_more = tenants.erase_batch(conn, tenant)
        # Leave half of the time to live traffic, and do not spin while another worker has the lock.
        return 2 * (self._clock() - began) if has_more else 0.5


class Alerts:
    """Opens and closes alerts, each in the same transaction as the event that announces it."""

    def __init__(
        self,
        db: StepConnection,
        *,
        producer: Producer,
        keep: timedelta,
        url: str = "",
        emails: Sequence[str] = (),
    ) -> None:
        self._emails = emails
        self._db = db
        self._url = url
        self._producer = producer
        self._keep = keep

    def __call__(self) -> float:
        """Evaluate the alerts if that is due and no other worker is doing it."""
        with self._db.use() as conn:
            if self._producer.keyring.can_seal and alerts.is_due(conn):
                of_nodes = self._read_nodes(conn)  # this can take seconds, so not under the lock
                with conn.transaction():
                    give_way(conn)
                    if not alerts.take_alerts(conn):
                        return alerts.INTERVAL.total_seconds()
                    changed = alerts.follow(conn, [*alerts.read_wrong(conn), *of_nodes])
                    alerts.forget_alerts(conn, keep=self._keep)
                    if changed:
                        from fencepost.shapes.convert import alert_json  # noqa: PLC0415 - 2 MB

                        events = [(one.kind.event_type, alert_json(one)) for one in changed]
                        publish_own(conn, events, producer=self._producer)
                        mail.tell_operators(conn, self._emails, [*map(describe_alert, changed)])
                for one in changed:
                    state = "closed" if one.closed_at else "opened"
                    log.warning("alert.%s kind=%s summary=%r", state, one.kind, one.summary)
        return alerts.INTERVAL.total_seconds()

    def _read_nodes(self, conn: Connection[Any]) -> Sequence[Reading]:
        if not (fleet := read_fleet(conn)):
            return ()
        with reach(
            fleet, conn, lambda node: _visit(node, self._url, self._producer.schema)
        ) as reached:
            return alerts.read_wrong_nodes(reached)


class Notices:
    """Tells customers of paused and failing endpoints, and everybody of expiring certificates."""

    def __init__(
        self,
        db: StepConnection,
        producer: Producer,
        *,
        url: str = "",
        is_mailed: bool = False,
        conventions: Conventions = USUAL,
    ) -> None:
        self._conventions = conventions
        self._is_mailed = is_mailed
        self._db = db
        self._url = url
        self._producer = producer

    def __call__(self) -> float:
        """Publish the notices that are due, unless another worker is doing it."""
        # If a tenant begins to move meanwhile, all is rolled back. Its new node will tell it.
        with suppress(WrongNodeError), errors_as_ours(), self._db.use() as conn, conn.transaction():
            give_way(conn)
            if self._producer.keyring.can_seal and (due := self._claim(conn)):
                alerts.publish_notices(conn, due, self._producer, self._conventions)
                mail.note_news(conn, due)
                for one in due:
                    if one.expires_at:
                        log.warning(
                            "certificate.%s subscription=%s expires_at=%s",
                            one.reason, one.subscription_id, one.expires_at.isoformat(),
                        )  # fmt: skip
        with self._db.use() as conn:
            mail.follow_news(conn, is_mailed=self._is_mailed)
        return alerts.INTERVAL.total_seconds()

    def _claim(self, conn: Connection[Any]) -> Sequence[Notice]:
        """Claim the due notices. A copy has to ask the owner who paused a subscription."""
        due = alerts.claim_notices(conn)
        manual = [one.subscription_id for one in due if one.reason == "manual"]
        if not manual or not (fleet := read_fleet(conn)) or fleet.here.is_owner:
            return due
        try:
            with errors_as_ours(), _visit(fleet.owner, self._url, self._producer.schema) as owner:
                untold = alerts.list_paused_by_customers(owner, manual)
        except DatabaseUnavailableError:
            alerts.put_off_notices(conn, untold := manual)
        return [one for one in due if one.reason != "manual" or one.subscription_id not in untold]


class CountDead:
    """Periodically counts dead letters by cause."""

    def __init__(self, db: StepConnection) -> None:
        self._db = db

    def __call__(self) -> float:
        """Recount, unless a worker has done so recently."""
        with self._db.use() as conn:
            if backlog.is_due(conn):
                with conn.transaction():
                    limit_statements(conn, STATEMENT_LIMIT)
                    give_way(conn)
                    backlog.recount(conn)
        return RECOUNT_SECONDS
