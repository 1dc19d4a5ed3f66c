"""A hold stops the sending of some event types, or of all, until somebody releases it."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from fencepost.errors import InvalidInputError
from fencepost.events import check_event_type_globs, is_reserved_type
from fencepost.text import format_count_with_noun

EVERYTHING: Final = "*"
MAX_TYPES: Final = 20
MAX_STANDING: Final = 20
FORGOTTEN_AFTER: Final = timedelta(hours=1)


@dataclass(frozen=True, slots=True)
class Hold:
    """A row of ``webhook_sending_holds``. It stands until it is released."""

    id: UUID
    event_types: Sequence[str]
    reason: str
    started_by: str
    started_at: datetime
    released_by: str | None = None
    released_at: datetime | None = None

    @property
    def is_for_everything(self) -> bool:
        """Whether it covers every event type."""
        return EVERYTHING in self.event_types

    @property
    def subject(self) -> str:
        """What it covers, to follow "Sending of"."""
        return "all events" if self.is_for_everything else ", ".join(self.event_types)

    def is_forgotten(self, now: datetime) -> bool:
        """Return whether it has stood for so long that it counts as a problem."""
        return now - self.started_at >= FORGOTTEN_AFTER


@dataclass(frozen=True, slots=True)
class HoldEffect:
    """What may still be sent despite a hold. ``shapes.StartedHold`` describes the fields."""

    hold: Hold
    in_flight: int
    typos: Sequence[str]
    in_force: bool = True

    @property
    def warnings(self) -> list[str]:
        """A sentence for each way in which the hold may not do what was meant."""
        return [*self.typos] if self.in_force else [*self.typos, UNCONFIRMED_WARNING]


UNCONFIRMED_WARNING: Final = (
    "A worker was still recording attempts, and may yet send those."
    " Start the same hold again to check."
)


@dataclass(frozen=True, slots=True)
class OnHoldCount:
    """What waits for one hold and no other.

    ``events`` await fan-out. ``behind`` are deliveries that wait in order behind one on hold.
    ``paused`` of the ``deliveries`` also wait for their subscription or tenant to be resumed.
    """

    deliveries: int
    events: int
    behind: int
    is_capped: bool
    paused: int = 0

    @property
    def freed(self) -> OnHoldCount:
        """What a release lets go."""
        return replace(self, deliveries=self.deliveries - self.paused, paused=0)

    @property
    def paused_in_words(self) -> str:
        """A sentence on what a release leaves waiting for a resume. May be empty."""
        stay = format_count_with_noun(self.paused, "more stays", "more stay")
        return f"{stay} paused until you resume the subscription or tenant." if self.paused else ""

    def __str__(self) -> str:
        """Return the counts in words."""
        text = format_count_with_noun(self.deliveries, "delivery", "deliveries")
        if self.behind:
            text += f" (and {self.behind:,} more behind, in order)"
        if self.events:
            text += f" and {format_count_with_noun(self.events, 'event')} awaiting fan-out"
        return f"at least {text}" if self.is_capped else text


def split_types(text: str) -> list[str]:
    """Split a form's list of event types at commas and spaces."""
    return text.replace(",", " ").split()


def check_types(types: Sequence[str], *, field: str = "event_types") -> list[str]:
    """Return the patterns of a hold in their stored form, or raise InvalidInputError."""
    globs = check_event_type_globs(types, field=field, maximum=MAX_TYPES)
    if not globs:
        raise InvalidInputError(field, "Name at least one event type, or * for all.")
    if any(map(is_reserved_type, globs)):
        raise InvalidInputError(field, "Fencepost's own events (fencepost.*) are always sent.")
    return [EVERYTHING] if EVERYTHING in globs else sorted(globs)
