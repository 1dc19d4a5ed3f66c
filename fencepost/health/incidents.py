"""Incidents: the record of an endpoint's failures, and the rules for its changes of state.

A record is created at the first failure, and opens once failures reach a threshold. A record that
never opens is deleted when the failures stop. This module reads no clock and no database.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from http import HTTPStatus
from itertools import groupby
from typing import Final, NamedTuple, cast
from uuid import UUID

from fencepost.deliveries.customer_wording import FILTER_OR_TRANSFORM_ERRORS
from fencepost.deliveries.probes import PROBE_INTERVAL
from fencepost.deliveries.reasons import Whose
from fencepost.subscriptions.states import ChangeCause, SubscriptionState
from fencepost.text import format_utc_minute

FAILURE_RATE_WINDOW: Final = timedelta(minutes=5)
"""The window for failure rates. Its start is rounded down to a whole minute."""
FAILURES_TO_OPEN_INCIDENT: Final = 10
"""This many failures open an incident, if consecutive or at least half of the recent attempts."""
FAILING_TIME_TO_OPEN_INCIDENT: Final = timedelta(minutes=1)
"""A shorter run of failures opens an incident too, if it spans this long."""
MOSTLY_FAILING_THRESHOLD: Final = 0.5
MAX_HEALTHY_FAILURE_RATE: Final = 0.05

DOWN_AFTER: Final = timedelta(minutes=1)
EVENTS_TO_BE_DOWN: Final = 3
FAILURES_TO_BE_DOWN: Final = 50
"""An outage of this length makes an endpoint down, if this many events had their first failure in
it, or it has more failures than two events can have.
``webhook_down_endpoints`` leaves out ordered endpoints, which get one event at a time anyway."""
DOWN_WITH_BAD_EVENTS_AFTER: Final = timedelta(minutes=15)
"""If events kept failing beside the last success, a minute without another one says little."""

RECOVERED_AFTER_NO_FAILURE_FOR: Final = timedelta(seconds=15)
"""While the failure rate is still high, recovery needs a success and this long without failure."""
RECOVERING_AFTER_NO_FAILURE_FOR: Final = timedelta(seconds=1)
"""An open incident is "recovering" after a run of successes, this long after its last failure."""
RELAPSE_WINDOW: Final = timedelta(minutes=15)
"""Failures within this time after a recovery belong to the same incident."""

NOTIFY_AFTER_FAILING_FOR: Final = timedelta(minutes=10)
AUTO_PAUSE_AFTER: Final = timedelta(days=5)
AUTO_PAUSE_REMINDER_LEAD_TIME: Final = timedelta(days=1)

MAX_RELAPSES_IN_HISTORY: Final = 25
"""Relapses beyond this number are counted, but not added to the incident's history."""

_RESTORED_AFTER_OUR_OUTAGE: Final = (
    *("cause", "status", "last_failure_id", "last_failure_seq", "last_failure_at"),
    *("last_success_at", "succeeding_since", "recovered_at", "relapses"),
)
_DAY: Final = timedelta(days=1)
_MINUTE: Final = timedelta(minutes=1)


class HealthStatus(StrEnum):
    """A subscription's health. The first member that applies wins."""

    PAUSED = "paused"
    FAILING = "failing"
    RECOVERING = "recovering"
    DEGRADED = "degraded"
    HEALTHY = "healthy"


class IncidentStage(StrEnum):
    """The stage that an incident has reached."""

    FAILING = "failing"
    TOLD = "told"
    PAUSED = "paused"
    RECOVERED = "recovered"
    SETTLED = "settled"


class PauseCause(StrEnum):
    """Why a subscription was paused."""

    GONE = "gone"
    FAILING = "failing"
    MANUAL = "manual"

    @classmethod
    def from_stop_cause(cls, cause: str | None) -> PauseCause:
        """Return the word that incidents and notices have for a subscription's ``stop_cause``."""
        return cls(cause) if cause and ChangeCause(cause).is_automatic else cls.MANUAL


class IncidentEnd(StrEnum):
    """How an incident ended. One that ended by ``off`` goes on if the endpoint is turned on."""

    RECOVERED = "recovered"
    OFF = "off"
    REMOVED = "removed"
    REASSIGNED = "reassigned"


