"""What Fencepost warns of: when an alert opens and closes, and what it says."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from types import MappingProxyType
from typing import Final
from uuid import UUID

from fencepost.deliveries.explanation import format_duration


class AlertKind(StrEnum):
    """What an alert is about; ``fencepost.`` before it is the type of its events."""

    DLQ_GROWING = "dlq.growing"
    RETRIES_HIGH = "retries.high"
    QUEUE_OLD = "queue.old"
    SUBSCRIPTION_FAILING = "subscription.failing"
    SUBSCRIPTION_PAUSED = "subscription.paused"
    WORKERS_GONE = "workers.gone"
    TRANSACTION_OLD = "transaction.old"
    CLOCK_WRONG = "clock.wrong"

    @property
    def event_type(self) -> str:
        """Give the type of the events that tell of it."""
        return f"fencepost.{self}"


@dataclass(frozen=True, slots=True)
class Rule:
    """When an alert opens and closes.

    Attributes:
        least: of what is measured; from here on something is wrong.
        opens_after: it must have been wrong at every look for so long.
        closes_after: it must have been well at every look for so long.
        says: a sentence about ``{count}``, ``{share}`` or ``{time}``, whichever is measured.
        among: attempts at least; of fewer, a share says nothing.
    """

    least: float
    opens_after: timedelta
    closes_after: timedelta
    says: str
    among: int = 0


_AT_ONCE: Final = timedelta()
_MINUTES: Final = timedelta(minutes=5)
_LONGER: Final = timedelta(minutes=10)
"""Than ``FIGURES_WINDOW``: what failed at one moment only is out of it by then."""

RULES: Final[Mapping[AlertKind, Rule]] = MappingProxyType(
    {
        AlertKind.DLQ_GROWING: Rule(
            100, _MINUTES, _MINUTES,
            "{count} deliveries entered the DLQ within an hour and are still there",
        ),
        AlertKind.RETRIES_HIGH: Rule(
            0.5, _LONGER, _MINUTES, "{share} of all attempts are retries", among=100
        ),
        AlertKind.QUEUE_OLD: Rule(60, _MINUTES, _MINUTES, "A delivery has been due for {time}"),
        AlertKind.SUBSCRIPTION_FAILING: Rule(
            0.5, _LONGER, _MINUTES, "{share} of the attempts for {subscription} fail", among=10
        ),
        AlertKind.SUBSCRIPTION_PAUSED: Rule(
            0, _AT_ONCE, _AT_ONCE, "{subscription} is paused: {note}"
        ),
        AlertKind.WORKERS_GONE: Rule(120, _AT_ONCE, _AT_ONCE, "No worker was there for {time}"),
        AlertKind.TRANSACTION_OLD: Rule(
            1800, _MINUTES, _MINUTES, "A transaction of the database has been open for {time}"
        ),
        AlertKind.CLOCK_WRONG: Rule(
            30, _MINUTES, _MINUTES, "The clocks of {note} and of the database differ by {time}"
        ),
    }
)  # fmt: skip

FIGURES_WINDOW: Final = timedelta(minutes=5)
"""What shares are of."""
DEATH_WINDOW: Final = timedelta(hours=1)
MOST_COUNTED: Final = 1_000
"""Dead letters; a number as high means "or more"."""


@dataclass(frozen=True, slots=True)
class Reading:
    """Something that is wrong now.

    Attributes:
        subscription_id: whose; None: it is nobody's own.
        value: what was measured, in seconds, pieces, or as a share of 1.
        note: whom or what it is about, where that is no subscription.
    """

    kind: AlertKind
    subscription_id: UUID | None
    value: float
    note: str | None = None


@dataclass(frozen=True, slots=True)
class Alert:
    """Something that was wrong for long enough.

    Attributes:
        subscription: its name; None: the alert is about no subscription.
        value: as for ``Reading``, when it was last wrong.
        note: likewise.
        since: when it began to be wrong.
        closed_at: None: it is open.
    """

    id: UUID
    kind: AlertKind
    subscription_id: UUID | None
    subscription: str | None
    value: float
    note: str | None
    since: datetime
    opened_at: datetime
    closed_at: datetime | None

    @property
    def summary(self) -> str:
        """Say in a sentence, without its full stop, what is wrong, or was and for how long."""
        more = " or more" if self.value >= MOST_COUNTED else ""
        text = RULES[self.kind].says.format(
            count=f"{self.value:,.0f}{more}",
            share=f"{self.value:.0%}",
            time=format_duration(self.value * 1000),
            subscription=self.subscription,
            note=self.note,
        )
        if self.closed_at is None or self.closed_at == self.opened_at:
            return text
        lasted = (self.closed_at - self.since).total_seconds()
        return f"Over after {format_duration(lasted * 1000)}: {text}"
