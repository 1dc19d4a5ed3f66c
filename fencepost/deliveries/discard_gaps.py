"""Finds the discards of unsent events that would not stop their events after a release."""

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from fencepost.deliveries.unsent import UnsentScope
from fencepost.events import globs_overlap
from fencepost.models import Discard


class DiscardGap(NamedTuple):
    """A discard that has failed, and whose events no other discard covers."""

    discard: Discard

    def __str__(self) -> str:
        """Say what is wrong, and what to do."""
        scope = self.discard.filter
        events = f"{', '.join(scope['type'])} from {scope['from'][0]} to {scope['to'][0]}"
        advice = "Discard the same types and period again."
        return f"The discard {self.discard.id} of {events} failed. {advice}"

    def concerns(self, globs: Sequence[str]) -> bool:
        """Return whether some of the discard's events may have one of these types."""
        return globs_overlap(self.discard.filter["type"], globs)


def find_gaps(discards: Sequence[Discard]) -> Iterator[DiscardGap]:
    """Yield the gaps that no other discard fills."""
    for discard in discards:
        has_failed = discard.started_at and discard.state == "FAILED"
        if has_failed and not any(_fills(other, discard) for other in discards):
            yield DiscardGap(discard)


def _fills(other: Discard, discard: Discard) -> bool:
    outer, inner = UnsentScope.of(other), UnsentScope.of(discard)
    return (
        other.state in {"RUNNING", "DONE"}
        and outer.since <= inner.since
        and outer.until >= inner.until
        and all(any(fnmatchcase(own, glob) for glob in outer.types) for own in inner.types)
    )
