"""The heartbeat, which renews this worker's leases, and the reaper, which reclaims expired ones."""

import logging
import random
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.errors import SchemaError
from fencepost.models import WORKER_HEARTBEAT_TIMEOUT, Lease
from fencepost.store.connections import is_database_outage
from fencepost.store.schema_version import check_schema_compatible
from fencepost.store.sending.leases import (
    read_server_start_and_now,
    reclaim_expired_leases,
    renew_leases,
)
from fencepost.store.sending.refused_rows import record_database_refusals, write_batch_bisecting
from fencepost.store.sending.workers import (
    EndpointSlowdownReport,
    HeartbeatReport,
    record_heartbeat,
    write_endpoint_slowdowns,
)
from fencepost.worker import hooks, metrics
from fencepost.worker.loop import ERRORS_NEEDING_RECONNECT, ReconnectingDbConnection
from fencepost.worker.sending.in_flight import LeaseRegistry

log = logging.getLogger(__name__)

LEASE_RENEWAL_BATCH_SIZE = 200
SLOWDOWNS_REPORTED_PER_SECOND = 100
SLOWDOWN_REPORT_INTERVAL_SECONDS = 2.0

_RESTART_GRACE_PERIOD_SENTINEL = -1
"""The reaper's connection count after late heartbeats. Like a reconnect, it delays reaping."""


class HeartbeatStep:
    """Registers the worker as alive, renews its leases, and calls ``abort`` for each lost lease.

    It needs a dedicated connection whose statement timeout is at most a third of the lease.

    Attributes:
        schema_error: is set once a later release's migration has shut this version out.
    """

    def __init__(
        self,
        db: ReconnectingDbConnection,
        *,
        worker_id: str,
        lease: timedelta,
        in_flight: LeaseRegistry,
        abort: Callable[[Lease], None],
        describe: Callable[[], HeartbeatReport],
        clock: Callable[[], float],
        on_environments: Callable[[Sequence[str] | None], None] = lambda _names: None,
    ) -> None:
        self.schema_error: SchemaError | None = None
        self._on_environments = on_environments
        self._db = db
        self._worker_id = worker_id
        self._lease = lease
        self._in_flight = in_flight
        self._abort = abort
        self._build_heartbeat = describe
        self._clock = clock
        self._last_heartbeat_at = clock()

    @property
    def has_recent_heartbeat(self) -> bool:
        """Whether the last heartbeat is recent enough to trust that new leases will be renewed."""
        return self._clock() - self._last_heartbeat_at < self._lease.total_seconds() * 2 / 3

    def __call__(self) -> float:
        """Send one heartbeat and return the seconds until the next.

        The worker's own row is updated before its leases. If a table lock blocks the renewals,
        other workers still see that this one is alive and leave its leases alone.
        """
        began = self._clock()
        with self._db.borrow() as conn:
            self._record_worker_heartbeat(conn)
            leases = self._in_flight.leases_to_renew()
            for first in range(0, len(leases), LEASE_RENEWAL_BATCH_SIZE):
                lost_leases = self._renew_leases(
                    conn, leases[first : first + LEASE_RENEWAL_BATCH_SIZE]
                )
                for lease in self._in_flight.mark_leases_lost(lost_leases):
                    metrics.LOST_LEASES_COUNTER.inc()
                    log.warning(
                        "lease.lost delivery=%s token=%d", lease.delivery_id, lease.fencing_token
                    )
                    self._abort(lease)
        self._last_heartbeat_at = began
        hooks.run_hook("beat", None)
        # Wait a third of the lease or of the heartbeat timeout, whichever is shorter, so that two
        # heartbeats may fail before a lease expires or the worker counts as gone.
        return min(self._lease, WORKER_HEARTBEAT_TIMEOUT).total_seconds() / 3

    def _renew_leases(self, conn: Connection[Any], leases: Sequence[Lease]) -> list[Lease]:
        """Renew leases and return the lost ones.

        A lease expires if the database refuses to renew it, but other workers do not reap it while
        this worker sends heartbeats.
        """
        renew = partial(renew_leases, conn, worker_id=self._worker_id, lease=self._lease)
        lost, refused = write_batch_bisecting(conn, leases, renew)
        record_database_refusals(
            conn, "renew", {lease.delivery_id: error for lease, error in refused}
        )
        return lost

    def _record_worker_heartbeat(self, conn: Connection[Any]) -> None:
        try:
            self._on_environments(record_heartbeat(conn, self._build_heartbeat()))
        except psycopg.errors.CannotConnectNow:  # from the trigger webhook_workers_admit
            try:
                check_schema_compatible(conn)
            except SchemaError as error:
                self.schema_error = error
            else:
                raise
        except psycopg.Error as error:
            if is_database_outage(error) or isinstance(error, ERRORS_NEEDING_RECONNECT):
                raise
            log.warning("registry.refused error=%s", error.diag.message_primary)


