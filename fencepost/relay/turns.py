"""Lets the tenants of a source take turns, although its table has no index but the id.

Tenants that fill the batches get a "track" of their own: a cursor that reads only their rows. The
main track skips those rows, and so reaches the table's end. A tenant is on one track at a time,
which keeps its order. A track ends when it has caught up. Rows without a tenant count as tenant "".
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import Final

from fencepost.relay.cursor import OutboxCursor

MAX_SIDE_TRACKS: Final = 16
MAX_TENANTS_ON_SIDE_TRACKS: Final = 1000
_BATCHES_UNTIL_BUSY: Final = 0.25  # that one tenant's rows have filled
_MAIN_POLL_SECONDS: Final = 0.25  # while only side tracks have rows


@dataclass(slots=True, eq=False)
class Track:
    """A cursor, and whose rows it reads. The main track has no ``tenants``, and reads the rest.

    Attributes:
        behind_at: the last id that it has read, unless it has caught up.
        batches: how many batches each tenant has filled lately.
    """

    cursor: OutboxCursor
    tenants: set[str] = field(default_factory=set)
    behind_at: int | None = None
    batches: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))


class Turns:
    """Chooses the track of each read. The main track gets as much time as all others together."""

    def __init__(self) -> None:
        self.main = Track(OutboxCursor())
        self.sides: deque[Track] = deque()
        self._is_sides_turn = False
        self._main_read_at = -math.inf
        self._main_until = -math.inf

    @property
    def tenants_on_sides(self) -> list[str]:
        """The tenants that the main track skips."""
        return [tenant for track in self.sides for tenant in track.tenants]

    @property
    def next_track(self) -> Track:
        """The track to read now."""
        return self.sides[0] if self.sides and self._is_sides_turn else self.main

    def end_turn(self, track: Track, *, began: float, now: float) -> None:
        """Record that a track was read, and its ``behind_at`` set."""
        is_main_idle = self.main.behind_at is None
        if track is self.main:
            self._main_read_at = now
            self._is_sides_turn = is_main_idle or now >= self._main_until
            if is_main_idle:
                track.batches.clear()
            return
        self.sides.remove(track)
        if track.behind_at is not None:
            self.sides.append(track)
        self._is_sides_turn = is_main_idle and now < self._main_read_at + _MAIN_POLL_SECONDS
        self._main_until = now + (now - began)

    def set_busy_tenants_aside(self, track: Track, tenants: Sequence[str]) -> None:
        """Count a full batch by its rows' tenants, and give the busiest a track of their own."""
        for tenant, rows in Counter(tenants).items():
            track.batches[tenant] += rows / len(tenants)
        most = max(track.batches.values(), default=0)
        if most >= _BATCHES_UNTIL_BUSY:
            self._split(track, {each for each, count in track.batches.items() if count >= most / 2})
        if most >= _BATCHES_UNTIL_BUSY or len(track.batches) > 10 * MAX_TENANTS_ON_SIDE_TRACKS:
            track.batches.clear()

    def set_slow_tenant_aside(self, track: Track, tenant: str, *, until: float) -> None:
        """Give a tenant a track of its own, and the main track the time ``until``."""
        if self._split(track, {tenant}):
            self._is_sides_turn = False
            self._main_until = until

    def restart_from_beginning(self) -> None:
        """Read all tenants' rows on the main track again, from the table's beginning."""
        self.sides.clear()
        self.main.cursor.restart_from_beginning()

    def _split(self, track: Track, tenants: set[str]) -> bool:
        if tenants == track.tenants or len(self.sides) >= MAX_SIDE_TRACKS:
            return False
        if len(tenants.union(self.tenants_on_sides)) > MAX_TENANTS_ON_SIDE_TRACKS:
            return False
        track.tenants -= tenants
        track.batches.clear()
        self.sides.append(Track(copy(track.cursor), tenants, track.behind_at))
        return True
