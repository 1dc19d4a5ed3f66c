"""The steps that do bulk actions, batch by batch: how often they look, and what ends one."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final, TypeVar

import psycopg
from psycopg import Connection

from fencepost.deliveries.models import BulkAction
from fencepost.errors import FencepostError
from fencepost.store import bulk
from fencepost.store.bulk import fold_outcomes, pause_failing
from fencepost.store.connections import begin_batch, limit_statements
from fencepost.worker.claim import ReplayThrottle
from fencepost.worker.loop import OUTLIVED, StepConnection

log = logging.getLogger(__name__)

IDLE_SECONDS: Final = 1.0
"""A start is noticed within this; a pause or a cancel, by the next batch."""

STATEMENT_LIMIT: Final = timedelta(minutes=2)
"""Of a batch: a scope that few rows of many match is read from one end to the other."""

B = TypeVar("B", bound=BulkAction)


def make_batch(conn: Connection[Any], before: B, make: Callable[[Connection[Any], B], B]) -> B:
    """Make the next batch; a bulk action that cannot go on ends as FAILED, in nobody's way.

    Args:
        conn: inside the transaction that holds its lock.
        before: what it is, and how far.
        make: does the batch, and gives the bulk action after it.
    """
    try:
        with conn.transaction():
            return make(conn, before)
    except (psycopg.OperationalError, *OUTLIVED):  # away, busy or slow: the next turn tries
        raise
    except (FencepostError, psycopg.Error) as error:
        failure = " ".join(str(error).split())[:300]
        log.exception("%s.failed id=%s", before.thing, before.id)
        bulk.fail(conn, before, failure)
        return replace(before, state="FAILED", failure=failure)


# The replay step: a running bulk replay makes its next batch of deliveries due again.

FOLD_SECONDS = 0.5
"""Between two looks at what came of the requeued ones."""

REST = 0.2
"""After a batch without a rate, of the time that it took: what is live has its turn."""


class ReplayStep:
    """Requeue one batch of one replay, in turn.

    Several workers run this step: the lock on the replay's row gives each batch to one of
    them, and the pace is kept in the rows of its parts.

    Args:
        link: its connection.
        worker_id: unique to this process.
        trickle: told while many are requeued.
        on_new: called when there are deliveries to claim.
        clock: seconds that only rise.
    """

    def __init__(
        self,
        link: StepConnection,
        *,
        worker_id: str,
        trickle: ReplayThrottle,
        on_new: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._link = link
        self._worker_id = worker_id
        self._trickle = trickle
        self._on_new = on_new
        self._clock = clock
        self._folded_at = -math.inf

    def __call__(self) -> float:
        """Make one batch; say when the next is due."""
        with self._link.use() as conn:
            work = bulk.read_work(conn)
            if work.has_outcomes and self._clock() - self._folded_at >= FOLD_SECONDS:
                self._fold(conn)
            if work.due_in is None:
                self._trickle.end()
                return IDLE_SECONDS
            if work.due_in > 0:
                return min(work.due_in, IDLE_SECONDS)
            began = self._clock()
            with conn.transaction():
                begin_batch(conn, STATEMENT_LIMIT)
                before = bulk.take_due(conn)
                if before is None:  # another worker has this batch in hand
                    return IDLE_SECONDS
                after = make_batch(conn, before, bulk.requeue_batch)
        if after.state == "RUNNING" and after.rate_per_second is None:
            self._trickle.begin()
        else:
            self._trickle.end()
        if self._trickle.is_open:
            self._on_new()
        if after.state == "DONE":
            log.info(
                "replay.done id=%s requeued=%d skipped=%d", after.id, after.requeued, after.skipped
            )
        return REST * (self._clock() - began) if after.rate_per_second is None else 0.0

    def _fold(self, conn: Connection[Any]) -> None:
        """Count what came of the requeued ones; whose receivers are not mended pauses."""
        self._folded_at = self._clock()
        with conn.transaction():
            fold_outcomes(conn)
            paused = pause_failing(conn, worker_id=self._worker_id)
        for id_, reason in paused:
            log.warning("replay.paused id=%s reason=%s", id_, reason)


# The discard step: a running bulk discard gives its next batch of deliveries up.


class DiscardStep:
    """Make one batch of one discard.

    Several workers run this step: the lock on the discard's row gives each batch to one of them.

    Args:
        link: its connection.
    """

    def __init__(self, link: StepConnection) -> None:
        self._link = link

    def __call__(self) -> float:
        """Make one batch; at once again while there is more to do."""
        with self._link.use() as conn:
            if not bulk.is_any_running(conn):
                return IDLE_SECONDS
            with conn.transaction():
                limit_statements(conn, STATEMENT_LIMIT)
                before = bulk.take_running(conn)
                if before is None:  # another worker has this batch in hand
                    return IDLE_SECONDS
                after = make_batch(conn, before, bulk.discard_batch)
        if after.state == "DONE":
            log.info(
                "discard.done id=%s discarded=%d skipped=%d",
                after.id, after.discarded, after.skipped,
            )  # fmt: skip
        return IDLE_SECONDS if after == before else 0.0
