"""The heartbeat step: extend every lease of this process, and find out which are lost."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any

import psycopg
from psycopg import Connection

from fencepost.deliveries.models import Lease
from fencepost.store.connections import is_outage
from fencepost.store.leases import read_server_start, reap_expired, renew_many
from fencepost.store.refused import note_refused, write_batch
from fencepost.store.workers import Beat, beat
from fencepost.worker import hooks, metrics
from fencepost.worker.in_flight import InFlight
from fencepost.worker.loop import OUTLIVED, StepConnection

log = logging.getLogger(__name__)

LARGEST_BATCH = 200


class Heartbeat:
    """Renew in batches, on a connection that nothing else uses.

    Args:
        link: its own connection, whose statements may not take longer than a beat.
        lease: how long leases last; it beats every third of that.
        roster: what this process holds.
        abort: called for each lease that turns out to be lost.
        describe: what the registry says of this worker.
        clock: seconds that only rise.
    """

    def __init__(
        self,
        link: StepConnection,
        *,
        worker_id: str,
        lease: timedelta,
        roster: InFlight,
        abort: Callable[[Lease], None],
        describe: Callable[[], Beat],
        clock: Callable[[], float],
    ) -> None:
        self._link = link
        self._worker_id = worker_id
        self._lease = lease
        self._roster = roster
        self._abort = abort
        self._describe = describe
        self._clock = clock
        self._beaten_at = clock()

    @property
    def is_fresh(self) -> bool:
        """Whether the last beat is recent enough for new leases to be kept."""
        return self._clock() - self._beaten_at < self._lease.total_seconds() * 2 / 3

    def __call__(self) -> float:
        """Beat once.

        The registry comes first: while leases cannot be renewed, because somebody has the table
        locked, other workers must see that this one is alive, and leave it what it holds.
        """
        began = self._clock()
        with self._link.use() as conn:
            self._report(conn)
            leases = self._roster.to_renew()
            for first in range(0, len(leases), LARGEST_BATCH):
                gone = self._renew(conn, leases[first : first + LARGEST_BATCH])
                for lease in self._roster.lose(gone):
                    metrics.LEASES_LOST.inc()
                    log.warning("lease.lost delivery=%s token=%d", *_named(lease))
                    self._abort(lease)
        self._beaten_at = began
        hooks.reach("beat", None)
        return self._lease.total_seconds() / 3

    def _renew(self, conn: Connection[Any], leases: Sequence[Lease]) -> list[Lease]:
        """Renew leases; return those that are lost.

        One that the database does not let us renew runs out, but other workers leave it alone
        while this one beats.
        """
        renew = partial(renew_many, conn, worker_id=self._worker_id, lease=self._lease)
        lost, refused = write_batch(conn, leases, renew)
        note_refused(conn, "renew", {lease.delivery_id: error for lease, error in refused})
        return lost

    def _report(self, conn: Connection[Any]) -> None:
        try:
            beat(conn, self._describe())
        except psycopg.Error as error:
            if is_outage(error) or isinstance(error, OUTLIVED):
                raise
            log.warning("registry.refused error=%s", error.diag.message_primary)


def _named(lease: Lease) -> tuple[object, int]:
    return lease.delivery_id, lease.fencing_token


# The reaper step: take back the leases that ran out.

BATCH = 200

_LATE = -1
"""In place of the connection that was seen last, after heartbeats that were late."""


class Reaper:
    """Any worker takes back what silent workers held; locked rows are passed over.

    After a restart of the server, after its own connection was lost, and after its own heartbeats
    were late, it waits one lease: workers that could not write to the database either must have
    the time to record the answers they already have. Its very first connection is no such case.

    Args:
        link: its connection.
        worker_id: who reaps, for the trail.
        lease: how long leases last.
        may_reap: False while heartbeats are late: a process that slept would take back its
            own leases, which its next beat renews.
        kept: the leases that this process renews.
        on_new: called when deliveries became due.
    """

    def __init__(
        self,
        link: StepConnection,
        *,
        worker_id: str,
        lease: timedelta,
        may_reap: Callable[[], bool],
        kept: Callable[[], Sequence[Lease]],
        on_new: Callable[[], None],
    ) -> None:
        self._link = link
        self._worker_id = worker_id
        self._lease = lease
        self._may_reap = may_reap
        self._kept = kept
        self._on_new = on_new
        self._seen = 0
        self._holds_until: datetime | None = None
        self._interval = max(0.2, min(2.0, lease.total_seconds() / 10))

    def __call__(self) -> float:
        """Reap one batch; again at once when it was full."""
        with self._link.use() as conn:
            if not self._may_reap():
                self._seen = _LATE
                return self._interval
            if self._link.opened != self._seen or self._holds_until is not None:
                started_at, now = read_server_start(conn)
                if self._link.opened != self._seen:
                    since = started_at if self._seen == 0 else now
                    self._holds_until = max(since, started_at) + self._lease
                    self._seen = self._link.opened
                if self._holds_until is not None and now < self._holds_until:
                    return min((self._holds_until - now).total_seconds(), 1.0)
                self._holds_until = None
            reaped = reap_expired(
                conn,
                worker_id=self._worker_id,
                kept=self._kept(),
                silence=self._lease * 2 / 3,
                batch=BATCH,
            )
        for row in reaped:
            metrics.EXPIRED.inc()
            log.warning(
                "lease.expired delivery=%s holder=%s state=%s now=%s",
                row.id, row.holder, row.from_state, row.current_state,
            )  # fmt: skip
        if reaped:
            hooks.reach("reaped", reaped)
            self._on_new()
        return 0 if len(reaped) == BATCH else self._interval
