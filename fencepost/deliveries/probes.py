"""Chooses the delivery with which an endpoint that is down is probed."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Final, NamedTuple
from uuid import UUID

PROBE_INTERVAL: Final = timedelta(minutes=1)

_MAX_REMEMBERED_GROUPS: Final = 200
_TURNS_PER_OLDEST_UNTRIED: Final = 3


class ProbeCandidates(NamedTuple):
    """An endpoint's due deliveries of one type that have been tried, or that have not."""

    event_type: str
    is_tried: bool
    oldest_id: UUID
    newest_id: UUID


class ProbedGroup(NamedTuple):
    """How many probes such a group has supplied."""

    event_type: str
    is_tried: bool
    turns: int


def choose_probe(
    candidates: Sequence[ProbeCandidates], history: Sequence[ProbedGroup]
) -> tuple[UUID, list[ProbedGroup]]:
    """Return the next probe, and the history with its group last.

    A receiver may fail every first attempt, one type, or a run of bad events. So tried and untried
    deliveries alternate, types take turns, and an untried probe is usually the newest event.
    """
    wants_tried = not (history and history[-1].is_tried)
    last_of_group = {each[:2]: n for n, each in enumerate(history)}
    last_of_type = {each.event_type: n for n, each in enumerate(history)}
    chosen = min(
        candidates,
        key=lambda each: (
            each.is_tried != wants_tried,
            last_of_group.get(each[:2], -1),
            last_of_type.get(each.event_type, -1),
        ),
    )
    turns = 1 + sum(each.turns for each in history if each[:2] == chosen[:2])
    takes_oldest = chosen.is_tried or turns % _TURNS_PER_OLDEST_UNTRIED == 0
    others = [each for each in history[-_MAX_REMEMBERED_GROUPS:] if each[:2] != chosen[:2]]
    probe_id = chosen.oldest_id if takes_oldest else chosen.newest_id
    return probe_id, [*others, ProbedGroup(chosen.event_type, chosen.is_tried, turns)]
