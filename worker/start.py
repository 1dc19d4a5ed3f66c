"""Starts leased deliveries: prepares each, records its attempt and hands it to the sender."""

from __future__ import annotations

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
    read_endpoints,
    read_payloads,
    record_attempt_starts,
)
from fencepost.store.sending.settlements import LeaseOutcome
from fencepost.worker import hooks, metrics
from fencepost.worker.expressions import ExpressionQueue
from fencepost.worker.in_flight import InFlight
from fencepost.worker.loop import RECONNECT_ERRORS, StepConnection
from fencepost.worker.oauth import TokenCache
from fencepost.worker.payloads import MAX_SMALL_PAYLOAD_BYTES, PayloadMemoryBudget
from fencepost.worker.prepare import (
    MAX_CACHED_ENDPOINTS,
    UNSUPPORTED_MESSAGE,
    PreparedDelivery,
    Preparer,
    lock_timeout_settlement,
    release_settlement,
)
from fencepost.worker.send import Sender, unsent_settlement


class SealedEndpointCache:
    """Caches sealed endpoints for as long as the database reports the same version."""

    def __init__(self) -> None:
        self._known: dict[tuple[UUID, str], SealedEndpoint] = {}

    def read(
        self, conn: Connection[Any], versions: Mapping[UUID, str]
    ) -> dict[UUID, SealedEndpoint]:
        """Return the endpoints by subscription id, each at least as new as its version."""
        endpoints = {key[0]: cached for key in versions.items() if (cached := self._known.get(key))}
        if len(endpoints) < len(versions):
            if len(self._known) > MAX_CACHED_ENDPOINTS:
                self._known.clear()
            for id_, sealed in read_endpoints(conn, versions.keys() - endpoints.keys()).items():
                endpoints[id_] = sealed
                # Do not cache a tenant's pause: resuming the tenant does not change the version.
                if not sealed.is_tenant_paused:
                    self._known[id_, versions[id_]] = sealed
        return endpoints


@dataclass(slots=True)
class _DeliveryBatch:
    """Leased deliveries on their way to the sender. Only one thread uses a batch at a time."""

    taken: Sequence[ClaimedDelivery] = ()
    ready: list[PreparedDelivery] = field(default_factory=list)
    until: float = 0.0  # local time up to which the unprepared deliveries' leases are renewed


