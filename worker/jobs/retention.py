"""The step that deletes old events: the size of its batches, and its rests."""

import logging
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, Final

import psycopg
from psycopg import Connection

from fencepost.store.history import retention
from fencepost.store.sending.refused_rows import first_line_of_error
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.jobs.batch_size import BatchSize
from fencepost.worker.loop import ReconnectingDbConnection

log = logging.getLogger(__name__)


HURRIED_TURN_SECONDS: Final = 0.5
HURRIED_REST_SHARE: Final = 0.1
"""When far behind, a turn is about as long as other heavy jobs', and its rest this share of it."""


def _run_batch(
    delete: Callable[[Connection[Any], int], bool], size: BatchSize, conn: Connection[Any]
) -> bool:
    """Return whether more batches remain. An error is raised unless the next one is smaller."""
    full = retention.FULL_BATCH_SIZE
    tried = size.of(full)
    try:
        with size.up_to(full, partial(retention.may_smaller_batch_help, conn)):
            return delete(conn, tried)
    except psycopg.Error as error:
        if size.of(full) == tried:
            raise
        log.warning("retention.shrunk size=%d error=%r", size.of(full), first_line_of_error(error))
        return True


class DeleteOldDeliveriesStep:
    """Deletes finished deliveries older than ``keep``, beside other workers."""

    def __init__(
        self, db: ReconnectingDbConnection, *, keep: timedelta, clock: Callable[[], float]
    ) -> None:
        self._db = db
        self._keep = keep
        self._clock = clock
        self._expire_events = partial(_run_batch, self._delete_events, BatchSize())
        self._expire_trails = partial(_run_batch, self._delete_trails, BatchSize())

    def __call__(self) -> float:
        """Delete events and orphaned trails. An error in one does not keep the other waiting."""
        began = self._clock()
        with self._db.borrow() as conn:
            try:
                has_events = self._expire_events(conn)
                is_behind = has_events and self._is_far_behind(conn)
                while is_behind and has_events and self._clock() - began < HURRIED_TURN_SECONDS:
                    has_events = self._expire_events(conn)
            finally:
                has_trails = not conn.closed and self._expire_trails(conn)
        if not (has_events or has_trails):
            return USUAL_PAUSE
        # A rest as long as the turn leaves half of the time for sending.
        took = self._clock() - began
        return took * HURRIED_REST_SHARE if is_behind else took

    def _is_far_behind(self, conn: Connection[Any]) -> bool:
        return retention.read_retention_lag(conn, self._keep) > retention.FAR_BEHIND

    def _delete_events(self, conn: Connection[Any], size: int) -> bool:
        gone = retention.delete_expired_events(conn, keep=self._keep, size=size)
        if gone.events:
            log.info("retention.expired events=%d deliveries=%d", gone.events, gone.deliveries)
        return not gone.is_over

    def _delete_trails(self, conn: Connection[Any], size: int) -> bool:
        return retention.delete_expired_trails(conn, keep=self._keep, size=size)
