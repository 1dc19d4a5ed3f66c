"""Lets the tenants of a source take turns, although its table has no index but the id.

Tenants with a backlog get a "track" of their own: a cursor that reads only their rows. The
main track skips those rows, and so reaches the table's end. A tenant is on one track at a time,
which keeps its order. A track ends when it has caught up. Rows without a tenant count as tenant "".
"""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass, field
from typing import Final

from fencepost.relay.cursor import OutboxCursor

MAX_SIDE_TRACKS: Final = 16
MAX_TENANTS_ON_SIDE_TRACKS: Final = 1000
_MIN_ROWS_OF_BUSY_TENANT: Final = 4
_MAIN_POLL_SECONDS: Final = 0.5  # while only side tracks have rows


@dataclass(slots=True, eq=False)
class Track:
    """A cursor, and whose rows it reads. The main track has no ``tenants``, and reads the rest.

    Attributes:
        behind_at: the last id that it has read, unless it has caught up.
    """

    cursor: OutboxCursor
    tenants: set[str] = field(default_factory=set)
    behind_at: int | None = None

    def adopt(self, tenants: set[str], source: Track) -> None:
        """Take over tenants from a track that was just read, and go back for their rows."""
        self.tenants |= tenants
        self.behind_at = min(self.cursor.next_read_lower_bound, source.cursor.next_read_lower_bound)
        self.cursor.continue_after(self.behind_at)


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
            return
        self.sides.remove(track)
        if track.behind_at is not None:
            self.sides.append(track)
        self._is_sides_turn = is_main_idle and now < self._main_read_at + _MAIN_POLL_SECONDS
        self._main_until = now + (now - began)

    def set_busy_tenants_aside(self, rows_by_tenant: Mapping[str, int]) -> bool:
        """Take the tenants with a backlog off the main track. Return whether there were any.

        If they are many, those with backlogs of a similar size share a track.
        """
        room = max(0, MAX_TENANTS_ON_SIDE_TRACKS - len(self.tenants_on_sides))
        largest = Counter(rows_by_tenant).most_common(room)
        busy = {tenant: rows for tenant, rows in largest if rows >= _MIN_ROWS_OF_BUSY_TENANT}
        is_crowded = len(busy) > (MAX_SIDE_TRACKS - len(self.sides)) // 2
        groups: dict[object, set[str]] = defaultdict(set)
        for tenant, rows in busy.items():
            groups[int(math.log(rows, 4)) if is_crowded else tenant].add(tenant)
        for tenants in groups.values():
            if not self._split(self.main, tenants):
                self.sides[-1].adopt(tenants, self.main)
        return bool(busy)

    def set_slow_tenant_aside(self, track: Track, tenant: str, *, until: float) -> None:
        """Move a tenant to its own track. The main track keeps its turn up to ``until``."""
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
        track.tenants -= tenants
        self.sides.append(Track(copy(track.cursor), tenants, track.behind_at))
        return True
