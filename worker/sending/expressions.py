"""Checks, filters and transforms claimed deliveries in separate threads, so that no claim waits.

Each thread serves one "lane": one queue for quick expressions, and one for slow ones.
"""

import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

import psycopg
from psycopg import Connection

from fencepost.deliveries.retry import escape_and_truncate
from fencepost.encryption.keyring import Keyring
from fencepost.errors import DatabaseUnavailableError
from fencepost.expressions.lanes import EvaluationScheduler, QueuedJob
from fencepost.expressions.sandbox import (
    EvaluationFailed,
    EvaluationPostponed,
    FilterNotMatched,
    TransformedBody,
)
from fencepost.models import ErrorClass
from fencepost.store.sending import bodies
from fencepost.store.sending.leases import read_endpoints_by_subscription
from fencepost.store.sending.refused_rows import is_transient_error
from fencepost.store.sending.settlements import LeaseOutcome
from fencepost.worker.loop import ERRORS_NEEDING_RECONNECT, ReconnectingDbConnection
from fencepost.worker.sending.in_flight import LeaseRegistry
from fencepost.worker.sending.prepare import (
    EXPRESSION_POSTPONED_REASON,
    PreparedDelivery,
    filtered_out_settlement,
    release_after_lock_timeout,
    settlement_for_release,
    unsendable_settlement,
)

log = logging.getLogger(__name__)

RECHECK_CONFIG_AFTER_SECONDS: Final = 0.1
"""After waiting this long for expressions, a delivery is released if its subscription changed."""

SLOW_EVALUATION_SECONDS: Final = 1.0
"""If a delivery waits this long for its expressions, its subscription's concurrency is halved."""

MAX_QUEUE_WAIT_SECONDS: Final = 30.0
"""A delivery whose expression stays queued this long is released.

Its lease is renewed for four times as long.
"""

LOCKED_ROW_RETRY_SECONDS: Final = 0.02
LOCKED_ROW_TIMEOUT_SECONDS: Final = 0.5
"""How often to retry storing a locked delivery's body, and when to release the delivery instead.

Such locks are normal: a claim that loses the race for a row keeps it locked until it commits.
"""

IDLE_POLL_SECONDS: Final = 60.0


@dataclass(slots=True)
class _DeliveryAwaitingResult:
    """A delivery that waits for the result of its current expression."""

    prepared: PreparedDelivery
    since: float


