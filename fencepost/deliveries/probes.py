"""Chooses the delivery with which an endpoint that is down is probed."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final, NamedTuple

PROBE_INTERVAL: Final = timedelta(minutes=1)

_MAX_REMEMBERED_GROUPS: Final = 200
_GOLDEN_RATIO: Final = 0.618034  # its multiples spread evenly, however few they are


class ProbeGroup(NamedTuple):
    """An endpoint's tried or untried deliveries of one type, and how many probes they supplied."""

    event_type: str
    is_tried: bool
    turns: int = 0

    @property
    def fraction(self) -> float:
        """Where its latest probe lies among them: 0 is the newest, and 1 the oldest."""
        if self.is_tried:
            return 1.0
        # Every second one is the newest, since a run of bad events is most likely to be over there.
        return 0.0 if self.turns % 2 else self.turns / 2 * _GOLDEN_RATIO % 1


def add_next_probe(history: Sequence[ProbeGroup], due: Sequence[ProbeGroup]) -> list[ProbeGroup]:
    """Return the history of probes with the group of the next one last.

    A receiver may fail every first attempt, or one type. So tried and untried deliveries alternate,
    and types take turns, beginning with those that have not failed.
    """
    wants_tried = not (history and history[-1].is_tried)
    last_of_group = {each[:2]: n for n, each in enumerate(history)}
    last_of_type = {each.event_type: n for n, each in enumerate(history)}
    failed_types = {each.event_type for each in due if each.is_tried}
    chosen = min(
        due,
        key=lambda each: (
            each.is_tried != wants_tried,
            last_of_group.get(each[:2], -1),
            last_of_type.get(each.event_type, -1),
            each.event_type in failed_types,
        ),
    )
    turns = 1 + sum(each.turns for each in history if each[:2] == chosen[:2])
    others = [each for each in history[-_MAX_REMEMBERED_GROUPS:] if each[:2] != chosen[:2]]
    return [*others, chosen._replace(turns=turns)]
