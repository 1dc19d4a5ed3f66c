"""How the readers of one outbox table recognise each other.

A relay wears a badge as its ``application_name``, which every login can see and which PgBouncer
restores for each statement. Every few seconds it reads the source's clock, then checks its lease,
and only then puts that time on its badge. So a badge with a time after our own lease began proves
a second lease: no predecessor can make one, wherever it was frozen. The later reader gives way.

A reader without a visible badge shows in the table's statistics. Those are only a hint, since they
also count changes that were rolled back. They need ``track_counts`` and a table rather than a view,
and they miss ``TRUNCATE`` and whatever happens while the relay is not connected.
"""

import math
import re
from collections import deque
from typing import Final, NamedTuple

BADGE_SECONDS: Final = 10.0
"""A badge that is not renewed for this long is taken for a dead reader's."""
SENIORITY_SECONDS: Final = 600.0
"""Seniority outlasts a deploy. It lapses, so that an abandoned reader cannot oust its successor."""
SHARED_TABLE_PROBLEM: Final = (
    "something else has recently relayed its table or deleted its rows, so events may be missing"
    " here"
)
_BADGE_PATTERN: Final = re.compile("fencepost relay" + " ([0-9a-f]+)" * 4)
# An idle backend reports its statistics after ten seconds.
_STATISTICS_DELAY_SECONDS: Final = 12.0


class Badge(NamedTuple):
    """Sorts by seniority. Times are milliseconds on the source's clock.

    Attributes:
        since: when the reader began on this table.
        reader: stands for one source in one run of one Fencepost database. A copy's differs.
        table: the table's OID.
        alive_at: a time after which the reader still had its lease.
    """

    since: int
    reader: int
    table: int
    alive_at: int

    def __str__(self) -> str:
        """Return the ``application_name``, which fits in PostgreSQL's 63 bytes."""
        return "fencepost relay " + " ".join(f"{part:x}" for part in self)

    def seconds_left(self, now: int) -> float:
        """Return how much longer the badge is valid."""
        return BADGE_SECONDS - (now - self.alive_at) / 1000


def parse_badge(name: str) -> Badge | None:
    """Return the badge that an ``application_name`` is, if any."""
    match = _BADGE_PATTERN.fullmatch(name)
    return Badge(*(int(part, 16) for part in match.groups())) if match else None


class ChangeTally:
    """Compares a table's count of deleted or updated rows with one connection's own count.

    The table's count is late. So the others' share is at least that count less ours of now, and at
    most that count less ours of a while ago. It has grown once it exceeds an earlier maximum.
    """

    def __init__(self, *, excused: int = 0) -> None:
        self._excused = excused
        self._recent: deque[tuple[float, int]] = deque()
        self.ceiling = math.inf

    def shows_others(
        self, *, total: int, ours: int, now: float, busy_since: float = math.inf
    ) -> bool:
        """Note both counts, and return whether others have changed more rows."""
        has_grown = total - ours > self.ceiling
        if has_grown:
            self.ceiling = math.inf
            self._excused -= 1
        self._recent.append((now, ours))
        while self._recent[0][0] <= min(now, busy_since) - _STATISTICS_DELAY_SECONDS:
            self.ceiling = min(self.ceiling, total - self._recent.popleft()[1])
        return has_grown and self._excused < 0
