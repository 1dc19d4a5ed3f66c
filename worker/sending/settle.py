"""The settle step: write the outcomes of leases in batches."""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.deliveries.states import Cause
from fencepost.models import Lease
from fencepost.store.sending.deferrals import defer_retries
from fencepost.store.sending.gone import remove_gone_subscriptions
from fencepost.store.sending.refused_rows import (
    is_transient_error,
    record_database_refusals,
    transient_retry_delay,
    write_batch_bisecting,
)
from fencepost.store.sending.settlements import (
    LeaseOutcome,
    OutcomeWriteResult,
    pause_after_410_gone,
    record_lease_outcomes,
    record_missing_encryption_keys,
)
from fencepost.store.sending.successors import Succession
from fencepost.worker import hooks, metrics
from fencepost.worker.jobs import describe_error
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.in_flight import LeaseRegistry
from fencepost.worker.sending.prepare import KEY_UNAVAILABLE_REASON
from fencepost.worker.sending.releases import ReleaseReasonRecorder
from fencepost.worker.sending.throughput import RequestRateTracker

log = logging.getLogger(__name__)

MAX_BATCH_SIZE = 400
EMPTY_QUEUE_TIMEOUT_SECONDS = 0.5

LOCKED_ROW_RETRY_SECONDS = 0.1
"""The delay before writing an outcome again, if its delivery's row was locked."""

REFUSED_WRITE_RETRY_SECONDS = 30.0
"""The delay before writing an outcome again, if the database refused the write."""

TARGET_BATCH_SIZE = 200
"""Outcomes are written as soon as this many are queued. Larger batches save little."""

BATCH_LINGER_SECONDS = 0.04
"""How long outcomes are collected for a batch: one round."""

BUSY_ROUND_SIZE = 16
MAX_ROUNDS = 5
"""A round with this many successes, and nothing else, waits for the next round.

Starting the statement costs PostgreSQL as much as 25 of its rows.
"""

SUCCESSOR_WAIT_PER_LATENCY = 1 / 20
"""A success with a successor waits for a batch, but only for this part of its latency."""

SIBLING_WAIT_SECONDS = 0.005
"""It waits this long for its subscription's other requests, which may have left with it."""

LONG_DELAY = timedelta(seconds=5)
"""A retry this far ahead needs no hurry: the regular polls of claims find it in time."""


type SettleAndLease = Callable[
    [Connection[Any], Sequence[LeaseOutcome], Callable[[Succession], None]], None
]


class OutcomeAwaitingWriteRetry(NamedTuple):
    """An outcome that could not be written with the rest of its batch."""

    item: LeaseOutcome
    retry_at: float
    errors: int  # consecutive times that the database has refused the write


