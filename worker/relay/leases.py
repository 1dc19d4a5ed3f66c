"""Takes and renews the leases of sources, and runs a relay for each."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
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
RELEASE_FAILING_AFTER_SECONDS: Final = 60.0
"""After failing for this long, a relay gives up its lease: another worker may reach the source."""

# The pause after taking a source's lease, so that other workers get some of the sources.
_PAUSE_AFTER_NEW_LEASE_SECONDS: Final = 0.2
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
        self._interval = min(RENEW_INTERVAL_SECONDS, lease.total_seconds() / 3)
        self._running_relays: dict[Relay, StepLoopThread] = {}
        self._stopping_relays: dict[Relay, StepLoopThread] = {}
        self._given_up_at: dict[UUID, float] = {}  # when this worker gave up each source's lease
        self._lock = threading.Lock()

    def __call__(self) -> float:
        """Renew each lease and store its relay's report, then take another lease if one is free."""
        with self._lock:
            self._close_stopped_relays()
            for relay in list(self._running_relays):
                self._renew_lease(relay)
            with self._db.borrow() as conn:
                self.has_sources = sources.has_unpaused_source(conn)
            is_taken = self.has_sources and self._take_next_lease()
        return min(_PAUSE_AFTER_NEW_LEASE_SECONDS, self._interval) if is_taken else self._interval

    def stop(self) -> None:
        """End the relays, and release their leases so that another worker can take over at once.

        Raises DatabaseUnavailableError if a lease could not be released.
        """
        with self._lock:
            relays = list(self._running_relays)
            for relay in relays:
                self._stop_relay(relay)
            for relay, loop in self._stopping_relays.items():
                if not loop.join(_RELAY_STOP_TIMEOUT_SECONDS):
                    for link in relay.list_open_connections():
                        link.abort()
                    loop.join(_RELAY_STOP_TIMEOUT_SECONDS)
            self._close_stopped_relays()
            for relay in relays:
                self._release_lease(relay)

    def _renew_lease(self, relay: Relay) -> None:
        for link in relay.list_open_connections():
            link.abort_if_past_deadline()
        began = self._context.clock()
        failing_since = relay.failing_since
        if failing_since is not None and began - failing_since >= RELEASE_FAILING_AFTER_SECONDS:
            self._stop_relay(relay)
            self._given_up_at[relay.lease.source_id] = began
            self._release_lease(relay)
            return
        if not relay.is_lost:
            with self._db.borrow() as conn:
                if sources.renew_source_lease(
                    conn, relay.lease, relay.current_status(), lease=self._lease
                ):
                    relay.valid_until = began + self._lease.total_seconds()
                    return
        log.info("source.lease_ended source=%s", relay.lease.name)
        self._stop_relay(relay)

    def _take_next_lease(self) -> bool:
        began = self._context.clock()
        self._given_up_at = {
            id_: at for id_, at in self._given_up_at.items() if began < at + 2 * self._interval
        }
        with self._db.borrow() as conn:
            lease = sources.take_source_lease(
                conn,
                worker_id=self._worker_id,
                lease=self._lease,
                environment=self._context.environment,
                passed_over=self._given_up_at,
            )
        if lease is not None:
            self._start_relay(lease, valid_until=began + self._lease.total_seconds())
        return lease is not None

    def _start_relay(self, lease: SourceLease, *, valid_until: float) -> None:
        relay = Relay(self._context, lease, self._endpoint_keyring, valid_until=valid_until)
        relay.on_change = self.wake
        self._running_relays[relay] = self._make_loop(f"relay {lease.name}", relay)
        self._running_relays[relay].start()
        log.info("source.leased source=%s token=%d", lease.name, lease.fencing_token)

    def _stop_relay(self, relay: Relay) -> None:
        self._stopping_relays[relay] = self._running_relays.pop(relay)
        self._stopping_relays[relay].stop()

    def _release_lease(self, relay: Relay) -> None:
        with self._db.borrow() as conn:
            sources.renew_source_lease(conn, relay.lease, relay.current_status(), lease=timedelta())

    def _close_stopped_relays(self) -> None:
        for relay, loop in list(self._stopping_relays.items()):
            if loop.join(0):
                relay.close()
                del self._stopping_relays[relay]
            for link in relay.list_open_connections():
                link.abort_if_past_deadline()