class DeliveryStarter:
    """Starts leased deliveries. The claim's and the fan-out's threads may call it concurrently.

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
        in_flight: InFlight,
        preparer: Preparer,
        payloads: PayloadMemoryBudget,
        expressions: ExpressionQueue,
        tokens: TokenCache,
        sender: Sender,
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
        self._patience = patience
        self._clock = clock
        self._endpoints = SealedEndpointCache()
        self._interrupted: deque[_DeliveryBatch] = deque()
        self._preparing = threading.Lock()  # guards the preparer, payloads, expressions and tokens

    @property
    def until(self) -> float:
        """The local time up to which a lease that is taken now is renewed."""
        return self._clock() + self._patience

    @property
    def has_interrupted_batch(self) -> bool:
        """Whether a batch of leased deliveries was interrupted and waits to be resumed."""
        return bool(self._interrupted)

    @property
    def is_empty(self) -> bool:
        """Whether no delivery is waiting for the database, a token, an expression or memory."""
        is_waiting = self._interrupted or self._tokens.waiting or self._payloads.waiting
        return not is_waiting and self._expressions.is_empty

    def subscriptions_awaiting_memory(self) -> list[UUID]:
        """Return the subscriptions whose payloads wait for memory."""
        return [
            request.claimed.subscription_id for request in self._payloads.waiting.copy().values()
        ]

    def start(
        self,
        conn: Connection[Any],
        leased: Sequence[ClaimedDelivery],
        fan_out_result: FanOutResult | None = None,
    ) -> None:
        """Prepare and send leased deliveries. After an error, they are kept to be resumed."""
        hooks.reach("claimed", leased)
        self._prepare_and_send_batch(conn, _DeliveryBatch(leased, until=self.until), fan_out_result)

    def resume(self, db: StepConnection) -> None:
        """Continue deliveries that waited for the database, a token, an expression or memory."""
        self._finish_interrupted_batches(db)
        batch = _DeliveryBatch(until=self.until)
        with self._preparing:
            if self._tokens.waiting or self._expressions.has_results:
                batch.ready = self._select_ready_to_send(())
            batch.taken = self._payloads.admit_deliveries_that_fit(until=batch.until)
        if batch.taken or batch.ready:
            self._interrupted.append(batch)
            self._finish_interrupted_batches(db)

    def give_up(self, db: StepConnection) -> None:
        """Finish interrupted batches and release all other waiting deliveries, for shutdown."""
        self._end([*self._expressions.give_up(), *self._tokens.give_up()])
        self._finish_interrupted_batches(db)
        self._end(release_settlement(claimed, "draining") for claimed in self._payloads.give_up())

    def _finish_interrupted_batches(self, db: StepConnection) -> None:
        while self._interrupted:
            with db.use() as conn:
                self._prepare_and_send_batch(conn, self._interrupted.popleft())

    def _prepare_and_send_batch(
        self,
        conn: Connection[Any],
        batch: _DeliveryBatch,
        fan_out_result: FanOutResult | None = None,
    ) -> None:
        try:
            if batch.taken:
                self._prepare_batch(conn, batch, fan_out_result)
            self._release_if_endpoint_edited(conn, batch)
            if batch.ready:
                self._send(conn, batch)
        finally:
            if batch.taken or batch.ready:
                self._interrupted.append(batch)

    def _prepare_batch(
        self, conn: Connection[Any], batch: _DeliveryBatch, fan_out_result: FanOutResult | None
    ) -> None:
        claims = batch.taken
        batch.taken = ()
        if self.is_stopping():
            self._end(release_settlement(claimed, "draining") for claimed in claims)
            return
        try:
            if fan_out_result is None:
                events = {claimed.event_id for claimed in claims}
                payloads = read_payloads(conn, events, max_bytes=MAX_SMALL_PAYLOAD_BYTES)
                endpoints = read_endpoints(conn, {claimed.subscription_id for claimed in claims})
            else:
                payloads = fan_out_result.payloads
                endpoints = self._endpoints.read(conn, fan_out_result.endpoint_versions)
            with self._preparing:
                claims = self._payloads.admit(conn, claims, payloads, endpoints)
                ready, settlements = self._preparer.prepare_from_rows(
                    conn, claims, payloads, endpoints
                )
        except (psycopg.OperationalError, *RECONNECT_ERRORS):
            # After a transient database error, retry the batch as long as its leases are renewed.
            if self._clock() > batch.until:
                self._in_flight.drop(claimed.lease for claimed in claims)
            else:
                batch.taken = claims
            raise
        except Exception:
            # Release the deliveries. If their leases expired instead, they would be suspected of
            # crashing workers.
            self._end(
                release_settlement(claimed, "unsupported", UNSUPPORTED_MESSAGE)
                for claimed in claims
            )
            raise
        self._end(settlements)
        with self._preparing:
            batch.ready += self._select_ready_to_send(ready)

    def _select_ready_to_send(self, prepared: Sequence[PreparedDelivery]) -> list[PreparedDelivery]:
        evaluated, settlements = self._expressions.admit(prepared)
        self._end(settlements)
        return self._tokens.admit(evaluated)

    def _release_if_endpoint_edited(self, conn: Connection[Any], batch: _DeliveryBatch) -> None:
        """Release the deliveries whose subscription changed while they waited for a token."""
        if not (waited := [delivery for delivery in batch.ready if delivery.has_waited]):
            return
        current = read_endpoints(conn, {delivery.claimed.subscription_id for delivery in waited})
        for delivery in waited:
            if current.get(delivery.claimed.subscription_id) != delivery.endpoint.sealed:
                batch.ready.remove(delivery)
                self._end([release_settlement(delivery.claimed, "edited", delay=timedelta())])

    def _send(self, conn: Connection[Any], batch: _DeliveryBatch) -> None:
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
        hooks.reach("attempted", attempted)
        batch.ready = []
        now = self._clock()
        # If this process stalled for a whole lease, another worker may have taken these deliveries.
        is_late = now - began >= self._lease.total_seconds()
        for delivery in ready:
            row = attempted.get(delivery.claimed.lease.delivery_id)
            if row is None:
                metrics.FENCED_WRITES_COUNTER.inc()
                self._in_flight.drop([delivery.claimed.lease])  # the lease was lost
            elif row.is_repeat:
                self._end([unsent_settlement(delivery, "the database went away")])
            elif row.has_timed_out:
                self._end([lock_timeout_settlement(delivery.claimed)])
            elif is_late:
                self._end([unsent_settlement(delivery, "the lease ran out")])
            else:
                renewal_seconds = self._patience + (delivery.endpoint.sealed.deadline_seconds or 0)
                self._in_flight.extend(delivery.claimed.lease, until=now + renewal_seconds)
                self._sender.send(delivery, row)

    def _end(self, settlements: Iterable[LeaseOutcome]) -> None:
        for settlement in settlements:
            self._in_flight.free_slot(settlement.lease)
            self._settle(settlement)