class HistoryStepKind(StrEnum):
    """The kinds of entry in an incident's history."""

    OPENED = "opened"
    TOLD = "told"
    REMINDED = "reminded"
    PAUSED = "paused"
    RESUMED = "resumed"
    RECOVERED = "recovered"
    RELAPSED = "relapsed"
    REMOVED = "removed"
    TURNED_OFF = "turned_off"
    REASSIGNED = "reassigned"
    DISCARDED = "discarded"
    ERASED = "erased"


class IncidentHistoryStep(NamedTuple):
    """An entry in an incident's history.

    Attributes:
        note: the cause of an opening, relapse or pause, or how many endpoints were notified or
            events discarded.
    """

    incident_id: UUID
    at: datetime
    kind: str
    note: str | None = None


class AttemptOutcome(NamedTuple):
    """One failed attempt, or all of a subscription's successful attempts within one second.

    Attributes:
        cause: the error class, or None for successes.
        delivery_id: the failed delivery or, for successes, the newest that passed the filter.
        is_own: the event is an alert or a notice.
        is_rejected: the failure is of a kind that is not retried.
        is_first: the delivery's first failure at its receiver, or its first since it had finished.
        rest: for how long a 429 has asked us to rest.
        is_test: the successes are of test events.
        is_bad: its event had long been failing when the endpoint last accepted another.
        excused_by: when the endpoint accepted another, if that makes this the event's own failure.
    """

    subscription_id: UUID
    at: datetime
    attempts: int
    delivery_id: UUID | None
    cause: str | None = None
    status: int | None = None
    seq: int = 0
    is_dead: bool = False
    is_own: bool = False
    is_rejected: bool = False
    is_first: bool = False
    rest: timedelta | None = None
    is_test: bool = False
    is_bad: bool = False
    excused_by: datetime | None = None


class SubscriptionSnapshot(NamedTuple):
    """The fields of a subscription that the incident rules need.

    Attributes:
        stopped_at: when it was paused, turned off or removed.
        resumed_at: when it, or its tenant, was last resumed.
        has_expression: it has a filter or a transformation.
    """

    id: UUID
    tenant: str | None = None
    state: str = SubscriptionState.ACTIVE
    stop_cause: str | None = None
    stopped_at: datetime | None = None
    resumed_at: datetime | None = None
    has_expression: bool = True
    edited_at: datetime | None = None


class MinuteOutcomeCounts(NamedTuple):
    """Counts of attempt outcomes in the minute that begins at Unix time ``at``."""

    at: int
    failed: int
    delivered: int
    dead: int


