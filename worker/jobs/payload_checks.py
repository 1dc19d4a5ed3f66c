"""The step that checks payloads against their types' JSON Schemas, independently of delivery."""

import logging
import math
from collections.abc import Callable
from typing import Final

from fencepost.encryption.keyring import Keyring
from fencepost.errors import KeyUnavailableError, UndecryptableError
from fencepost.expressions.sandbox import (
    CPU_LIMIT_EXCEEDED_RESULT,
    OUT_OF_MEMORY_RESULT,
    EvaluationFailed,
    EvaluationJob,
    EvaluationPostponed,
    EvaluationResult,
    FilterNotMatched,
    InputEvent,
    Sandbox,
)
from fencepost.store.publishing import payload_checks
from fencepost.store.publishing.payload_checks import UncheckedEvent
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.loop import ReconnectingDbConnection

log = logging.getLogger(__name__)

FIRST_TRY_CPU_LIMIT_SECONDS = 0.02
SECOND_TRY_CPU_LIMIT_SECONDS = 3.0
"""CPU time limits for checking one event: on the first try, and on a second, slow try.

Second tries run only when no other event waits.
"""

EVENTS_PER_CHECK_BATCH: Final = 50
IDLE_POLL_SECONDS: Final = 60.0
"""How often to poll for checks that other workers queued. A local fan-out ends the wait early."""


class PayloadSchemaCheckStep:
    """Records the payloads that do not match their type's JSON Schema.

    It also checks types whose schema is enforced, and an event that passes needs no check before
    it is sent. The sandbox process runs only while there are events to check.
    """

    def __init__(
        self, db: ReconnectingDbConnection, *, keyring: Keyring, clock: Callable[[], float]
    ) -> None:
        self._db = db
        self._keyring = keyring
        self._clock = clock
        self._sandbox = Sandbox(is_gentle=True)
        self._claimed_events: list[tuple[UncheckedEvent, EvaluationJob]] = []
        self._is_second_try = False
        self._worked_at = -math.inf

    def __call__(self) -> float:
        """Check a batch of payloads against their schemas. Return the seconds until the next."""
        if not self._claimed_events and not self._claim_unchecked_events():
            if self._clock() - self._worked_at >= IDLE_POLL_SECONDS:
                self.close()
            return USUAL_PAUSE
        self._worked_at = self._clock()
        if self._claimed_events:
            self._check_claimed_payloads()
        return 0

    def close(self) -> None:
        """Stop the sandbox process. The next check starts it again."""
        self._sandbox.close()

    def _check_claimed_payloads(self) -> None:
        limit = SECOND_TRY_CPU_LIMIT_SECONDS if self._is_second_try else FIRST_TRY_CPU_LIMIT_SECONDS
        results = self._sandbox.run_within_time_budget(
            [job for _, job in self._claimed_events], budget=0.25, limit=limit
        )
        checked = []
        slow_event_ids = []
        for (event, _), (result, _) in zip(self._claimed_events, results, strict=False):
            if result is CPU_LIMIT_EXCEEDED_RESULT and not self._is_second_try:
                slow_event_ids.append(event.id)
            # A check that could not run for a temporary reason stays queued and is retried.
            elif not isinstance(result, EvaluationPostponed):
                checked.append((event, _describe_check_failure(result)))
        del self._claimed_events[: len(results)]
        self._store_check_results(checked)
        if slow_event_ids:
            with self._db.borrow() as conn:
                payload_checks.requeue_as_slow_checks(conn, slow_event_ids)

    def _claim_unchecked_events(self) -> bool:
        """Take the next unchecked events and create their jobs. Return whether there were any."""
        with self._db.borrow() as conn:
            events = payload_checks.claim_events_for_schema_check(
                conn, EVENTS_PER_CHECK_BATCH, is_slow=False
            )
            self._is_second_try = not events
            if not events:
                events = payload_checks.claim_events_for_schema_check(conn, 1, is_slow=True)
            if not events:
                return False
            schemas = payload_checks.read_payload_schemas(
                conn, {event.event_type for event in events}
            )
        skipped: list[tuple[UncheckedEvent, str | None]] = []
        for event in events:
            if event.sealed is None or event.event_type not in schemas:
                skipped.append((event, None))
                continue
            try:
                payload = self._keyring.unseal_payload(
                    event.sealed,
                    event_id=event.id,
                    content_type=event.content_type,
                    event_type=event.event_type,
                )
            except KeyUnavailableError, UndecryptableError:
                skipped.append((event, "not checked: the worker could not decrypt the payload"))
            else:
                subject = InputEvent(
                    event.id, event.event_type, event.tenant, event.created_at, payload
                )
                self._claimed_events.append(
                    (event, EvaluationJob("schema", schemas[event.event_type], subject))
                )
        self._store_check_results(skipped)
        return True

    def _store_check_results(self, checked: list[tuple[UncheckedEvent, str | None]]) -> None:
        if checked:
            with self._db.borrow() as conn:
                payload_checks.finish_payload_checks(conn, checked)
        if findings := [(event.id, finding) for event, finding in checked if finding]:
            log.warning("schema.findings count=%d event=%s first=%r", len(findings), *findings[0])


def _describe_check_failure(result: EvaluationResult) -> str | None:
    if result in (CPU_LIMIT_EXCEEDED_RESULT, OUT_OF_MEMORY_RESULT):
        return "not checked: it took too much time or memory"
    if isinstance(result, EvaluationFailed):
        return f"not checked: {result.message}"
    return result.condition if isinstance(result, FilterNotMatched) else None
