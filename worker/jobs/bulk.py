"""Steps that run bulk replays and discards.

Every worker runs them. The lock on the bulk action's row assigns each batch to one worker.
"""

import logging
import math
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.deliveries.replay_pacing import SHORTEST_TURN_GAP, choose_turn_gap
from fencepost.errors import FencepostError
from fencepost.models import BulkAction, Discard
from fencepost.store.connections import set_statement_timeout, set_timeout_and_async_commit
from fencepost.store.sending import bulk_batches, discards, replay_turns, unsent
from fencepost.store.sending.replay_turns import Turn
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.jobs.batch_size import BatchSize
from fencepost.worker.loop import ERRORS_NEEDING_RECONNECT, ReconnectingDbConnection

log = logging.getLogger(__name__)

IDLE_POLL_SECONDS: Final = 1.0
"""How often to poll for new replays."""

STATEMENT_TIMEOUT: Final = timedelta(minutes=2)
"""A long statement timeout, because a list filter that matches few rows can force a full scan."""

SLOW_DISCARD_LOOKS: Final = 200_000
"""How many deliveries a batch of a discard reads, once one of its batches has timed out."""


def run_or_fail[BulkActionT: BulkAction, ResultT](
    conn: Connection[Any],
    action: BulkActionT,
    run_batch: Callable[[Connection[Any], BulkActionT], ResultT],
) -> ResultT | None:
    """Run the next batch of a locked bulk action. If it cannot run, mark the action FAILED."""
    try:
        with conn.transaction():
            return run_batch(conn, action)
    except (psycopg.OperationalError, *ERRORS_NEEDING_RECONNECT):
        raise  # a transient error does not fail the bulk action: the batch is retried later
    except (FencepostError, psycopg.Error) as error:
        failure = " ".join(str(error).split())[:300]
        log.exception("%s.failed id=%s", action.thing, action.id)
        bulk_batches.mark_action_failed(conn, action, failure)
        return None


class BulkReplayStep:
    """Gives each due replay a turn, and calls ``on_new`` when deliveries can be claimed."""

    def __init__(
        self, db: ReconnectingDbConnection, *, worker_id: str, on_new: Callable[[], None]
    ) -> None:
        self._db = db
        self._worker_id = worker_id
        self._on_new = on_new
        self._size = BatchSize()
        self._gap = SHORTEST_TURN_GAP

    def __call__(self) -> float:
        """Take the turns that are due, and return the seconds until the next."""
        turns: list[Turn] = []
        with self._db.borrow() as conn:
            if not replay_turns.has_replay_work(conn):
                return IDLE_POLL_SECONDS
            while turn := self._take_turn(conn, after=turns[-1].replay.id if turns else None):
                turns.append(turn)
                if turn.has_released:
                    self._on_new()
        reserve = min((turn.reserve for turn in turns), default=math.inf)
        self._gap = choose_turn_gap(self._gap, reserve)
        return 0.0 if any(turn.has_more_now for turn in turns) else self._gap

    def _take_turn(self, conn: Connection[Any], *, after: UUID | None) -> Turn | None:
        with self._size.up_to(replay_turns.MAX_DELIVERIES_PER_TURN) as limit, conn.transaction():
            set_timeout_and_async_commit(conn, STATEMENT_TIMEOUT)
            before = replay_turns.lock_due_replay(conn, after)
            if before is None:
                return None
            run = partial(replay_turns.run_turn, worker_id=self._worker_id, limit=limit)
            turn = run_or_fail(conn, before, run) or Turn(before)
        for subscription_id, reason in turn.paused.items():
            log.warning(
                "replay.paused id=%s subscription=%s reason=%s", before.id, subscription_id, reason
            )
        if turn.replay.state == "DONE" != before.state:
            log.info(
                "replay.done id=%s requeued=%d skipped=%d",
                before.id, turn.replay.requeued, turn.replay.skipped,
            )  # fmt: skip
        return turn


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
                after = run_or_fail(conn, before, self._run_batch) or before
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