@dataclass(slots=True, kw_only=True)
class Incident:
    """A row of ``webhook_incidents``.

    Attributes:
        cause: the error class of the last failure. ``status`` is its HTTP status.
        began_at: the first failure.
        opened_at: when the failures reached the threshold for an incident.
        pauses_at: a failure from then on pauses the subscription, unless a success comes first.
        paused_at: set while the subscription is paused or off, like ``pause_cause``.
        recovered_at: the success that ended the trouble. A relapse clears it.
        closed_at: failures after this time start a new incident. ``ended_by`` says why.
        settled_at: since when nothing is left to do: each event has arrived or was given up.
        is_of_own_events: only alerts and notices have failed, so nobody is notified and nothing is
            paused.
        streak: the failures since the last success, the first at ``failing_since``.
        success_streak: the successes since the last failure, up to ``FAILURES_TO_OPEN_INCIDENT``.
        last_success_at: if it is from before ``began_at``, it may be rounded down to its minute.
        outage_since: the start of a run of nothing but retryable failures, other than 429. It has
            ``outage_failures``, of which ``outage_events`` were a delivery's first.
        has_bad_events: a bad event has failed since the last success.
        last_refusal_at: the last failure that had an HTTP status.
        before_streak: the columns to restore if the streak turns out to be an outage of ours.
        down_since: the start of the last outage that made the endpoint down. It is down until a
            later success or resume; see ``webhook_down_endpoints``.
        rests_since: the start of the last rest, which ends at ``rests_until``. If that is also
            ``down_since``, the endpoint is down for just as long.
        edited_at: the subscription's last edit that this record has seen.
        excused_at: when the failures since the last success were found to be caused by us.
        whose: what ``Route.judge`` says of the failures since the last success.
        oldest_delivery_id: the oldest delivery that has failed.
        minutes: counts per minute within ``FAILURE_RATE_WINDOW``.
            ``failed``, ``delivered`` and ``dead`` are their sums.
        review_at: when to re-evaluate the incident even without new outcomes.
        steps: history entries that have not been stored yet.
        ended_gaps: the start and end of each time without a success that has just ended.
        may_be_repaired: a test has just passed, or the subscription was edited.
    """

    id: UUID
    subscription_id: UUID
    tenant: str | None
    health: str = HealthStatus.HEALTHY
    cause: str
    status: int | None
    began_at: datetime
    opened_at: datetime | None = None
    told_at: datetime | None = None
    pauses_at: datetime | None = None
    paused_at: datetime | None = None
    pause_cause: str | None = None
    resumed_at: datetime | None = None
    recovered_at: datetime | None = None
    closed_at: datetime | None = None
    ended_by: str | None = None
    settled_at: datetime | None = None
    is_of_own_events: bool = True
    relapses: int = 0
    streak: int = 0
    success_streak: int = 0
    failing_since: datetime | None = None
    succeeding_since: datetime | None = None
    last_success_at: datetime | None = None
    outage_since: datetime | None = None
    outage_failures: int = 0
    outage_events: int = 0
    has_bad_events: bool = False
    last_refusal_at: datetime | None = None
    before_streak: dict[str, object] | None = field(default=None, compare=False)
    down_since: datetime | None = None
    rests_since: datetime | None = None
    rests_until: datetime | None = None
    edited_at: datetime | None = None
    excused_at: datetime | None = None
    whose: Whose = Whose.THEIRS
    first_failure_id: UUID
    first_failure_seq: int
    last_failure_id: UUID
    last_failure_seq: int
    last_failure_at: datetime
    oldest_delivery_id: UUID
    minutes: list[MinuteOutcomeCounts] = field(default_factory=list)
    failed: int = 0
    delivered: int = 0
    dead: int = 0
    review_at: datetime | None = None
    steps: list[IncidentHistoryStep] = field(default_factory=list, init=False, compare=False)
    ended_gaps: list[tuple[datetime, datetime]] = field(
        default_factory=list, init=False, compare=False
    )
    may_be_repaired: bool = field(default=False, init=False, compare=False)

    @property
    def stage(self) -> IncidentStage:
        """The incident's current stage. If several apply, the most advanced one wins."""
        if self.settled_at:
            return IncidentStage.SETTLED
        if self.recovered_at:
            return IncidentStage.RECOVERED
        if self.paused_at:
            return IncidentStage.PAUSED
        return IncidentStage.TOLD if self.told_at else IncidentStage.FAILING

    @property
    def over_at(self) -> datetime | None:
        """After this time, a new delivery belongs to another trouble."""
        return self.recovered_at and self.closed_at

    @property
    def is_open(self) -> bool:
        """Whether the incident has opened, and has neither recovered nor closed."""
        return bool(self.opened_at and not self.recovered_at and not self.closed_at)

    @property
    def is_excused(self) -> bool:
        """Whether our own events or our own outage explain the failures since the last success."""
        return self.excused_at is not None and self.excused_at >= self.last_failure_at

    @property
    def has_retries_to_move(self) -> bool:
        """Whether anything has failed since the last success, so that good news may move it."""
        return bool(self.streak or self.has_bad_events)

    def is_resting(self, at: datetime) -> bool:
        """Return whether the endpoint rests, as it asked with a 429."""
        return self.rests_until is not None and at < self.rests_until

    @property
    def auto_pause_reason_if_due(self) -> str | None:
        """The reason text for pausing the subscription automatically, or None if it is not due."""
        if not (self.pauses_at and self.failing_since and self.last_failure_at >= self.pauses_at):
            return None
        return f"failing without one success since {format_utc_minute(self.failing_since)}"

    # Counting the outcomes of attempts

    def add_attempt_outcome(self, outcome: AttemptOutcome, endpoint: SubscriptionSnapshot) -> None:
        """Count one failed attempt, or all successful attempts of one second."""
        if outcome.is_test:
            self.may_be_repaired = True
            self.outage_since = None  # or repeated probes with one bad event would make it down
        elif outcome.excused_by:
            self.has_bad_events = True
            self.last_success_at = max(filter(None, (outcome.excused_by, self.last_success_at)))
        elif outcome.cause and outcome.delivery_id:
            if self.is_of_own_events or not self._has_failed_since_resume:
                self.pauses_at = outcome.at + AUTO_PAUSE_AFTER
            elif self.pauses_at:
                # Days without a request are no evidence.
                self.pauses_at += max(timedelta(), outcome.at - self.last_failure_at - _DAY)
            self._add_failure(outcome, outcome.delivery_id)
        else:
            self._add_successes(outcome, has_expression=endpoint.has_expression)

    def _add_failure(self, failure: AttemptOutcome, delivery_id: UUID) -> None:
        """Count a failure. If it is older than the last success, it does not extend the streak."""
        if self._follows_old_rejection(failure, _DAY):
            self.failing_since = None
        if self.opened_at and not self.streak:
            self.before_streak = {name: getattr(self, name) for name in _RESTORED_AFTER_OUR_OUTAGE}
        self._add_to_minute_counts(failure.at, failed=1, dead=failure.is_dead)
        self.oldest_delivery_id = min(self.oldest_delivery_id, delivery_id)
        self.is_of_own_events &= failure.is_own
        if failure.at >= self.last_failure_at:
            self.last_failure_id = delivery_id
            self.last_failure_seq = failure.seq
            self.last_failure_at = failure.at
            self.cause = failure.cause or self.cause
            self.status = failure.status
            if failure.status:
                self.last_refusal_at = failure.at
        if failure.rest:
            self._rest(failure.at, failure.rest)
        if not self.last_success_at or failure.at >= self.last_success_at:
            self.streak += 1
            self.success_streak = 0
            self.failing_since = self.failing_since or failure.at
            self.succeeding_since = None
            self._add_to_outage(failure)
        # Open the incident at once: retries cannot fix a filter or a transform.
        if failure.cause in FILTER_OR_TRANSFORM_ERRORS:
            self._open_or_reopen(failure.at)

    def _rest(self, at: datetime, length: timedelta) -> None:
        """Begin or extend a rest. A short one only stops claims, as deferring is costly."""
        if not self.is_resting(at):
            self.rests_since = at
            self.down_since = None
        self.rests_until = max(at + length, self.rests_until or at)
        if length > PROBE_INTERVAL:
            self.down_since = self.rests_since

    def _end_rest(self, at: datetime) -> None:
        if self.is_resting(at):
            self.rests_until = at

    def _add_to_outage(self, failure: AttemptOutcome) -> None:
        if failure.cause in FILTER_OR_TRANSFORM_ERRORS:  # the endpoint got no request
            return
        is_limited = failure.status == HTTPStatus.TOO_MANY_REQUESTS or self.is_resting(failure.at)
        if failure.is_rejected or is_limited:
            self.outage_since = None
            return
        if self.outage_since is None or not self._has_lasted_since(self.outage_since):
            self.outage_since = failure.at
            self.outage_failures = 0
            self.outage_events = 0
        self.outage_failures += 1
        self.outage_events += failure.is_first
        self.has_bad_events |= failure.is_bad
        down_after = DOWN_WITH_BAD_EVENTS_AFTER if self.has_bad_events else DOWN_AFTER
        is_wide = (
            self.outage_events >= EVENTS_TO_BE_DOWN or self.outage_failures >= FAILURES_TO_BE_DOWN
        )
        is_down = self.down_since and self._has_lasted_since(self.down_since)
        if is_wide and failure.at - self.outage_since >= down_after and not is_down:
            self.down_since = self.outage_since

    def _has_lasted_since(self, start: datetime) -> bool:
        """Outcomes that are recorded together share their time, so a success then counts too."""
        ends = (self.last_success_at, self.resumed_at, self.rests_until)
        return all(at is None or at < start for at in ends)

    @property
    def _has_failed_since_resume(self) -> bool:
        return self.resumed_at is None or self.last_failure_at >= self.resumed_at

    def _add_successes(self, successes: AttemptOutcome, *, has_expression: bool) -> None:
        """Count successes, and end the failure streak unless they predate it."""
        self._add_to_minute_counts(successes.at, delivered=successes.attempts)
        # After a short gap, what failed twice in it is due within two minutes anyway.
        is_short = self.last_success_at and successes.at - self.last_success_at < DOWN_AFTER
        if self.has_retries_to_move and not is_short:
            gap_start = self.last_success_at or self.began_at
            if not self.has_bad_events:  # these may have failed before this record began
                gap_start = max(self.began_at, gap_start)
            self.ended_gaps.append((gap_start, successes.at))
        # An earlier success is not a probe's, but that of a request from before the rest.
        if self.rests_since and successes.at >= self.rests_since + PROBE_INTERVAL:
            self._end_rest(successes.at)
        self.last_success_at = max(successes.at, self.last_success_at or successes.at)
        if self.cause in FILTER_OR_TRANSFORM_ERRORS and has_expression:
            # A filter or transform fails before any request, so an older delivery's request can
            # still succeed afterwards. Only a newer delivery shows that the expression works again.
            if not successes.delivery_id or successes.delivery_id < self.last_failure_id:
                return
        elif self.failing_since and successes.at < self.failing_since:
            return
        self.streak = 0
        self.has_bad_events = False
        self.success_streak = min(
            FAILURES_TO_OPEN_INCIDENT, self.success_streak + successes.attempts
        )
        self.failing_since = None
        if not self.is_last_outcome_success:
            self.succeeding_since = successes.at

    def open_if_failing_enough(self, at: datetime) -> None:
        """Open or reopen the incident if the failures have reached a threshold."""
        if self._fails_enough_to_open:
            self._open_or_reopen(at)

    def _add_to_minute_counts(
        self, at: datetime, *, failed: int = 0, delivered: int = 0, dead: int = 0
    ) -> None:
        start = _start_of_minute(at)
        if self.minutes and self.minutes[-1].at >= start:
            last = self.minutes.pop()
        else:
            last = MinuteOutcomeCounts(start, 0, 0, 0)
        counts = (last.failed + failed, last.delivered + delivered, last.dead + dead)
        self.minutes.append(MinuteOutcomeCounts(last.at, *counts))
        self.failed += failed
        self.delivered += delivered
        self.dead += dead

    def set_outcomes_per_minute(self, minutes: Iterable[MinuteOutcomeCounts]) -> None:
        """Replace the per-minute counts of outcomes, and recompute their totals."""
        self.minutes = list(minutes)
        self.failed = sum(minute.failed for minute in self.minutes)
        self.delivered = sum(minute.delivered for minute in self.minutes)
        self.dead = sum(minute.dead for minute in self.minutes)

    @property
    def _fails_enough_to_open(self) -> bool:
        is_flapping = self.failed >= FAILURES_TO_OPEN_INCIDENT and self._mostly_fails
        loses_events = self.dead > 1 and self._exceeds_healthy_failure_rate
        return self._fails_every_time or is_flapping or loses_events

    @property
    def _fails_every_time(self) -> bool:
        if self.failing_since is None:
            return False
        return (
            self.streak >= FAILURES_TO_OPEN_INCIDENT
            or self.last_failure_at - self.failing_since >= FAILING_TIME_TO_OPEN_INCIDENT
        )

    @property
    def _mostly_fails(self) -> bool:
        return self.failed >= MOSTLY_FAILING_THRESHOLD * (self.failed + self.delivered)

    @property
    def _exceeds_healthy_failure_rate(self) -> bool:
        return self.failed > MAX_HEALTHY_FAILURE_RATE * (self.failed + self.delivered)

    @property
    def is_last_outcome_success(self) -> bool:
        """Whether the last outcome is a success, and came after the last resume."""
        since = self.succeeding_since
        return since is not None and since >= (self.resumed_at or since)

    def is_unrelated_to_new_failure(self, failure: AttemptOutcome) -> bool:
        """Return whether this record's failures are too few or old to be related to ``failure``."""
        if self.opened_at or self.is_resting(failure.at) or failure.excused_by:
            return False
        if self.streak:
            return self._follows_old_rejection(failure, FAILURE_RATE_WINDOW)
        is_old = failure.at - self.began_at > FAILURE_RATE_WINDOW
        return is_old or not (self.dead or self._exceeds_healthy_failure_rate)

    def _follows_old_rejection(self, failure: AttemptOutcome, age: timedelta) -> bool:
        """An old rejection was about its event, unless the same answer comes again."""
        is_other = self.outage_since is None and failure.status != self.status
        return is_other and failure.at - self.last_failure_at > age

    def _open_or_reopen(self, at: datetime) -> None:
        if self.opened_at is None:
            self.opened_at = at
            self._add_history_step(at, HistoryStepKind.OPENED, self.cause)
        elif self.recovered_at:
            self.recovered_at = None
            self.settled_at = None
            self.relapses += 1
            if self.relapses <= MAX_RELAPSES_IN_HISTORY:
                self._add_history_step(at, HistoryStepKind.RELAPSED, self.cause)

    def _add_history_step(
        self, at: datetime, kind: HistoryStepKind, note: str | None = None
    ) -> None:
        if self.opened_at:
            self.steps.append(IncidentHistoryStep(self.id, at, kind, note))

    # Reacting to a pause, resume or removal of the subscription

    def record_resume(self, endpoint: SubscriptionSnapshot) -> None:
        """Note that the subscription or its tenant was resumed, or that its stop has changed."""
        if self.paused_at and endpoint.stopped_at != self.paused_at:
            at = endpoint.resumed_at
            if at != self.resumed_at or endpoint.state == SubscriptionState.ACTIVE:
                self._add_history_step(at or self.paused_at, HistoryStepKind.RESUMED)
            self.paused_at = None
            self.pause_cause = None
        if endpoint.resumed_at and endpoint.resumed_at != self.resumed_at:
            self._end_rest(endpoint.resumed_at)
        self.resumed_at = endpoint.resumed_at

    def record_edit(self, endpoint: SubscriptionSnapshot) -> None:
        """Note an edit of the subscription, which may have corrected its URL or a credential."""
        if endpoint.edited_at and endpoint.edited_at > (self.edited_at or self.began_at):
            self.may_be_repaired = endpoint.state == SubscriptionState.ACTIVE
        self.edited_at = endpoint.edited_at

    def record_stop(self, endpoint: SubscriptionSnapshot, now: datetime) -> None:
        """Record that the subscription was paused, turned off or removed."""
        at = endpoint.stopped_at
        # Do not record the stop until the attempts from before it have been counted.
        if at is None or at > now:
            return
        if endpoint.state == SubscriptionState.REMOVED:
            self.end_for_good(at, IncidentEnd.REMOVED)
            return
        is_off = endpoint.state == SubscriptionState.OFF
        if not self.paused_at:
            self.paused_at = at
            self.pause_cause = PauseCause.from_stop_cause(endpoint.stop_cause)
            if self.pause_cause != PauseCause.MANUAL:  # an automatic stop is always an incident
                self._open_or_reopen(at)
            kind = HistoryStepKind.TURNED_OFF if is_off else HistoryStepKind.PAUSED
            self._add_history_step(at, kind, self.pause_cause)
        if is_off and not self.recovered_at:
            self._close(at, IncidentEnd.OFF)

    def end_for_good(self, at: datetime, end: IncidentEnd) -> None:
        """End and settle the incident, as the subscription was removed or given to a tenant."""
        if not self.settled_at:
            self._add_history_step(at, HistoryStepKind(end))
        self._close(self.closed_at or at, IncidentEnd.RECOVERED if self.recovered_at else end)
        self.settled_at = self.settled_at or at

    def _close(self, at: datetime, end: IncidentEnd) -> None:
        self.closed_at = at
        self.ended_by = end

    # Changes that the passing of time causes

    def advance_to_time(self, now: datetime) -> None:
        """Drop expired per-minute counts, and mark the incident recovered or closed if due."""
        oldest = _start_of_minute(now - FAILURE_RATE_WINDOW)
        if self.minutes and self.minutes[0].at < oldest:
            self.set_outcomes_per_minute(minute for minute in self.minutes if minute.at >= oldest)
        if self._may_recover and (
            now - self.last_failure_at >= RECOVERED_AFTER_NO_FAILURE_FOR
            or not self._fails_enough_to_open
        ):
            self._mark_recovered(self.succeeding_since or now)
        if self.is_resting(now):  # closing the record would end the rest
            return
        if self.recovered_at and now >= (at := self._closes_at(self.recovered_at)):
            self._close(at, IncidentEnd.RECOVERED)
        elif not (self.opened_at or self.has_retries_to_move or self.failed):
            self.closed_at = now

    def _closes_at(self, recovered_at: datetime) -> datetime:
        at = recovered_at + RELAPSE_WINDOW  # but a run of failures gets its time to relapse
        return max(at, self.last_failure_at + DOWN_AFTER) if self.streak else at

    @property
    def _may_recover(self) -> bool:
        return self.is_open and self.is_last_outcome_success and not self.paused_at

    def _mark_recovered(self, at: datetime) -> None:
        self.recovered_at = at
        # Failures from before the recovery must not reopen the incident.
        self.set_outcomes_per_minute([])
        if self.relapses < MAX_RELAPSES_IN_HISTORY:
            self._add_history_step(at, HistoryStepKind.RECOVERED)

    def set_settled(self, now: datetime, *, is_settled: bool) -> None:
        """Note whether each event that the endpoint lacked has arrived or was given up."""
        self.settled_at = (self.settled_at or now) if is_settled else None
        self.health = self._subscription_health

    def update_pause_time(self) -> None:
        """Recompute ``pauses_at``, keeping the days that have not counted."""
        is_failing = self.is_open and self.failing_since and self._has_failed_since_resume
        if is_failing and not (self.paused_at or self.is_of_own_events):
            restart = self.pauses_at and self.pauses_at - AUTO_PAUSE_AFTER
            starts = (self.failing_since, self.opened_at, self.resumed_at, self.last_success_at)
            self.pauses_at = max(filter(None, (*starts, restart))) + AUTO_PAUSE_AFTER
        else:
            self.pauses_at = None

    def update_derived_columns(self, now: datetime) -> None:
        """Recompute the derived columns ``health``, ``pauses_at`` and ``review_at``."""
        self.health = self._subscription_health
        self.update_pause_time()
        self.review_at = min(self._times_to_reevaluate(now), default=None)

    @property
    def _subscription_health(self) -> HealthStatus:
        has_expression_error = self.cause in FILTER_OR_TRANSFORM_ERRORS and not self.settled_at
        if self._is_recovering and not has_expression_error:
            return HealthStatus.RECOVERING
        if self.is_open:
            is_stuck = has_expression_error and self.streak > 0
            is_stopped = self._fails_every_time or self._mostly_fails or is_stuck
            is_failing = is_stopped and not self.is_excused
            return HealthStatus.FAILING if is_failing else HealthStatus.DEGRADED
        # After a filter or transform fails, the subscription stays degraded until its dead letters
        # are replayed or discarded.
        if has_expression_error and self.opened_at:
            return HealthStatus.DEGRADED
        return self._health_while_not_open()

    def _health_while_not_open(self) -> HealthStatus:
        if self.closed_at:
            return HealthStatus.HEALTHY
        if self.recovered_at:
            return HealthStatus.RECOVERING
        is_degraded = self._exceeds_healthy_failure_rate or (self.streak and not self.delivered)
        return HealthStatus.DEGRADED if is_degraded else HealthStatus.HEALTHY

    @property
    def _is_recovering(self) -> bool:
        if not (self._may_recover and self.last_success_at):
            return False
        is_calm = self.last_success_at - self.last_failure_at >= RECOVERING_AFTER_NO_FAILURE_FOR
        return is_calm and self.success_streak >= FAILURES_TO_OPEN_INCIDENT

    def _times_to_reevaluate(self, now: datetime) -> Iterator[datetime]:
        if self.closed_at:
            return
        if self.minutes:
            yield datetime.fromtimestamp(self.minutes[0].at, UTC) + FAILURE_RATE_WINDOW + _MINUTE
        if self._may_recover:
            yield self.last_failure_at + RECOVERED_AFTER_NO_FAILURE_FOR
        if self.rests_until and self.is_resting(now):
            yield self.rests_until
        elif self.recovered_at:
            yield self._closes_at(self.recovered_at)
        # An automatic pause is due. Evaluate the incident again at once, because the pause is
        # skipped while the subscription's row is locked.
        if self.auto_pause_reason_if_due:
            yield now


