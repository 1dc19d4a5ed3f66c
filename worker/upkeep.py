"""Background steps that all workers share: rollups, retention, erasure, DLQ counts."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from typing import Any, Final

from psycopg import Connection

from fencepost.encryption.keyring import Keyring
from fencepost.store.access.idempotency import delete_expired_keys
from fencepost.store.configuration import tenants
from fencepost.store.connections import (
    set_short_lock_timeout,
    set_statement_timeout,
    set_timeout_and_async_commit,
)
from fencepost.store.health import mail
from fencepost.store.health.diagnoses import delete_old_release_reasons
from fencepost.store.health.tracking import delete_old_incidents
from fencepost.store.history.events import index_refs_for_search
from fencepost.store.history.retention import delete_expired_events, delete_expired_trails
from fencepost.store.relay import erasures, refusals
from fencepost.store.sending import workers
from fencepost.store.sending.refused_rows import delete_stale_refusals
from fencepost.store.sending.settlements import prune_missing_key_records
from fencepost.store.statistics import backlog, rollups
from fencepost.store.statistics.rollups import RollupProgress
from fencepost.worker.loop import ReconnectingDbConnection

log = logging.getLogger(__name__)

IDLE_POLL_SECONDS: Final = 60.0
DLQ_RECOUNT_INTERVAL_SECONDS: Final = 10.0
ERASURE_POLL_SECONDS: Final = 5.0
STATEMENT_TIMEOUT: Final = timedelta(minutes=2)

STATISTICS_ROLLUP_RUN_INTERVAL: Final = timedelta(seconds=5)
"""Time between rollups, across all workers."""

MIN_TRANSACTIONS_PER_ROLLUP = 16
INITIAL_TRANSACTIONS_PER_ROLLUP = 1024
"""The minimum and the initial number of transactions that one rollup adds to the statistics."""

TARGET_ROWS_PER_ROLLUP: Final = 50_000
"""Target number of rows per rollup: about half a second's work."""


class DeleteExpiredRecordsStep:
    """Deletes expired idempotency keys, old mail, old incidents and the like. Safe in parallel."""

    def __init__(self, db: ReconnectingDbConnection, *, keep: timedelta) -> None:
        self._db = db
        self._retention = keep

    def __call__(self) -> float:
        """Run every task. An error is raised only after the remaining tasks have run."""
        with self._db.borrow() as conn, ExitStack() as tasks:
            tasks.callback(delete_expired_keys, conn)
            tasks.callback(mail.delete_old_mail, conn, keep=self._retention)
            tasks.callback(delete_old_incidents, conn, keep=self._retention)
            tasks.callback(refusals.prune_discarded_refusals, conn, keep=self._retention)
            tasks.callback(erasures.prune, conn, keep=self._retention)
            tasks.callback(refusals.erase_for_removed_tenants, conn)
            for delete in (
                delete_stale_refusals,
                prune_missing_key_records,
                delete_old_release_reasons,
                workers.delete_stale_workers,
            ):
                tasks.callback(delete, conn)
        return IDLE_POLL_SECONDS


class IndexEventReferencesStep:
    """Indexes the event references that a fan-out skipped because it lacked their key."""

    def __init__(self, db: ReconnectingDbConnection, keyring: Keyring) -> None:
        self._db = db
        self._keyring = keyring

    def __call__(self) -> float:
        """Index one batch and return the seconds until the next."""
        if not self._keyring.can_seal:
            return IDLE_POLL_SECONDS
        with self._db.borrow() as conn, conn.transaction():
            has_more = index_refs_for_search(conn, self._keyring)
        return 0 if has_more else IDLE_POLL_SECONDS


