"""Steps that run bulk replays and discards.

Every worker runs them. The lock on the bulk action's row assigns each batch to one worker.
"""

import logging
import math
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.errors import FencepostError
from fencepost.models import BulkAction, Discard
from fencepost.store.connections import set_statement_timeout, set_timeout_and_async_commit
from fencepost.store.sending import bulk_batches, discards, replays, unsent
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.jobs.batch_size import BatchSize
from fencepost.worker.loop import ERRORS_NEEDING_RECONNECT, ReconnectingDbConnection
from fencepost.worker.sending.claim import ReplayThrottle

log = logging.getLogger(__name__)

IDLE_POLL_SECONDS: Final = 1.0
"""How often to poll for new replays. A pause or cancel takes effect at the next batch."""

STATEMENT_TIMEOUT: Final = timedelta(minutes=2)
"""A long statement timeout, because a list filter that matches few rows can force a full scan."""

REPLAY_RECOUNT_INTERVAL_SECONDS = 0.5
"""How often the outcomes of requeued deliveries are counted."""

PAUSE_TO_BATCH_TIME_RATIO = 0.2
"""Pause after a full-speed batch, as a fraction of its duration, while there is live traffic."""

SLOW_DISCARD_LOOKS: Final = 200_000
"""How many deliveries a batch of a discard reads, once one of its batches has timed out."""


def run_next_batch[BulkActionT: BulkAction](
    conn: Connection[Any],
    action: BulkActionT,
    run_batch: Callable[[Connection[Any], BulkActionT], BulkActionT],
) -> BulkActionT:
    """Run the next batch of a locked bulk action, or mark the action FAILED if it cannot run."""
    try:
        with conn.transaction():
            return run_batch(conn, action)
    except (psycopg.OperationalError, *ERRORS_NEEDING_RECONNECT):
        raise  # a transient error does not fail the bulk action: the batch is retried later
    except (FencepostError, psycopg.Error) as error:
        failure = " ".join(str(error).split())[:300]
        log.exception("%s.failed id=%s", action.thing, action.id)
        bulk_batches.mark_action_failed(conn, action, failure)
        return replace(action, state="FAILED", failure=failure)


class BulkReplayStep:
    """Runs bulk replays, a batch at a time, and calls ``on_new`` when deliveries can be claimed."""

    def __init__(
        self,
        db: ReconnectingDbConnection,
        *,
        worker_id: str,
        throttle: ReplayThrottle,
        on_new: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._db = db
        self._worker_id = worker_id
        self._throttle = throttle
        self._on_new = on_new
        self._clock = clock
        self._counted_at = -math.inf
        self._size = BatchSize()

    def __call__(self) -> float:
        """Run one batch and return the seconds until the next."""
        with self._db.borrow() as conn:
            work = replays.read_pending_replay_work(conn)
            if (
                work.has_outcomes
                and self._clock() - self._counted_at >= REPLAY_RECOUNT_INTERVAL_SECONDS
            ):
                self._recount_and_pause_failing(conn)
            if work.due_in is None:
                self._throttle.stop_throttling()
                return IDLE_POLL_SECONDS
            if work.due_in > 0:
                return min(work.due_in, IDLE_POLL_SECONDS)
            began = self._clock()
            with self._size.up_to(replays.MAX_REPLAY_BATCH_SIZE) as rows, conn.transaction():
                set_timeout_and_async_commit(conn, STATEMENT_TIMEOUT)
                before = replays.lock_due_replay(conn)
                if before is None:  # another worker has taken the due replay
                    return IDLE_POLL_SECONDS
                after = run_next_batch(
                    conn, before, partial(replays.run_replay_batch, maximum=rows)
                )
            rests = after.rate_per_second is None and replays.has_live_traffic(conn)
        if after.state == "RUNNING" and after.rate_per_second is None:
            self._throttle.start_throttling()
        else:
            self._throttle.stop_throttling()
        if self._throttle.may_claim_replays:
            self._on_new()
        if after.state == "DONE":
            log.info(
                "replay.done id=%s requeued=%d skipped=%d", after.id, after.requeued, after.skipped
            )
        return PAUSE_TO_BATCH_TIME_RATIO * (self._clock() - began) if rests else 0.0

    def _recount_and_pause_failing(self, conn: Connection[Any]) -> None:
        """Count outcomes, and pause replays whose receivers are still failing."""
        self._counted_at = self._clock()
        with conn.transaction():
            replays.update_replay_counters(conn)
            paused = replays.pause_failing_replays(conn, worker_id=self._worker_id)
        for id_, reason in paused:
            log.warning("replay.paused id=%s reason=%s", id_, reason)


class BulkDiscardStep:
    """Runs bulk discards in turn, a batch at a time."""

    def __init__(self, db: ReconnectingDbConnection) -> None:
        self._db = db
        self._last_id: UUID | None = None
        self._timed_out: dict[UUID, BatchSize] = {}

    def __call__(self) -> float:
        """Run one batch and return the seconds until the next."""
        with self._db.borrow() as conn:
            if not discards.is_any_discard_running(conn):
                self._timed_out.clear()
                return USUAL_PAUSE
            with conn.transaction():
                set_statement_timeout(conn, STATEMENT_TIMEOUT)
                before = discards.lock_running_discard(conn, self._last_id)
                if before is None:  # another worker has taken the running discard
                    return USUAL_PAUSE
                self._last_id = before.id
                counts = unsent.read_counts(conn, before)
                after = run_next_batch(conn, before, self._run_batch)
                is_waiting = after == before and unsent.read_counts(conn, after) == counts
        if after.state == "DONE":
            log.info(
                "discard.done id=%s discarded=%d skipped=%d",
                after.id, after.discarded, after.skipped,
            )  # fmt: skip
        return USUAL_PAUSE if is_waiting else 0.0

    def _run_batch(self, conn: Connection[Any], discard: Discard) -> Discard:
        """Find the next deliveries by an index. If that times out, walk the table in parts."""
        if size := self._timed_out.get(discard.id):
            with size.up_to(SLOW_DISCARD_LOOKS) as looks:
                limit = min(looks, discards.DISCARD_BATCH_SIZE)
                return discards.run_discard_batch(conn, discard, limit, looks=looks)
        try:
            return discards.run_discard_batch(conn, discard)
        except psycopg.errors.QueryCanceled:
            self._timed_out[discard.id] = BatchSize()
            raise
