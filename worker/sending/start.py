"""Starts leased deliveries: prepares each, records its attempt and hands it to the sender."""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.store.sending.fanout import FanOutResult
from fencepost.store.sending.leases import (
    ClaimedDelivery,
    SealedEndpoint,
    read_endpoint_versions,
    read_endpoints_by_subscription,
    read_sealed_payloads,
    record_attempt_starts,
)
from fencepost.store.sending.settlements import LeaseOutcome
from fencepost.store.sending.successors import Succession
from fencepost.worker import hooks, metrics
from fencepost.worker.loop import ERRORS_NEEDING_RECONNECT, ReconnectingDbConnection
from fencepost.worker.sending.expressions import ExpressionQueue
from fencepost.worker.sending.in_flight import LeaseRegistry
from fencepost.worker.sending.oauth import TokenCache
from fencepost.worker.sending.payloads import MAX_UNBUDGETED_PAYLOAD_BYTES, PayloadMemoryBudget
from fencepost.worker.sending.prepare import (
    CANNOT_PREPARE_MESSAGE,
    MAX_CACHED_ENDPOINTS,
    DeliveryPreparer,
    PreparedDelivery,
    release_after_lock_timeout,
    settlement_for_release,
)
from fencepost.worker.sending.send import DeliverySender, outcome_of_unsent_attempt


class SealedEndpointCache:
    """Caches sealed endpoints for as long as the database reports the same version."""

    def __init__(self) -> None:
        self._endpoints: dict[tuple[UUID, str], SealedEndpoint] = {}

    def get_endpoints(
        self, conn: Connection[Any], versions: Mapping[UUID, str]
    ) -> dict[UUID, SealedEndpoint]:
        """Return the endpoints by subscription id, each at least as new as its version."""
        endpoints = {
            key[0]: cached for key in versions.items() if (cached := self._endpoints.get(key))
        }
        if len(endpoints) < len(versions):
            if len(self._endpoints) > MAX_CACHED_ENDPOINTS:
                self._endpoints.clear()
            for id_, sealed in read_endpoints_by_subscription(
                conn, versions.keys() - endpoints.keys()
            ).items():
                endpoints[id_] = sealed
                # Do not cache the endpoint of a paused tenant: resuming the tenant does not change
                # the subscription's version, which is part of the cache key.
                if not sealed.is_tenant_paused:
                    self._endpoints[id_, versions[id_]] = sealed
        return endpoints


@dataclass(slots=True)
class _LeasedDeliveryBatch:
    """Leased deliveries on their way to the sender. Only one thread uses a batch at a time."""

    taken: Sequence[ClaimedDelivery] = ()
    ready: list[PreparedDelivery] = field(default_factory=list)
    # The monotonic time up to which the leases of the deliveries in ``taken`` are renewed.
    until: float = 0.0