class StatisticsRollupStep:
    """Adds the transactions committed since the last rollup to the statistics.

    Their row count is not known in advance, so the batch size adapts: it doubles after a run with
    few rows, halves after one with many, and drops to a quarter after an error such as a timeout.
    """

    def __init__(self, db: ReconnectingDbConnection, *, keep: timedelta) -> None:
        self._db = db
        self._retention = keep
        self._transactions = INITIAL_TRANSACTIONS_PER_ROLLUP
        self._is_behind = False

    def __call__(self) -> float:
        """Run one rollup and return the seconds until the next."""
        with self._db.borrow() as conn:
            idle = rollups.read_time_since_rollup(conn)
            if not self._is_behind and timedelta() <= idle < STATISTICS_ROLLUP_RUN_INTERVAL:
                return (STATISTICS_ROLLUP_RUN_INTERVAL - idle).total_seconds()
            with conn.transaction():
                set_timeout_and_async_commit(conn, STATEMENT_TIMEOUT)
                set_short_lock_timeout(conn)
                if not rollups.try_lock_rollups(conn):
                    return STATISTICS_ROLLUP_RUN_INTERVAL.total_seconds()
                self._is_behind = self._roll_up_and_compact(conn)
        return 0.0 if self._is_behind else STATISTICS_ROLLUP_RUN_INTERVAL.total_seconds()

    def _roll_up_and_compact(self, conn: Connection[Any]) -> bool:
        """Run a rollup and, if caught up, compact old statistics. Return whether work remains."""
        progress = rollups.read_rollup_progress(conn)
        try:
            result = rollups.roll_up_new_trail_rows(conn, transactions=self._transactions)
        except Exception:
            self._transactions = max(MIN_TRANSACTIONS_PER_ROLLUP, self._transactions // 4)
            raise
        if result.rows > TARGET_ROWS_PER_ROLLUP:
            self._transactions = max(MIN_TRANSACTIONS_PER_ROLLUP, self._transactions // 2)
        if result.is_caught_up:
            return self._compact_rollups(conn, progress)
        if result.rows < TARGET_ROWS_PER_ROLLUP // 2:
            self._transactions *= 2
        return True

    def _compact_rollups(self, conn: Connection[Any], progress: RollupProgress) -> bool:
        if progress.fold_before is not None:
            return not rollups.compact_minutes_to_hours(
                conn, before=progress.fold_before, keep=self._retention
            )
        if progress.whole_day is not None:
            rollups.write_sums_ending_with_day(conn, progress.whole_day)
        elif progress.has_whole_half:
            rollups.write_half_hour_sums(conn)
        return progress.whole_day is not None


class DeleteOldDeliveriesStep:
    """Deletes finished deliveries older than ``keep``, one batch and one worker at a time."""

    def __init__(
        self, db: ReconnectingDbConnection, *, keep: timedelta, clock: Callable[[], float]
    ) -> None:
        self._db = db
        self._retention = keep
        self._clock = clock

    def __call__(self) -> float:
        """Delete a batch of events, or, when there are no more, a batch of their trails."""
        began = self._clock()
        with self._db.borrow() as conn:
            expired = delete_expired_events(conn, keep=self._retention)
            if expired.events:
                log.info(
                    "retention.expired events=%d deliveries=%d", expired.events, expired.deliveries
                )
            if not expired.is_over:
                # Pause for as long as the batch took, to leave half of the time for sending.
                return self._clock() - began
            with conn.transaction():
                set_statement_timeout(conn, STATEMENT_TIMEOUT)
                set_short_lock_timeout(conn)
                has_more = delete_expired_trails(conn, keep=self._retention)
        return self._clock() - began if has_more else IDLE_POLL_SECONDS


class TenantErasureStep:
    """Erases the data of removed tenants, one batch at a time."""

    def __init__(self, db: ReconnectingDbConnection, *, clock: Callable[[], float]) -> None:
        self._db = db
        self._clock = clock

    def __call__(self) -> float:
        """Erase one batch, if any is due."""
        began = self._clock()
        with self._db.borrow() as conn:
            if (tenant := tenants.next_tenant_to_erase(conn)) is None:
                return ERASURE_POLL_SECONDS
            has_more = tenants.erase_tenant_data_batch(conn, tenant)
        # If more data remains, pause for twice as long as the batch took, to leave time for
        # sending. Otherwise pause briefly, so as not to spin while another worker is erasing this
        # tenant.
        return 2 * (self._clock() - began) if has_more else 0.5


class CountDeadLettersStep:
    """Periodically counts dead letters by cause."""

    def __init__(self, db: ReconnectingDbConnection) -> None:
        self._db = db

    def __call__(self) -> float:
        """Recount, unless a worker has done so recently."""
        with self._db.borrow() as conn:
            if backlog.is_dlq_recount_due(conn):
                with conn.transaction():
                    set_statement_timeout(conn, STATEMENT_TIMEOUT)
                    set_short_lock_timeout(conn)
                    backlog.recount_dead_letters(conn)
        return DLQ_RECOUNT_INTERVAL_SECONDS
