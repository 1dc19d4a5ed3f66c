"""Alert rules: when an alert opens and closes, and its message."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from types import MappingProxyType
from typing import Final
from uuid import UUID, uuid5

from fencepost.deliveries.holds import FORGOTTEN_AFTER, Hold
from fencepost.deliveries.reasons import DOUBT_BY_WHOSE, Whose
from fencepost.health.diagnosis import (
    WAIT_PROBLEM_THRESHOLD,
    UnhealthySubscriptions,
    qualified_subscription_name,
)
from fencepost.health.incidents import NOTIFY_AFTER_FAILING_FOR, RELAPSE_WINDOW
from fencepost.relay.sources import LAG_WARNING_SECONDS, Source
from fencepost.text import format_duration


class AlertKind(StrEnum):
    """The subject of an alert."""

    DLQ_GROWING = "dlq.growing"
    RETRIES_HIGH = "retries.high"
    QUEUE_OLD = "queue.old"
    SUBSCRIPTION_FAILING = "subscription.failing"
    SUBSCRIPTION_PAUSED = "subscription.paused"
    SUBSCRIPTION_OFF = "subscription.off"
    TENANT_PAUSED = "tenant.paused"
    SENDING_ON_HOLD = "sending.held"
    DELIVERIES_BLOCKED = "deliveries.blocked"
    WORKERS_GONE = "workers.gone"
    TRANSACTION_OLD = "transaction.old"
    CLOCK_WRONG = "clock.wrong"
    JOB_FAILING = "job.failing"
    TOKEN_EXPIRING = "token.expiring"  # noqa: S105 - no secret
    SOURCE_FAILING = "source.failing"
    SOURCE_BEHIND = "source.behind"
    SOURCE_REFUSED = "source.refused"

    @property
    def is_about_source(self) -> bool:
        """Whether the alert is about a source. Its note then begins with the source's name."""
        return self.startswith("source.")

    @property
    def event_type(self) -> str:
        """The type of the events published for this alert."""
        return f"fencepost.{self}"


@dataclass(frozen=True, slots=True)
class ThresholdRule:
    """When an alert opens and closes.

    Attributes:
        least: the threshold for the measured value.
        opens_after: how long every check must reach the threshold.
        closes_after: how long every check must stay below it.
        says: message template; the value is ``{count}``, ``{share}`` or ``{time}``.
        among: the minimum number of attempts for a rate to be meaningful.
    """

    least: float
    opens_after: timedelta
    closes_after: timedelta
    says: str
    among: int = 0


_NO_DELAY: Final = timedelta()
_1_MIN: Final = timedelta(minutes=1)
_5_MIN: Final = timedelta(minutes=5)
_10_MIN: Final = timedelta(minutes=10)
"""This delay exceeds the window for rates, so that a single burst of failures opens no alert."""

RULE_BY_ALERT_KIND: Final[Mapping[AlertKind, ThresholdRule]] = MappingProxyType(
    {
        AlertKind.DLQ_GROWING: ThresholdRule(
            100,
            _5_MIN,
            _5_MIN,
            "{count} deliveries became dead letters within an hour and still are",
        ),
        AlertKind.RETRIES_HIGH: ThresholdRule(
            0.5, _10_MIN, _5_MIN, "{share} of all attempts are retries", among=100
        ),
        AlertKind.QUEUE_OLD: ThresholdRule(
            WAIT_PROBLEM_THRESHOLD.seconds, _5_MIN, _5_MIN, "A delivery has been due for {time}"
        ),
        # This alert opens when an incident has lasted long enough to tell the customer, and closes
        # when the incident does.
        AlertKind.SUBSCRIPTION_FAILING: ThresholdRule(
            0,
            NOTIFY_AFTER_FAILING_FOR,
            RELAPSE_WINDOW,
            "{share} of the latest attempts for {subscription} fail{because}",
        ),
        AlertKind.SUBSCRIPTION_PAUSED: ThresholdRule(
            0, _NO_DELAY, _NO_DELAY, "{subscription} is paused: {note}"
        ),
        AlertKind.SUBSCRIPTION_OFF: ThresholdRule(
            0, _NO_DELAY, _NO_DELAY, "{subscription} was turned off, and gets no events: {note}"
        ),
        AlertKind.TENANT_PAUSED: ThresholdRule(
            3600, _NO_DELAY, _NO_DELAY, "Deliveries have waited for {time} because {note}"
        ),
        AlertKind.SENDING_ON_HOLD: ThresholdRule(
            FORGOTTEN_AFTER.total_seconds(),
            _NO_DELAY,
            _NO_DELAY,
            "Sending has been on hold for {time}: {note}",
        ),
        AlertKind.DELIVERIES_BLOCKED: ThresholdRule(1, _5_MIN, _5_MIN, "Deliveries of {note}"),
        AlertKind.WORKERS_GONE: ThresholdRule(
            120, _NO_DELAY, _NO_DELAY, "No worker ran for {time}"
        ),
        AlertKind.TRANSACTION_OLD: ThresholdRule(
            1800, _5_MIN, _5_MIN, "A database transaction has been open for {time}"
        ),
        AlertKind.CLOCK_WRONG: ThresholdRule(
            30, _5_MIN, _5_MIN, "The clocks of {note} and the database differ by {time}"
        ),
        AlertKind.JOB_FAILING: ThresholdRule(
            1, _1_MIN, _5_MIN, "A background job keeps failing: {note}"
        ),
        AlertKind.TOKEN_EXPIRING: ThresholdRule(0, _NO_DELAY, _NO_DELAY, "The API token {note}"),
        AlertKind.SOURCE_FAILING: ThresholdRule(0, _1_MIN, _1_MIN, "Source {note}"),
        AlertKind.SOURCE_BEHIND: ThresholdRule(
            LAG_WARNING_SECONDS, _1_MIN, _1_MIN, "Source {note}"
        ),
        AlertKind.SOURCE_REFUSED: ThresholdRule(1, _NO_DELAY, _NO_DELAY, "Source {note}"),
    }
)