class RecordSlowedSubscriptionsStep:
    """Records the subscriptions that this worker has slowed down, for the dashboard to show."""

    def __init__(
        self,
        db: ReconnectingDbConnection,
        *,
        worker_id: str,
        in_flight: LeaseRegistry,
        clock: Callable[[], float],
    ) -> None:
        self._db = db
        self._worker_id = worker_id
        self._in_flight = in_flight
        self._clock = clock
        self._stored_slowdowns: dict[UUID, EndpointSlowdownReport] | None = {}

    def __call__(self) -> float:
        """Write the slowdowns that changed since the last call, and return the wait."""
        current = self._in_flight.slowed_down_subscriptions()
        if current != self._stored_slowdowns:
            written = self._stored_slowdowns or {}
            # Until the write succeeds, it is unknown which subscriptions the database lists as
            # slowed down, because a write that raises may still have committed.
            self._stored_slowdowns = None
            changed = dict(current.items() - written.items())
            with self._db.borrow() as conn:
                write_endpoint_slowdowns(
                    conn, changed, current=current, worker_id=self._worker_id, now=self._clock()
                )
            self._stored_slowdowns = current
        return max(SLOWDOWN_REPORT_INTERVAL_SECONDS, len(current) / SLOWDOWNS_REPORTED_PER_SECOND)


class ExpiredLeaseReaper:
    """Reclaims the expired leases of silent workers, skipping locked rows.

    After a server restart, a reconnect or late heartbeats it waits one lease period, so that
    workers hit by the same outage can record the responses they already have.

    Args:
        may_reap: returns False while heartbeats are late. A process waking from a stall would
            otherwise reap leases that its next heartbeat renews.
        kept: returns the leases that this process is renewing.
    """

    def __init__(
        self,
        db: ReconnectingDbConnection,
        *,
        worker_id: str,
        lease: timedelta,
        may_reap: Callable[[], bool],
        kept: Callable[[], Sequence[Lease]],
        on_new: Callable[[], None],
        rng: random.Random | None = None,
    ) -> None:
        self._db = db
        self._worker_id = worker_id
        self._lease = lease
        self._may_reap = may_reap
        self._own_leases = kept
        self._on_new = on_new
        self._rng = rng
        self._connection_count = 0
        self._grace_period_ends_at: datetime | None = None
        self.interval = max(0.2, min(2.0, lease.total_seconds() / 10))

    def __call__(self) -> float:
        """Reap one batch and return the seconds until the next."""
        with self._db.borrow() as conn:
            if not self._may_reap():
                self._connection_count = _RESTART_GRACE_PERIOD_SENTINEL
                return self.interval
            if self._db.opened != self._connection_count or self._grace_period_ends_at is not None:
                started_at, now = read_server_start_and_now(conn)
                if self._db.opened != self._connection_count:
                    since = started_at if self._connection_count == 0 else now
                    self._grace_period_ends_at = max(since, started_at) + self._lease
                    self._connection_count = self._db.opened
                if self._grace_period_ends_at is not None and now < self._grace_period_ends_at:
                    return min((self._grace_period_ends_at - now).total_seconds(), 1.0)
                self._grace_period_ends_at = None
            reaped = reclaim_expired_leases(
                conn,
                worker_id=self._worker_id,
                exempt_leases=self._own_leases(),
                silence=self._lease * 2 / 3,
                batch=LEASE_RENEWAL_BATCH_SIZE,
                rng=self._rng,
            )
        for row in reaped:
            metrics.EXPIRED_LEASES_COUNTER.inc()
            log.warning(
                "lease.expired delivery=%s holder=%s state=%s now=%s",
                row.id, row.holder, row.from_state, row.current_state,
            )  # fmt: skip
        if reaped:
            hooks.run_hook("reaped", reaped)
            self._on_new()
        return 0 if len(reaped) == LEASE_RENEWAL_BATCH_SIZE else self.interval
