"""Finds the discards of unsent events that would not stop their events after a release."""

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

from fencepost.deliveries.unsent import UnsentScope
from fencepost.models import Discard

_FAULT_BY_STATE: Final = {
    "DRAFT": "has not started{where}. Resume it.",
    "FAILED": "failed{where}. Discard the same types and period again.",
    "LEFT_OUT": "was not made{where}. Discard the same types and period again.",
    "UNKNOWN": "cannot be checked{where}, which does not answer.",
}


class DiscardGap(NamedTuple):
    """A discard that is not in force on a node. ``node`` is empty without a fleet."""

    discard: Discard
    node: str
    state: str

    def __str__(self) -> str:
        """Say what is wrong, and what to do."""
        scope = self.discard.filter
        events = f"{', '.join(scope['type'])} from {scope['from'][0]} to {scope['to'][0]}"
        fault = _FAULT_BY_STATE[self.state].format(where=self.node and f" on node {self.node}")
        return f"The discard {self.discard.id} of {events} {fault}"

    def concerns(self, globs: Sequence[str]) -> bool:
        """Return whether some of the discard's events may have one of these types."""
        return any(_overlap(own, glob) for own in self.discard.filter["type"] for glob in globs)


def find_gaps(discards: Sequence[Discard]) -> Iterator[DiscardGap]:
    """Yield the gaps that no other discard fills. A cancelled discard has none."""
    for discard in discards:
        states = _states_by_node(discard)
        # A discard starts on its first node. If that one does not answer, it may have started.
        may_have_started = discard.started_at or next(iter(states.values())) == "UNKNOWN"
        if not may_have_started or "CANCELLED" in states.values():
            continue
        for node, state in states.items():
            if state in _FAULT_BY_STATE and not any(_fills(d, discard, node) for d in discards):
                yield DiscardGap(discard, node, state)


def _states_by_node(discard: Discard) -> dict[str, str]:
    portions = discard.portions or {"": discard}
    states = {node: each.state if each else "UNKNOWN" for node, each in portions.items()}
    return states | dict.fromkeys(discard.nodes_left_out_of_draft, "LEFT_OUT")


def _fills(other: Discard, discard: Discard, node: str) -> bool:
    outer, inner = UnsentScope.of(other), UnsentScope.of(discard)
    return (
        _states_by_node(other).get(node) in {"RUNNING", "DONE"}
        and outer.since <= inner.since
        and outer.until >= inner.until
        and all(any(fnmatchcase(own, glob) for glob in outer.types) for own in inner.types)
    )


def _overlap(one: str, other: str) -> bool:
    if "*" in one and "*" in other:
        return one.startswith(other.partition("*")[0]) or other.startswith(one.partition("*")[0])
    return fnmatchcase(one, other) or fnmatchcase(other, one)
