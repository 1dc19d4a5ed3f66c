"""Background steps that all workers share: rollups, erasure, DLQ counts."""

from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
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
from fencepost.store.history import old_records
from fencepost.store.history.events import index_refs_for_search
from fencepost.store.relay import erasures, refusals
from fencepost.store.sending import workers
from fencepost.store.sending.refused_rows import delete_stale_refusals
from fencepost.store.sending.settlements import prune_missing_key_records
from fencepost.store.statistics import dead_groups, rollups
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.jobs.batch_size import BatchSize
from fencepost.worker.loop import ReconnectingDbConnection

STATEMENT_TIMEOUT: Final = timedelta(minutes=2)

STATISTICS_ROLLUP_RUN_INTERVAL: Final = timedelta(seconds=5)
"""Time between rollups, across all workers."""


def delete_expired_records(db: ReconnectingDbConnection, *, keep: timedelta) -> float:
    """Delete a batch each of expired idempotency keys, old mail, old incidents and the like.

    It is safe in parallel. An error in one kind is raised only after the others have run.
    """
    deletes: list[Callable[[Connection[Any]], bool]] = [
        delete_expired_keys,
        partial(mail.delete_old_mail, keep=keep),
        partial(delete_old_incidents, keep=keep),
        partial(refusals.prune_discarded_refusals, keep=keep),
        partial(erasures.prune, keep=keep),
        refusals.erase_for_removed_tenants,
        delete_stale_refusals,
        prune_missing_key_records,
        delete_old_release_reasons,
        workers.delete_stale_workers,
    ]
    has_more: list[bool] = []
    with db.borrow() as conn, ExitStack() as tasks:
        for delete in deletes:
            tasks.callback(lambda each: has_more.append(each(conn)), delete)
    return 0 if any(has_more) else USUAL_PAUSE


class AuditRetentionStep:
    """Passes over one kind of the records that ``FENCEPOST_AUDIT_RETENTION_DAYS`` limits."""

    def __init__(
        self,
        db: ReconnectingDbConnection,
        kind: str,
        *,
        keep: timedelta,
        clock: Callable[[], float],
    ) -> None:
        self._db = db
        self._kind = kind
        self._retention = keep
        self._clock = clock
        self._size = BatchSize()
        self._after: old_records.Position = None

    def __call__(self) -> float:
        """Delete a batch, and rest for as long as that took."""
        began = self._clock()
        maximum = old_records.BATCH_SIZE_BY_KIND[self._kind]
        with self._size.up_to(maximum) as rows, self._db.borrow() as conn:
            self._after = old_records.delete_old(
                conn, self._kind, keep=self._retention, after=self._after, rows=rows
            )
        return USUAL_PAUSE if self._after is None else self._clock() - began


def index_skipped_references(db: ReconnectingDbConnection, keyring: Keyring) -> float:
    """Index a batch of the event references that a fan-out skipped because it lacked their key."""
    if not keyring.can_seal:
        return USUAL_PAUSE
    with db.borrow() as conn, conn.transaction():
        has_more = index_refs_for_search(conn, keyring)
    return 0 if has_more else USUAL_PAUSE


class StatisticsRollupStep:
    """Adds new trail rows to the statistics and, once those are current, compacts old ones.

    Each has its own transaction, so a compaction that fails does not undo the counting.
    """

    def __init__(self, db: ReconnectingDbConnection, *, keep: timedelta) -> None:
        self._db = db
        self._retention = keep
        self._size = BatchSize()
        self._is_behind = False
        self._is_compacting = False

    def __call__(self) -> float:
        """Run a batch of each that is due, and return the seconds until the next."""
        interval = STATISTICS_ROLLUP_RUN_INTERVAL
        with self._db.borrow() as conn:
            idle = rollups.read_time_since_rollup(conn)
            if self._is_behind or not timedelta() <= idle < interval:
                with self._size.up_to(rollups.TRAIL_ROWS_PER_BATCH) as rows, conn.transaction():
                    if not self._try_lock(conn):
                        return interval.total_seconds()
                    result = rollups.roll_up_new_trail_rows(conn, rows=rows)
                self._is_behind = not result.is_caught_up
                self._is_compacting = result.is_caught_up and result.is_compaction_due
                idle = timedelta()
            if self._is_compacting:
                with conn.transaction():
                    self._is_compacting = self._try_lock(conn) and self._compact(conn)
        return 0.0 if self._is_behind or self._is_compacting else (interval - idle).total_seconds()

    def _try_lock(self, conn: Connection[Any]) -> bool:
        set_timeout_and_async_commit(conn, STATEMENT_TIMEOUT)
        set_short_lock_timeout(conn)
        return rollups.try_lock_rollups(conn)

    def _compact(self, conn: Connection[Any]) -> bool:
        """Compact or sum a batch of old statistics. Return whether work remains."""
        progress = rollups.read_rollup_progress(conn)
        if progress.fold_before is not None:
            return not rollups.compact_minutes_to_hours(
                conn, before=progress.fold_before, keep=self._retention
            )
        if progress.whole_day is not None:
            rollups.write_sums_ending_with_day(conn, progress.whole_day)
        elif progress.has_whole_half:
            rollups.write_half_hour_sums(conn)
        return progress.whole_day is not None


def erase_removed_tenants(
    db: ReconnectingDbConnection, size: BatchSize, *, clock: Callable[[], float]
) -> float:
    """Erase a batch of a removed tenant's data, if any is due."""
    began = clock()
    with db.borrow() as conn:
        if (tenant := tenants.next_tenant_to_erase(conn)) is None:
            return USUAL_PAUSE
        with size.up_to(tenants.ERASE_BATCH_SIZE) as rows:
            has_more = tenants.erase_batch(conn, tenant, rows)
    # If more data remains, pause for as long as the batch took, to leave time for sending.
    # Otherwise pause briefly, so as not to spin while another worker is erasing this tenant.
    return clock() - began if has_more else 0.5


class CountDeadLettersStep:
    """Periodically counts dead letters by cause."""

    def __init__(self, db: ReconnectingDbConnection) -> None:
        self._db = db
        self._size = BatchSize()
        self._position: dead_groups.RecountPosition | None = None

    def __call__(self) -> float:
        """Recount a batch, unless a worker has counted them all recently."""
        with self._db.borrow() as conn:
            if self._position or dead_groups.is_dlq_recount_due(conn):
                maximum = dead_groups.DEAD_LETTERS_PER_RECOUNT
                with self._size.up_to(maximum) as rows, conn.transaction():
                    set_statement_timeout(conn, STATEMENT_TIMEOUT)
                    set_short_lock_timeout(conn)
                    position = dead_groups.recount_dead_letters(conn, self._position, rows=rows)
                self._position = position
        return 0 if self._position else USUAL_PAUSE