def _start_of_minute(at: datetime) -> int:
    return int(at.timestamp()) // 60 * 60


def apply_attempt_outcomes(
    current: Incident | None,
    endpoint: SubscriptionSnapshot,
    outcomes: Sequence[AttemptOutcome],
    *,
    now: datetime,
    new_id: Callable[[datetime], UUID],
    earlier: Sequence[MinuteOutcomeCounts] = (),
) -> list[Incident]:
    """Apply a subscription's new outcomes, and return each record that they touch, oldest first.

    All but the last record are closed. ``earlier`` holds the counts per minute before a first
    failure.
    """
    records = [current] if current else []
    if current and current.tenant != endpoint.tenant:
        current.end_for_good(now, IncidentEnd.REASSIGNED)
    elif current:
        current.record_resume(endpoint)
        current.record_edit(endpoint)
    for _, group in groupby(outcomes, key=lambda outcome: outcome.at.replace(microsecond=0)):
        outcomes_of_second = list(group)
        if record := _latest_incident_unless_closed(records, outcomes_of_second[0].at):
            earlier = ()
        for outcome in outcomes_of_second:
            if outcome.cause and (record is None or record.is_unrelated_to_new_failure(outcome)):
                record = _start_record_at_failure(
                    new_id(outcome.at), endpoint, outcome, record, earlier
                )
                records.append(record)
            if record:
                record.add_attempt_outcome(outcome, endpoint)
        if record:
            record.open_if_failing_enough(outcomes_of_second[-1].at)
            record.update_pause_time()
    _apply_stop_and_time(records, endpoint, now)
    return records