class OutcomeWriter:
    """Accepts settlements from any thread and writes them.

    ``on_taken`` is called before each batch is written, and ``on_settled`` after it, with True if
    the batch scheduled a delivery for another try soon. It is not called for successes whose slots
    ``settle_and_lease`` has all passed on, since they leave nothing for a claim to do.
    """

    def __init__(
        self,
        db: ReconnectingDbConnection,
        *,
        worker_id: str,
        in_flight: LeaseRegistry,
        throughput: RequestRateTracker,
        on_taken: Callable[[], None],
        on_settled: Callable[[bool], None],
        settle_and_lease: SettleAndLease,
        clock: Callable[[], float],
    ) -> None:
        self._db = db
        self._worker_id = worker_id
        self._in_flight = in_flight
        self._throughput = throughput
        self._on_taken = on_taken
        self._on_settled = on_settled
        self._settle_and_lease = settle_and_lease
        self._clock = clock
        self._queue: BatchQueue[LeaseOutcome] = BatchQueue()
        self._batch: Sequence[LeaseOutcome] = ()
        self._deferred: dict[Lease, OutcomeAwaitingWriteRetry] = {}
        self._release_recorder = ReleaseReasonRecorder(clock)
        self._subscriptions_to_pause: set[UUID] = set()
        self._progress_at = 0.0
        self._last_error: str | None = None
        self.is_well = True
        """Whether the last batch was written. Nothing is claimed while this is False."""

    def queue_outcome(self, settlement: LeaseOutcome) -> None:
        """Queue a settlement without blocking. ``LeaseRegistry`` bounds the queue's length."""
        if seconds := self._seconds_a_successor_may_wait(settlement):
            self._queue.put(settlement, can_wait=True, for_seconds=seconds)
            return
        is_urgent = not (settlement.cause is Cause.SUCCEED or _has_long_delay(settlement))
        can_wait = self._in_flight.may_outcome_wait_for_batch(settlement.lease, is_urgent=is_urgent)
        self._queue.put(settlement, can_wait=can_wait)

    def _seconds_a_successor_may_wait(self, outcome: LeaseOutcome) -> float:
        if not self._in_flight.may_others_join(outcome.lease):
            return 0
        seconds = (outcome.latency_ms or 0) / 1000 * SUCCESSOR_WAIT_PER_LATENCY
        if self._in_flight.awaits_siblings(outcome.lease):
            return max(seconds, SIBLING_WAIT_SECONDS)
        return seconds

    def __call__(self) -> float:
        """Write the next batch of outcomes, or retry the batch that failed.

        Retrying is safe: each row is guarded by its lease, and rows that were already committed are
        recognised. An outcome whose row is locked or refused is deferred so that it blocks no
        other, and its lease is renewed until it is written.
        """
        if not self._batch:
            timeout = LOCKED_ROW_RETRY_SECONDS if self._deferred else EMPTY_QUEUE_TIMEOUT_SECONDS
            batch = self._collect_batch(timeout)
            if not self._deferred:
                self._note_progress()
            self._batch = batch
            self._on_taken()
        if self._batch:
            try:
                if self._in_flight.has_kept_slots:
                    with self._db.borrow() as conn:
                        self._settle_and_lease(conn, self._batch, self._note_succession)
                if self._batch:
                    self._write_outcome_batch(self._batch)
            except Exception as error:
                self._last_error = describe_error(error)
                raise
            finally:
                self.is_well = not self._batch
        if self._deferred:
            now = self._clock()
            if due := [
                deferred.item for deferred in self._deferred.values() if deferred.retry_at <= now
            ]:
                self._write_outcome_batch(due[:MAX_BATCH_SIZE])
        if self._subscriptions_to_pause:
            with self._db.borrow() as conn:
                self._subscriptions_to_pause = pause_after_410_gone(
                    conn, self._subscriptions_to_pause, worker_id=self._worker_id
                )
        return 0

    def explain_delay(self, seconds: float) -> str | None:
        """Return why outcomes wait and none has been written for this long, if that is so."""
        if not (self._batch or self._deferred) or self._clock() - self._progress_at < seconds:
            return None
        return self._last_error or "a lock or a slow statement holds them up"

    def _note_progress(self) -> None:
        self._progress_at = self._clock()
        self._last_error = None

    def _collect_batch(self, timeout: float) -> list[LeaseOutcome]:
        """Return one round of outcomes, or several under load."""
        batch = latest = self._queue.take_batch(maximum=MAX_BATCH_SIZE, within=timeout)
        within = min(timeout, BATCH_LINGER_SECONDS)
        for _ in range(MAX_ROUNDS - 1):
            if len(batch) >= TARGET_BATCH_SIZE or not self._may_postpone(latest):
                break
            began = self._clock()
            latest = self._queue.take_batch(maximum=MAX_BATCH_SIZE - len(batch), within=within)
            seconds = self._clock() - began
            for outcome in batch:
                outcome.postponed_seconds += seconds
            batch = batch + latest
        return batch

    def _may_postpone(self, outcomes: Sequence[LeaseOutcome]) -> bool:
        return (
            len(outcomes) >= BUSY_ROUND_SIZE
            and not self._queue.was_urgent
            and not self._in_flight.has_recently_hit_limit
            and all(outcome.cause is Cause.SUCCEED for outcome in outcomes)
        )

    def _note_succession(self, succession: Succession) -> None:
        """Take the successes that were written with their successors out of the batch."""
        if not (ended := succession.ended):
            return
        written = [outcome for outcome in self._batch if outcome.lease in ended]
        self._batch = [outcome for outcome in self._batch if outcome.lease not in ended]
        self._in_flight.remove_leases(ended)
        if len(succession.claimed) < len(ended):
            self._on_settled(False)
        results = [OutcomeWriteResult(each.delivery_id, each.fencing_token) for each in ended]
        self._report(written, results)

    def _write_outcome_batch(self, batch: Sequence[LeaseOutcome]) -> None:
        with self._db.borrow() as conn:
            # This comes first, so that no ordered subscription's next delivery can start.
            if gone := {outcome.removes for outcome in batch if outcome.removes}:
                remove_gone_subscriptions(conn, gone, worker_id=self._worker_id)
            settled, waits = self._write_omitting_bad_responses(conn, batch)
            self._batch = ()
            written = (
                self._defer_unwritten_outcomes(batch, waits) if waits or self._deferred else batch
            )
            subscription_ids = self._in_flight.remove_leases(outcome.lease for outcome in written)
            self._on_settled(
                any(each.delay is not None and not _has_long_delay(each) for each in written)
            )
            self._subscriptions_to_pause |= {
                row.still_to_pause for row in settled if row.still_to_pause
            }
            self._report(written, settled)
            if missing_keys := {
                outcome.lease.delivery_id: outcome.message or ""
                for outcome in written
                if outcome.reason == KEY_UNAVAILABLE_REASON
            }:
                record_missing_encryption_keys(conn, missing_keys)
            self._release_recorder.record_reasons(conn, written, subscription_ids)
            if retries := {
                outcome.lease.delivery_id: subscription_id
                for outcome, subscription_id in zip(written, subscription_ids, strict=True)
                if outcome.cause is Cause.RETRY and subscription_id
            }:
                defer_retries(conn, retries)

    def _write_omitting_bad_responses(
        self, conn: Connection[Any], batch: Sequence[LeaseOutcome]
    ) -> tuple[list[OutcomeWriteResult], dict[Lease, float]]:
        """Write a batch. Return the results, and the retry delay in seconds of each unwritten row.

        A refused row is tried once more without the receiver's response.
        """
        settled, refused = self._write_isolating_bad_rows(conn, batch)
        if without_responses := [
            _outcome_without_response(item)
            for item, error in refused
            if not is_transient_error(error)
        ]:
            retried, still_refused = self._write_isolating_bad_rows(conn, without_responses)
            settled += retried
            refused = [
                refusal for refusal in refused if is_transient_error(refusal[1])
            ] + still_refused
        if refused:
            self._last_error = describe_error(refused[0][1])
        waits = {
            item.lease: self._retry_seconds_after_error(item.lease, error)
            for item, error in refused
        }
        for row in settled:
            if row.locked:
                waits[Lease(row.id, self._worker_id, row.token)] = LOCKED_ROW_RETRY_SECONDS
        return settled, waits

    def _retry_seconds_after_error(self, lease: Lease, error: psycopg.Error) -> float:
        if is_transient_error(error):
            return transient_retry_delay(
                self._refused_write_count_for_lease(lease) + 1
            ).total_seconds()
        return REFUSED_WRITE_RETRY_SECONDS

    def _refused_write_count_for_lease(self, lease: Lease) -> int:
        earlier = self._deferred.get(lease)
        return earlier.errors if earlier else 0

    def _write_isolating_bad_rows(
        self, conn: Connection[Any], batch: Sequence[LeaseOutcome]
    ) -> tuple[list[OutcomeWriteResult], list[tuple[LeaseOutcome, psycopg.Error]]]:
        write = partial(record_lease_outcomes, conn, worker_id=self._worker_id)
        settled, refused = write_batch_bisecting(conn, batch, write)
        record_database_refusals(
            conn, "settle", {item.lease.delivery_id: error for item, error in refused}
        )
        return settled, refused

    def _defer_unwritten_outcomes(
        self, batch: Sequence[LeaseOutcome], waits: Mapping[Lease, float]
    ) -> Sequence[LeaseOutcome]:
        """Schedule the unwritten outcomes for a retry and return the written ones."""
        now = self._clock()
        written = []
        for outcome in batch:
            errors = self._refused_write_count_for_lease(outcome.lease)
            # Remove the outcome first. If deferred again it goes last, so that retries take turns.
            self._deferred.pop(outcome.lease, None)
            if (wait := waits.get(outcome.lease)) is None:
                written.append(outcome)
            else:
                errors = errors + 1 if wait > LOCKED_ROW_RETRY_SECONDS else 0
                self._deferred[outcome.lease] = OutcomeAwaitingWriteRetry(
                    outcome, now + wait, errors
                )
        self._in_flight.set_deferred_outcome_count(len(self._deferred))
        return written

    def _report(
        self, written: Sequence[LeaseOutcome], settled: Sequence[OutcomeWriteResult]
    ) -> None:
        if written:
            self._note_progress()
        self._throughput.record_latencies(
            ms for outcome in written if (ms := outcome.latency_ms) is not None
        )
        metrics.WRITTEN_OUTCOMES_COUNTER.inc(sum(row.settled for row in settled))
        for row in settled:
            if row.fenced:
                metrics.FENCED_WRITES_COUNTER.inc()
                log.warning("delivery.fenced_out delivery=%s", row.id)
            if row.paused:
                log.warning("subscription.paused reason=410 delivery=%s", row.id)
        hooks.run_hook("settled", settled)


