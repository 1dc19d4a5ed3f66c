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
from fencepost.store.relay.sources import Lease
from fencepost.worker.loop import Loop, Step, StepConnection
from fencepost.worker.relay.intake import RelayContext
from fencepost.worker.relay.relay import Relay

log = logging.getLogger(__name__)

RENEW_INTERVAL_SECONDS: Final = 2.0
GIVE_UP_LEASE_AFTER_SECONDS: Final = 60.0
"""After failing for this long, a relay gives up its lease: another worker may reach the source."""

# The pause after taking a source's lease, so that other workers get some of the sources.
_PAUSE_AFTER_LEASE_SECONDS: Final = 0.2
_STOP_TIMEOUT_SECONDS: Final = 2.0


class SourceLeases:
    """The step that takes and renews the leases of sources, and starts and stops their relays.

    ``db`` must not be the relays' connection, so that no relay can delay a renewal.

    Attributes:
        has_sources: whether any source is active, whichever worker relays it.
    """

    def __init__(
        self,
        db: StepConnection,
        context: RelayContext,
        *,
        worker_id: str,
        lease: timedelta,
        endpoint_keyring: Keyring,
        make_loop: Callable[[str, Step], Loop],
    ) -> None:
        self.has_sources = False
        self.wake: Callable[[], None] = lambda: None
        self._db = db
        self._at = context
        self._worker_id = worker_id
        self._lease = lease
        self._endpoint_keyring = endpoint_keyring
        self._make_loop = make_loop
        self._interval = min(RENEW_INTERVAL_SECONDS, lease.total_seconds() / 3)
        self._running: dict[Relay, Loop] = {}
        self._ending: dict[Relay, Loop] = {}
        self._handed_over: dict[UUID, float] = {}  # when this worker gave up each source's lease
        self._lock = threading.Lock()

    def __call__(self) -> float:
        """Renew each lease and store its relay's report, then take another lease if one is free."""
        with self._lock:
            self._close_stopped_relays()
            for relay in list(self._running):
                self._renew(relay)
            with self._db.use() as conn:
                self.has_sources = sources.has_active_source(conn)
            is_taken = self.has_sources and self._take_next_lease()
        return min(_PAUSE_AFTER_LEASE_SECONDS, self._interval) if is_taken else self._interval

    def stop(self) -> None:
        """End the relays, and release their leases so that another worker can take over at once.

        Raises DatabaseUnavailableError if a lease could not be released.
        """
        with self._lock:
            relays = list(self._running)
            for relay in relays:
                self._end(relay)
            for relay, loop in self._ending.items():
                if not loop.join(_STOP_TIMEOUT_SECONDS):
                    for link in relay.links():
                        link.cut()
                    loop.join(_STOP_TIMEOUT_SECONDS)
            self._close_stopped_relays()
            for relay in relays:
                self._release(relay)

    def _renew(self, relay: Relay) -> None:
        for link in relay.links():
            link.cut_if_past_deadline()
        began = self._at.clock()
        failing_since = relay.failing_since
        if failing_since is not None and began - failing_since >= GIVE_UP_LEASE_AFTER_SECONDS:
            self._end(relay)
            self._handed_over[relay.lease.source_id] = began
            self._release(relay)
            return
        if not relay.is_lost:
            with self._db.use() as conn:
                if sources.renew_lease(conn, relay.lease, relay.report(), lease=self._lease):
                    relay.valid_until = began + self._lease.total_seconds()
                    return
        log.info("source.lease_ended source=%s", relay.lease.name)
        self._end(relay)

    def _take_next_lease(self) -> bool:
        began = self._at.clock()
        self._handed_over = {
            id_: at for id_, at in self._handed_over.items() if began < at + 2 * self._interval
        }
        with self._db.use() as conn:
            lease = sources.take_lease(
                conn,
                worker_id=self._worker_id,
                lease=self._lease,
                environment=self._at.environment,
                passed_over=self._handed_over,
            )
        if lease is not None:
            self._start(lease, valid_until=began + self._lease.total_seconds())
        return lease is not None

    def _start(self, lease: Lease, *, valid_until: float) -> None:
        relay = Relay(self._at, lease, self._endpoint_keyring, valid_until=valid_until)
        relay.on_change = self.wake
        self._running[relay] = self._make_loop(f"relay {lease.name}", relay)
        self._running[relay].start()
        log.info("source.leased source=%s token=%d", lease.name, lease.fencing_token)

    def _end(self, relay: Relay) -> None:
        self._ending[relay] = self._running.pop(relay)
        self._ending[relay].stop()

    def _release(self, relay: Relay) -> None:
        with self._db.use() as conn:
            sources.renew_lease(conn, relay.lease, relay.report(), lease=timedelta())

    def _close_stopped_relays(self) -> None:
        for relay, loop in list(self._ending.items()):
            if loop.join(0):
                relay.close()
                del self._ending[relay]
            for link in relay.links():
                link.cut_if_past_deadline()