def _apply_stop_and_time(
    records: Sequence[Incident], endpoint: SubscriptionSnapshot, now: datetime
) -> None:
    if records and not records[-1].closed_at:
        records[-1].record_stop(endpoint, now)
    if records and not records[-1].closed_at:
        records[-1].advance_to_time(now)
    for record in records:
        record.update_derived_columns(now)


def _latest_incident_unless_closed(records: Sequence[Incident], at: datetime) -> Incident | None:
    """Return the latest record, unless it is closed by the time ``at``."""
    if not records or records[-1].closed_at:
        return None
    records[-1].advance_to_time(at)
    return None if records[-1].closed_at else records[-1]


def _start_record_at_failure(
    id_: UUID,
    endpoint: SubscriptionSnapshot,
    failure: AttemptOutcome,
    unrelated_record: Incident | None,
    earlier_minutes: Sequence[MinuteOutcomeCounts],
) -> Incident:
    """Start a record at a failure. Close any earlier, unrelated record and inherit its counts."""
    delivery_id = cast("UUID", failure.delivery_id)
    record = Incident(
        id=id_,
        subscription_id=endpoint.id,
        tenant=endpoint.tenant,
        cause=failure.cause or "",
        status=failure.status,
        began_at=failure.at,
        resumed_at=endpoint.resumed_at,
        edited_at=endpoint.edited_at,
        first_failure_id=delivery_id,
        first_failure_seq=failure.seq,
        last_failure_id=delivery_id,
        last_failure_seq=failure.seq,
        last_failure_at=failure.at,
        oldest_delivery_id=delivery_id,
    )
    if unrelated_record:
        record.set_outcomes_per_minute(unrelated_record.minutes)
        record.last_success_at = unrelated_record.last_success_at
        record.has_bad_events = unrelated_record.has_bad_events
        unrelated_record.closed_at = failure.at
    else:
        record.set_outcomes_per_minute(earlier_minutes)
        if starts := [minute.at for minute in earlier_minutes if minute.delivered]:
            record.last_success_at = datetime.fromtimestamp(starts[-1], UTC)
    return record