def _has_long_delay(outcome: LeaseOutcome) -> bool:
    return outcome.delay is not None and outcome.delay >= LONG_DELAY and not outcome.removes


def _outcome_without_response(outcome: LeaseOutcome) -> LeaseOutcome:
    """Return the outcome without the receiver's response, message and details."""
    return replace(outcome, message="not recorded", detail={}, response=None)


class BatchQueue[ItemT]:
    """Multi-producer queue that one consumer drains in batches.

    The consumer is woken once per batch, because a wake-up costs more than handling an item. It
    waits a short time for a batch to fill.
    """

    def __init__(
        self, *, enough: int = TARGET_BATCH_SIZE, linger: float = BATCH_LINGER_SECONDS
    ) -> None:
        self._target_size = enough
        self._linger_seconds = linger
        self._items: deque[ItemT] = deque()
        self._is_urgent = False
        self._patience = linger  # the shortest that a queued item allows
        self._is_waiting = False
        self._wakeup = threading.Event()
        self.was_urgent = False
        """Whether an item could not wait when the last batch was taken."""

    def put(self, item: ItemT, *, can_wait: bool, for_seconds: float | None = None) -> None:
        """Add an item without blocking. If it cannot wait, the consumer takes its batch at once."""
        self._items.append(item)
        if not can_wait:
            self._is_urgent = True
        # No lock is needed: put() appends before it reads _is_waiting, and take() sets _is_waiting
        # before it reads the items, so at least one sees the other's write.
        should_wake = not can_wait or self._is_waiting or len(self._items) >= self._target_size
        if for_seconds is not None and for_seconds < self._patience:
            self._patience = for_seconds
            should_wake = True
        # Skip Event.set() if the event is already set, because set() takes a lock.
        if should_wake and not self._wakeup.is_set():
            self._wakeup.set()

    def take_batch(self, *, maximum: int, within: float) -> list[ItemT]:
        """Return up to ``maximum`` items in order, or an empty list if none arrives in time."""
        self._is_waiting = True
        if not self._items:
            self._wakeup.clear()  # the event may still be set for items already taken
            if not self._items:
                self._wakeup.wait(within)
        self._is_waiting = False
        self._wakeup.clear()
        if within:
            self._linger()
        self._patience = self._linger_seconds
        self.was_urgent = self._is_urgent
        self._is_urgent = False
        return [self._items.popleft() for _ in range(min(maximum, len(self._items)))]

    def _linger(self) -> None:
        began = time.monotonic()
        while not self._is_urgent and 0 < len(self._items) < self._target_size:
            seconds = began + self._patience - time.monotonic()
            if seconds <= 0 or not self._wakeup.wait(seconds):
                return
            self._wakeup.clear()