class DeliveryStarter:
    """Starts leased deliveries. Several threads may call it concurrently.

    Args:
        settle: receives the settlements of deliveries that end without a request.
        patience: how long a lease is renewed, in seconds: the default request deadline plus a
            margin. A subscription's own deadline is added when its request is sent.
    """

    def __init__(
        self,
        *,
        worker_id: str,
        lease: timedelta,
        in_flight: LeaseRegistry,
        preparer: DeliveryPreparer,
        payloads: PayloadMemoryBudget,
        expressions: ExpressionQueue,
        tokens: TokenCache,
        sender: DeliverySender,
        settle: Callable[[LeaseOutcome], None],
        is_stopping: Callable[[], bool],
        patience: float,
        clock: Callable[[], float],
    ) -> None:
        self._worker_id = worker_id
        self._lease = lease
        self._in_flight = in_flight
        self._preparer = preparer
        self._payloads = payloads
        self._expressions = expressions
        self._tokens = tokens
        self._sender = sender
        self._settle = settle
        self.is_stopping = is_stopping
        self._lease_renewal_seconds = patience
        self._clock = clock
        self._endpoints = SealedEndpointCache()
        self._interrupted_batches: deque[_LeasedDeliveryBatch] = deque()
        # Guards ``_preparer``, ``_payloads``, ``_expressions`` and ``_tokens`` (OAuth2 tokens).
        self._prepare_lock = threading.Lock()

    @property
    def lease_renewal_deadline(self) -> float:
        """The local time up to which a lease that is taken now is renewed."""
        return self._clock() + self._lease_renewal_seconds

    @property
    def has_interrupted_batch(self) -> bool:
        """Whether a batch of leased deliveries was interrupted and waits to be resumed."""
        return bool(self._interrupted_batches)

    @property
    def has_no_waiting_deliveries(self) -> bool:
        """Whether no delivery is waiting for the database, a token, an expression or memory."""
        is_waiting = self._interrupted_batches or self._tokens.waiting or self._payloads.waiting
        return not is_waiting and self._expressions.is_empty

    def subscriptions_awaiting_memory(self) -> list[UUID]:
        """Return the subscriptions whose payloads wait for memory."""
        return [
            request.claimed.subscription_id for request in self._payloads.waiting.copy().values()
        ]

    def start_deliveries(
        self,
        conn: Connection[Any],
        leased: Sequence[ClaimedDelivery],
        prefetched: FanOutResult | Succession | None = None,
    ) -> None:
        """Prepare and send leased deliveries. After an error, they are kept to be resumed."""
        hooks.run_hook("claimed", leased)
        self._prepare_and_send_batch(
            conn, _LeasedDeliveryBatch(leased, until=self.lease_renewal_deadline), prefetched
        )

    def resume_waiting_deliveries(self, db: ReconnectingDbConnection) -> None:
        """Continue deliveries that waited for the database, a token, an expression or memory."""
        self._finish_interrupted_batches(db)
        batch = _LeasedDeliveryBatch(until=self.lease_renewal_deadline)
        with self._prepare_lock:
            if self._tokens.waiting or self._expressions.has_results:
                batch.ready = self._queue_unready_and_take_ready(())
            batch.taken = self._payloads.take_deliveries_that_fit(until=batch.until)
        if batch.taken or batch.ready:
            self._interrupted_batches.append(batch)
            self._finish_interrupted_batches(db)

    def release_waiting_deliveries(self, db: ReconnectingDbConnection) -> None:
        """Finish interrupted batches and release all other waiting deliveries, for shutdown."""
        self._settle_without_sending(
            [
                *self._expressions.release_all_deliveries(),
                *self._tokens.give_back_waiting_deliveries(),
            ]
        )
        self._finish_interrupted_batches(db)
        self._settle_without_sending(
            settlement_for_release(claimed, "draining")
            for claimed in self._payloads.pop_all_awaiting_memory()
        )

    def _finish_interrupted_batches(self, db: ReconnectingDbConnection) -> None:
        while self._interrupted_batches:
            with db.borrow() as conn:
                self._prepare_and_send_batch(conn, self._interrupted_batches.popleft())

    def _prepare_and_send_batch(
        self,
        conn: Connection[Any],
        batch: _LeasedDeliveryBatch,
        prefetched: FanOutResult | Succession | None = None,
    ) -> None:
        try:
            if batch.taken:
                self._prepare_batch(conn, batch, prefetched)
            self._release_if_endpoint_edited(conn, batch)
            if batch.ready:
                self._record_attempts_and_send(conn, batch)
        finally:
            if batch.taken or batch.ready:
                self._interrupted_batches.append(batch)

    def _prepare_batch(
        self,
        conn: Connection[Any],
        batch: _LeasedDeliveryBatch,
        prefetched: FanOutResult | Succession | None,
    ) -> None:
        claims = batch.taken
        batch.taken = ()
        if self.is_stopping():
            self._settle_without_sending(
                settlement_for_release(claimed, "draining") for claimed in claims
            )
            return
        try:
            if prefetched is None:
                events = {claimed.event_id for claimed in claims}
                payloads = read_sealed_payloads(
                    conn, events, max_bytes=MAX_UNBUDGETED_PAYLOAD_BYTES
                )
                subscriptions = {claimed.subscription_id for claimed in claims}
                began = self._clock()
                versions = read_endpoint_versions(conn, subscriptions)
                self._in_flight.record_round_trip(self._clock() - began)
            else:
                payloads = prefetched.payloads
                versions = prefetched.endpoint_versions
            endpoints = self._endpoints.get_endpoints(conn, versions)
            with self._prepare_lock:
                claims = self._payloads.reserve_and_load_payloads(conn, claims, payloads, endpoints)
                ready, settlements = self._preparer.prepare_deliveries(
                    conn, claims, payloads, endpoints
                )
        except (psycopg.OperationalError, *ERRORS_NEEDING_RECONNECT):
            # After a transient database error, retry the batch as long as its leases are renewed.
            if self._clock() > batch.until:
                self._in_flight.remove_leases(claimed.lease for claimed in claims)
            else:
                batch.taken = claims
            raise
        except Exception:
            # Release the deliveries. If their leases expired instead, they would be suspected of
            # crashing workers.
            self._settle_without_sending(
                settlement_for_release(claimed, "unsupported", CANNOT_PREPARE_MESSAGE)
                for claimed in claims
            )
            raise
        self._settle_without_sending(settlements)
        with self._prepare_lock:
            batch.ready += self._queue_unready_and_take_ready(ready)

    def _queue_unready_and_take_ready(
        self, prepared: Sequence[PreparedDelivery]
    ) -> list[PreparedDelivery]:
        evaluated, settlements = self._expressions.enqueue_and_take_ready(prepared)
        self._settle_without_sending(settlements)
        return self._tokens.attach_tokens_or_queue(evaluated)

    def _release_if_endpoint_edited(
        self, conn: Connection[Any], batch: _LeasedDeliveryBatch
    ) -> None:
        """Release the deliveries whose subscription changed while they waited for a token."""
        if not (waited := [delivery for delivery in batch.ready if delivery.has_waited]):
            return
        current = read_endpoints_by_subscription(
            conn, {delivery.claimed.subscription_id for delivery in waited}
        )
        for delivery in waited:
            if current.get(delivery.claimed.subscription_id) != delivery.endpoint.sealed:
                batch.ready.remove(delivery)
                self._settle_without_sending(
                    [settlement_for_release(delivery.claimed, "edited", delay=timedelta())]
                )

    def _record_attempts_and_send(self, conn: Connection[Any], batch: _LeasedDeliveryBatch) -> None:
        """Record the attempts, then send their requests.

        If the connection fails, the write may or may not have committed, so the batch is retried.
        """
        ready = batch.ready
        began = self._clock()
        attempts = []
        for delivery in ready:
            sealed = delivery.endpoint.sealed
            target = sealed.endpoint_masked, sealed.config_version, sealed.http_method
            attempts.append((delivery.claimed.lease, *target))
        attempted = record_attempt_starts(
            conn, attempts, worker_id=self._worker_id, lease=self._lease
        )
        hooks.run_hook("attempted", attempted)
        batch.ready = []
        now = self._clock()
        # If this process stalled for a whole lease, another worker may have taken these deliveries.
        is_late = now - began >= self._lease.total_seconds()
        for delivery in ready:
            row = attempted.get(delivery.claimed.lease.delivery_id)
            if row is None:
                metrics.FENCED_WRITES_COUNTER.inc()
                self._in_flight.remove_leases([delivery.claimed.lease])  # the lease was lost
            elif row.is_repeat:
                self._settle_without_sending(
                    [outcome_of_unsent_attempt(delivery, "the database went away")]
                )
            elif row.is_on_hold:
                self._settle_without_sending(
                    [settlement_for_release(delivery.claimed, "on_hold", delay=timedelta())]
                )
            elif row.has_timed_out:
                self._settle_without_sending([release_after_lock_timeout(delivery.claimed)])
            elif is_late:
                self._settle_without_sending(
                    [outcome_of_unsent_attempt(delivery, "the lease ran out")]
                )
            else:
                renewal_seconds = self._lease_renewal_seconds + (
                    delivery.endpoint.sealed.deadline_seconds or 0
                )
                self._in_flight.keep_renewing_lease_until(
                    delivery.claimed.lease, until=now + renewal_seconds
                )
                self._sender.send(delivery, row)

    def _settle_without_sending(self, settlements: Iterable[LeaseOutcome]) -> None:
        for settlement in settlements:
            self._in_flight.free_slot_of_lease(settlement.lease)
            self._settle(settlement)
