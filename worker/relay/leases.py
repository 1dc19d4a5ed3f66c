"""Takes and renews the leases of sources, and runs a relay for each."""

import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final
from uuid import UUID

from fencepost.encryption.keyring import Keyring
from fencepost.store.relay import sources
from fencepost.store.relay.sources import SourceLease
from fencepost.worker.loop import ReconnectingDbConnection, StepFunction, StepLoopThread
from fencepost.worker.relay.intake import SharedRelayResources
from fencepost.worker.relay.relay import Relay

log = logging.getLogger(__name__)

RENEW_INTERVAL_SECONDS: Final = 2.0

# For how long a relay that cannot work is still renewed. After an outage of our database or a
# freeze of the worker, it needs that time to recover.
_GRACE_SECONDS: Final = 5.0
# The pause after taking leases, so that other workers get some, and after finding a source locked.
_SHORT_PAUSE_SECONDS: Final = 0.2
_RELAY_STOP_TIMEOUT_SECONDS: Final = 2.0


class SourceLeasesStep:
    """The step that takes and renews the leases of sources, and starts and stops their relays.

    ``db`` must not be the relays' connection, so that no relay can delay a renewal.

    Attributes:
        has_sources: whether any source is active, whichever worker relays it.
    """

    def __init__(
        self,
        db: ReconnectingDbConnection,
        context: SharedRelayResources,
        *,
        worker_id: str,
        lease: timedelta,
        endpoint_keyring: Keyring,
        make_loop: Callable[[str, StepFunction], StepLoopThread],
    ) -> None:
        self.has_sources = False
        self.wake: Callable[[], None] = lambda: None
        self._db = db
        self._context = context
        self._worker_id = worker_id
        self._lease = lease
        self._endpoint_keyring = endpoint_keyring
        self._make_loop = make_loop
        self.interval = min(RENEW_INTERVAL_SECONDS, lease.total_seconds() / 3)
        self._running_relays: dict[Relay, StepLoopThread] = {}
        self._stopping_relays: dict[Relay, StepLoopThread] = {}
        self._unable_since: dict[Relay, float] = {}
        self._left_to_others_until: dict[UUID, float] = {}
        self._lock = threading.Lock()

    def __call__(self) -> float:
        """Renew the leases and store the relays' reports, then take leases that are free."""
        with self._lock:
            self._close_stopped_relays()
            for relay in (*self._running_relays, *self._stopping_relays):
                relay.abort_if_past_deadline()
            are_renewed = self._renew_leases()
            self._give_up_leases()
            with self._db.borrow() as conn:
                self.has_sources = sources.has_unpaused_source(conn)
            is_taken = self.has_sources and self._take_leases()
        if is_taken or not are_renewed:
            return min(_SHORT_PAUSE_SECONDS, self.interval)
        return self.interval

    def relay_through(self, db: ReconnectingDbConnection) -> None:
        """Give the relays that start from now on another connection."""
        self._context = replace(self._context, db=db)

    def stop(self) -> None:
        """End the relays, and release their leases so that another worker can take over at once.

        Raises DatabaseUnavailableError if a lease could not be released.
        """
        with self._lock:
            relays = list(self._running_relays)
            for relay in relays:
                self._stop_relay(relay)
            self._wait_for_stopping_relays()
            for relay in self._stopping_relays:
                relay.abort()
            self._wait_for_stopping_relays()
            self._report(relays, lease=timedelta())

    def _renew_leases(self) -> bool:
        """Renew the leases that are due or have news. Return False if a source was locked."""
        valid_until = self._context.clock() + self._lease.total_seconds()
        for relay in [relay for relay in self._running_relays if relay.is_lost]:
            self._end_lost_relay(relay)
        due = [
            relay
            for relay in self._running_relays
            if relay.has_news or valid_until - relay.valid_until >= self.interval / 2
        ]
        renewed = self._report(due, lease=self._lease)
        for relay in due:
            if relay.lease.source_id not in renewed:
                self._end_lost_relay(relay)
            elif renewed[relay.lease.source_id]:
                relay.valid_until = valid_until
        return all(renewed.values())

    def _give_up_leases(self) -> None:
        """Release the leases of relays that cannot work, and let other workers try first."""
        now = self._context.clock()
        self._unable_since = {
            relay: self._unable_since.get(relay, now)
            for relay in self._running_relays
            if relay.cannot_work
        }
        unable = [relay for relay, at in self._unable_since.items() if now >= at + _GRACE_SECONDS]
        for relay in unable:
            log.warning("source.given_up source=%s", relay.lease.name)
            free_at = now + relay.current_status().backoff
            self._left_to_others_until[relay.lease.source_id] = free_at + 2 * self.interval
            self._stop_relay(relay)
        try:  # report first: after the abort, a relay no longer knows that it was stuck
            self._report(unable, lease=timedelta())
        finally:
            for relay in unable:
                relay.abort()

    def _take_leases(self) -> bool:
        """Take as many free leases as this worker has, and one more. Return whether it got any."""
        began = self._context.clock()
        self._left_to_others_until = {
            id_: until for id_, until in self._left_to_others_until.items() if began < until
        }
        running = [relay.lease.source_id for relay in self._running_relays]
        with self._db.borrow() as conn:
            leases = sources.take_source_leases(
                conn,
                worker_id=self._worker_id,
                lease=self._lease,
                environment=self._context.environment,
                limit=len(running) + 1,
                passed_over=[*running, *self._left_to_others_until],
            )
        for lease in leases:
            self._start_relay(lease, valid_until=began + self._lease.total_seconds())
        return bool(leases)

    def _start_relay(self, lease: SourceLease, *, valid_until: float) -> None:
        relay = Relay(self._context, lease, self._endpoint_keyring, valid_until=valid_until)
        relay.on_change = self.wake
        self._running_relays[relay] = self._make_loop(f"relay {lease.name}", relay)
        self._running_relays[relay].start()
        log.info("source.leased source=%s token=%d", lease.name, lease.fencing_token)

    def _stop_relay(self, relay: Relay) -> None:
        self._stopping_relays[relay] = self._running_relays.pop(relay)
        self._stopping_relays[relay].stop()

    def _end_lost_relay(self, relay: Relay) -> None:
        log.info("source.lease_ended source=%s", relay.lease.name)
        self._stop_relay(relay)

    def _report(self, relays: Sequence[Relay], *, lease: timedelta) -> dict[UUID, bool]:
        if not relays:
            return {}
        with self._db.borrow() as conn:
            for relay in relays:
                relay.has_news = False
            reports = [(relay.lease, relay.current_status()) for relay in relays]
            return sources.renew_source_leases(conn, reports, lease=lease)

    def _wait_for_stopping_relays(self) -> None:
        deadline = self._context.clock() + _RELAY_STOP_TIMEOUT_SECONDS
        for loop in self._stopping_relays.values():
            loop.join(max(0.0, deadline - self._context.clock()))
        self._close_stopped_relays()

    def _close_stopped_relays(self) -> None:
        for relay, loop in list(self._stopping_relays.items()):
            if loop.join(0):
                relay.close()
                del self._stopping_relays[relay]
            elif relay.is_stuck:
                relay.abort()  # it may hold a connection that other relays need