_UNRESOLVED: Final = {
    "stop": "because the subscription was stopped",
    "ours": "because the cause turned out to be on our side",
    "blocked": "but events still cannot leave",
}

RATE_MEASUREMENT_WINDOW: Final = timedelta(minutes=5)
"""The period over which alert rules compute rates, such as the share of retries."""
DLQ_GROWTH_WINDOW: Final = timedelta(hours=1)


@dataclass(frozen=True, slots=True)
class ThresholdBreach:
    """A measurement (seconds, a count or a fraction) that has reached its threshold.

    If it is about a source, hold, token or reason, ``subscription_id`` has the id of that.
    ``since`` is when the problem began, if that is known.
    """

    kind: AlertKind
    subscription_id: UUID | None
    value: float
    note: str | None = None
    since: datetime | None = None


def find_blocked_delivery_breaches(unhealthy: UnhealthySubscriptions) -> Iterator[ThresholdBreach]:
    """For each reason that blocks deliveries, measure how many subscriptions it affects."""
    for reason, affected in unhealthy.problems_by_reason().items():
        if reason.alert == AlertKind.DELIVERIES_BLOCKED:
            example, problem = affected[0]
            others = f" and {len(affected) - 1:,} more" if affected[1:] else ""
            note = f"{example.subscription_full_name}{others} are blocked, because {problem.detail}"
            key = uuid5(UUID(int=0), reason.code)
            yield ThresholdBreach(AlertKind.DELIVERIES_BLOCKED, key, float(len(affected)), note)


def find_forgotten_holds(standing: Sequence[Hold], now: datetime) -> Iterator[ThresholdBreach]:
    """Yield a measurement for each hold that has stood for too long."""
    for hold in standing:
        if hold.is_forgotten(now):
            age = (now - hold.started_at).total_seconds()
            note = f"{hold.subject}, by {hold.started_by} ({hold.reason})"
            yield ThresholdBreach(AlertKind.SENDING_ON_HOLD, hold.id, age, note, hold.started_at)


def find_source_breaches(source: Source) -> Iterator[ThresholdBreach]:
    """Yield a measurement for each problem of a source: failing, lagging, or refused rows."""
    note = f"{source.name}: {source.status_in_words}"
    if source.is_failing:
        yield ThresholdBreach(AlertKind.SOURCE_FAILING, source.id, source.lag_seconds, note)
    # A source that fails now and then stays behind, or neither alert would last its minute.
    if source.is_lagging and (not source.is_failing or source.reported_lag >= LAG_WARNING_SECONDS):
        yield ThresholdBreach(AlertKind.SOURCE_BEHIND, source.id, source.lag_seconds, note)
    if source.refused:
        rows = "1 row was" if source.refused == 1 else f"{source.refused:,} rows were"
        note = f"{source.name}: {rows} refused"
        yield ThresholdBreach(AlertKind.SOURCE_REFUSED, source.id, source.refused, note)


@dataclass(frozen=True, slots=True)
class Alert:
    """A problem that lasted long enough to report, with its last measured value and note."""

    id: UUID
    kind: AlertKind
    subscription_id: UUID | None
    subscription: str | None
    value: float
    note: str | None
    since: datetime
    opened_at: datetime
    closed_at: datetime | None
    tenant: str | None = None
    """The subscription's tenant, which tells apart endpoints that have the same name."""
    is_quiet: bool = False
    """Whether the alert is still open although no check has found its problem for a minute."""
    incident_id: UUID | None = None
    whose: Whose = Whose.THEIRS
    """The judgement of its incident's outage, while it is open."""
    closed_because: str | None = None
    """A key of ``_UNRESOLVED``, if events still could not leave when it closed."""
    tenant_name: str | None = None

    @property
    def summary(self) -> str:
        """A one-sentence description, without the final period."""
        more = " or more" if self.note else ""
        text = RULE_BY_ALERT_KIND[self.kind].says.format(
            count=f"{self.value:,.0f}{more}",
            share=f"{self.value:.0%}",
            time=format_duration(self.value * 1000),
            subscription=qualified_subscription_name(
                self.tenant, self.subscription or "", self.tenant_name
            ),
            note=self.note,
            because=f": {self.note}" if self.note else "",
        )
        if doubt := DOUBT_BY_WHOSE.get(self.whose):
            text += f". {doubt}"
        if self.closed_at is None or self.closed_at == self.opened_at:
            return f"Not seen lately: {text}" if self.is_quiet else text
        duration = format_duration((self.closed_at - self.since).total_seconds() * 1000)
        if self.closed_because:
            return f"Closed after {duration}, {_UNRESOLVED[self.closed_because]}: {text}"
        return f"Resolved after {duration}: {text}"