class ExpressionQueue:
    """Holds deliveries until their filters and transformations have been evaluated.

    Args:
        wake: called when a lane has expressions to evaluate, with True for the slow lane.
        on_done: called when a delivery's evaluation has finished.
    """

    def __init__(
        self,
        lanes: EvaluationScheduler,
        *,
        keyring: Keyring,
        in_flight: LeaseRegistry,
        wake: Callable[[bool], None],
        on_done: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._lanes = lanes
        self._keyring = keyring
        self._in_flight = in_flight
        self._wake = wake
        self._on_done = on_done
        self._clock = clock
        # The deliveries that wait for their filter or transformation to be evaluated. The thread
        # that removes a delivery from here must see that it is sent or its lease is ended.
        self._waiting_by_job: dict[QueuedJob, _DeliveryAwaitingResult] = {}
        # For the slow (True) and the quick (False) evaluation queue: the finished transformations
        # whose body could not be stored, because the delivery's row was locked.
        self._jobs_with_locked_rows: dict[bool, list[QueuedJob]] = {False: [], True: []}
        self._results: list[PreparedDelivery | LeaseOutcome] = []
        self._lock = threading.Lock()

    @property
    def has_results(self) -> bool:
        """Whether a delivery's evaluation has finished, and the result waits to be collected."""
        return bool(self._results)

    @property
    def is_empty(self) -> bool:
        """Whether no delivery is waiting to be evaluated or collected."""
        with self._lock:
            return not (self._waiting_by_job or self._results)

    def enqueue_and_take_ready(
        self, batch: Sequence[PreparedDelivery] = ()
    ) -> tuple[list[PreparedDelivery], list[LeaseOutcome]]:
        """Return the deliveries that need no more evaluation, and settlements for those that ended.

        Deliveries that still have expressions to evaluate are kept, and returned by a later call.
        """
        ready = [one for one in batch if not one.jobs]
        if len(ready) == len(batch) and not self._results:
            return ready, []
        now = self._clock()
        deliveries = [_DeliveryAwaitingResult(one, now) for one in batch if one.jobs]
        for one in deliveries:
            self._in_flight.keep_renewing_lease_until(
                one.prepared.claimed.lease, until=now + 4 * MAX_QUEUE_WAIT_SECONDS
            )
        with self._lock:
            self._submit_next_expressions(deliveries)
            done = self._results
            self._results = []
        self._wake_evaluator_threads()
        ready += (one for one in done if isinstance(one, PreparedDelivery))
        return ready, [one for one in done if isinstance(one, LeaseOutcome)]

    def release_all_deliveries(self) -> list[LeaseOutcome]:
        """Release all queued deliveries, because the worker is stopping."""
        with self._lock:
            self._lanes.withdraw_queued_jobs(self._waiting_by_job)
            remaining = [
                *self._results,
                *(waiting.prepared for waiting in self._waiting_by_job.values()),
            ]
            self._waiting_by_job = {}
            self._results = []
        settlements: list[LeaseOutcome] = []
        for entry in remaining:
            if isinstance(entry, PreparedDelivery):
                settlements.append(settlement_for_release(entry.claimed, "draining"))
            else:
                settlements.append(entry)
        return settlements

    def evaluate_next_batch(self, db: ReconnectingDbConnection, *, is_slow: bool) -> float:
        """Evaluate a lane's next batch of expressions, and return the seconds until the next."""
        tasks = [
            *self._jobs_with_locked_rows[is_slow],
            *self._lanes.run_next_time_slice(is_slow=is_slow),
        ]
        with self._lock:
            finished = self._queue_transforms_after_filters(tasks) | self._postpone_overdue_jobs()
        self._wake_evaluator_threads()
        outcomes = self._outcomes_of_finished_jobs(db, finished)
        self._jobs_with_locked_rows[is_slow] = [task for task in finished if task not in outcomes]
        if outcomes:
            with self._lock:
                self._results += (
                    outcome
                    for task, outcome in outcomes.items()
                    if self._waiting_by_job.pop(task, None)
                )
            self._on_done()
        if self._lanes.has_queued_jobs(is_slow=is_slow):
            return 0
        return (
            LOCKED_ROW_RETRY_SECONDS if self._jobs_with_locked_rows[is_slow] else IDLE_POLL_SECONDS
        )

    def _submit_next_expressions(self, deliveries: Sequence[_DeliveryAwaitingResult]) -> None:
        tasks = {QueuedJob(waiting.prepared.jobs.pop(0)): waiting for waiting in deliveries}
        self._waiting_by_job |= tasks
        self._lanes.submit(tasks)

    def _wake_evaluator_threads(self) -> None:
        for is_slow in (False, True):
            if self._lanes.has_queued_jobs(is_slow=is_slow):
                self._wake(is_slow)

    def _queue_transforms_after_filters(
        self, tasks: Sequence[QueuedJob]
    ) -> dict[QueuedJob, _DeliveryAwaitingResult]:
        """Submit the next job of each delivery that passed its last one. Return the rest."""
        finished = {}
        for task in tasks:
            if (waiting := self._waiting_by_job.get(task)) is None:
                continue
            if waiting.prepared.jobs and _outcome_if_expression_blocks(task, waiting) is None:
                self._submit_next_expressions([self._waiting_by_job.pop(task)])
            else:
                finished[task] = waiting
        return finished

    def _postpone_overdue_jobs(self) -> dict[QueuedJob, _DeliveryAwaitingResult]:
        cutoff = self._clock() - MAX_QUEUE_WAIT_SECONDS
        tasks = self._lanes.withdraw_queued_jobs(
            [t for t, waiting in self._waiting_by_job.items() if waiting.since < cutoff]
        )
        for task in tasks:
            task.result = EvaluationPostponed(
                "slow expressions have used their share of the worker's time"
            )
        return {task: self._waiting_by_job[task] for task in tasks}

    def _outcomes_of_finished_jobs(
        self, db: ReconnectingDbConnection, finished: dict[QueuedJob, _DeliveryAwaitingResult]
    ) -> dict[QueuedJob, PreparedDelivery | LeaseOutcome]:
        """Return each task's sendable delivery or its settlement. Omit tasks with a locked row."""
        now = self._clock()
        transformed = {
            task: waiting
            for task, waiting in finished.items()
            if isinstance(task.result, TransformedBody)
        }
        outcomes = {
            task: _outcome_if_expression_blocks(task, waiting) or waiting.prepared
            for task, waiting in finished.items()
            if task not in transformed
        }
        for waiting in finished.values():
            claimed = waiting.prepared.claimed
            if now - waiting.since > SLOW_EVALUATION_SECONDS and not claimed.is_test:
                self._in_flight.reduce_subscription_share(
                    claimed.subscription_id, tenant=claimed.tenant
                )
        stale = {
            t: waiting.prepared
            for t, waiting in finished.items()
            if now - waiting.since > RECHECK_CONFIG_AFTER_SECONDS
        }
        if stale or transformed:
            outcomes |= self._release_edited_and_save_bodies(db, finished, stale, transformed)
        return outcomes

    def _release_edited_and_save_bodies(
        self,
        db: ReconnectingDbConnection,
        finished: dict[QueuedJob, _DeliveryAwaitingResult],
        stale: dict[QueuedJob, PreparedDelivery],
        transformed: dict[QueuedJob, _DeliveryAwaitingResult],
    ) -> dict[QueuedJob, PreparedDelivery | LeaseOutcome]:
        """Release the deliveries whose subscription has changed, and store transformed bodies."""
        try:
            with db.borrow() as conn:
                changed = _releases_for_edited_subscriptions(conn, stale) if stale else {}
                transformed = {
                    task: waiting for task, waiting in transformed.items() if task not in changed
                }
                return {**changed, **self._store_transformed_bodies(conn, transformed)}
        except Exception as error:
            failed = {*stale, *transformed}
            if not isinstance(error, DatabaseUnavailableError):
                log.exception("expressions.unfinished count=%d", len(failed))
            return {
                task: _release_after_store_error(finished[task].prepared, error) for task in failed
            }

    def _store_transformed_bodies(
        self, conn: Connection[Any], transformed: dict[QueuedJob, _DeliveryAwaitingResult]
    ) -> dict[QueuedJob, PreparedDelivery | LeaseOutcome]:
        """Store transformed bodies and attach them. Omit locked deliveries, which are retried."""
        pairs = []
        for task, waiting in transformed.items():
            if isinstance(body := task.result, TransformedBody):
                waiting.prepared.content_type = body.content_type
                waiting.prepared.body = body.data
                pairs.append((waiting.prepared.claimed, body))
        stored, errors = bodies.store_transformed_bodies(conn, self._keyring, pairs)
        outcomes: dict[QueuedJob, PreparedDelivery | LeaseOutcome] = {}
        for task, waiting in transformed.items():
            claimed = waiting.prepared.claimed
            if claimed.lease.delivery_id in stored:
                outcomes[task] = waiting.prepared
            elif error := errors.get(claimed.lease.delivery_id):
                outcomes[task] = _release_after_store_error(waiting.prepared, error)
            elif self._clock() - waiting.since > LOCKED_ROW_TIMEOUT_SECONDS:
                # The delivery's row is still locked. Release it with no delay: writing the release
                # waits for that lock anyway.
                outcomes[task] = settlement_for_release(claimed, "locked", delay=timedelta())
        return outcomes


def _release_after_store_error(delivery: PreparedDelivery, error: Exception) -> LeaseOutcome:
    """Return the release for a body that could not be stored, with a delay to suit the error."""
    if isinstance(error, (DatabaseUnavailableError, *ERRORS_NEEDING_RECONNECT)):
        return settlement_for_release(
            delivery.claimed, "unstored", "the database went away", timedelta(seconds=1)
        )
    if isinstance(error, psycopg.Error) and is_transient_error(error):
        return release_after_lock_timeout(delivery.claimed)
    return settlement_for_release(delivery.claimed, "unstored", "its body could not be stored")


def _outcome_if_expression_blocks(
    task: QueuedJob, waiting: _DeliveryAwaitingResult
) -> LeaseOutcome | None:
    """Return a settlement if the expression rejected the delivery, failed or was postponed."""
    claimed = waiting.prepared.claimed
    is_schema_check = task.job.purpose == "schema"
    match task.result:
        case FilterNotMatched(violation) if is_schema_check:
            message = f"the payload does not match the schema of {claimed.event_type}: {violation}"
            return unsendable_settlement(
                claimed, ErrorClass.SCHEMA_MISMATCH, escape_and_truncate(message)
            )
        case EvaluationPostponed(why, delay) if is_schema_check:
            message = f"its payload could not be checked yet: {why}"
            return settlement_for_release(claimed, "unsupported", message, delay)
        case FilterNotMatched(condition):
            return filtered_out_settlement(claimed, condition)
        case EvaluationFailed(message):
            return unsendable_settlement(
                claimed, ErrorClass(f"{task.job.purpose}_failed"), escape_and_truncate(message)
            )
        case EvaluationPostponed(why, delay):
            return settlement_for_release(claimed, EXPRESSION_POSTPONED_REASON, why, delay)
        case _:
            return None


def _releases_for_edited_subscriptions(
    conn: Connection[Any], deliveries: dict[QueuedJob, PreparedDelivery]
) -> dict[QueuedJob, LeaseOutcome]:
    """Return releases for the deliveries whose subscription was edited meanwhile."""
    endpoints = read_endpoints_by_subscription(
        conn, {delivery.claimed.subscription_id for delivery in deliveries.values()}
    )
    return {
        task: settlement_for_release(
            delivery.claimed,
            EXPRESSION_POSTPONED_REASON,
            "its subscription was edited meanwhile",
            timedelta(),
        )
        for task, delivery in deliveries.items()
        if endpoints.get(delivery.claimed.subscription_id) != delivery.endpoint.sealed
    }
