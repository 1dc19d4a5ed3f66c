"""Records why this worker releases deliveries unsent, for their subscriptions' health status."""

from collections.abc import Callable, Sequence
from typing import Any
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.reasons import WhereDetected, reason_for_code
from fencepost.deliveries.states import Cause
from fencepost.models import ErrorClass
from fencepost.store.health.diagnoses import (
    RELEASE_REASON_WRITE_INTERVAL,
    ReleasedDelivery,
    record_release_reasons,
)
from fencepost.store.sending.settlements import LeaseOutcome


class ReleaseReasonRecorder:
    """Records a subscription's release reasons, each once per ``RELEASE_REASON_WRITE_INTERVAL``."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._recorded_reasons: set[tuple[UUID, str]] = set()
        self._interval_ends_at = 0.0

    def record_reasons(
        self,
        conn: Connection[Any],
        outcomes: Sequence[LeaseOutcome],
        subscription_ids: Sequence[UUID | None],
    ) -> None:
        """Record the releases and local failures among the outcomes that were just written."""
        now = self._clock()
        if now >= self._interval_ends_at:
            self._recorded_reasons = set()
            self._interval_ends_at = now + RELEASE_REASON_WRITE_INTERVAL.total_seconds()
        releases = []
        for outcome, subscription_id in zip(outcomes, subscription_ids, strict=True):
            is_local_or_release = outcome.is_ours or outcome.cause is Cause.RELEASE
            if not is_local_or_release or outcome.was_aborted or not subscription_id:
                continue
            if outcome.reason == "locked" and not outcome.delay:
                # Do not record this reason: the delivery's row was locked only briefly, usually by
                # another claim.
                continue
            reason = outcome.reason or ErrorClass.LOCAL_ERROR
            if (subscription_id, reason) in self._recorded_reasons:
                continue
            if reason_for_code(reason).source is not WhereDetected.PAUSE:
                self._recorded_reasons.add((subscription_id, reason))
                releases.append(
                    ReleasedDelivery(outcome.lease.delivery_id, reason, outcome.message)
                )
        if releases:
            record_release_reasons(conn, releases)
