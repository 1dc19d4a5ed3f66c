"""When a row was published, by our clock, whatever the source's clock says.

An endpoint gets the events from its creation on, so a time that is too early could make it miss
one. Each of three estimates is right under some assumption, and the latest of them counts.
"""

from __future__ import annotations

from typing import Final, NamedTuple

_OLDEST_SECONDS: Final = 10 * 365 * 86_400


class Moment(NamedTuple):
    """One moment on our monotonic clock, and on the source's clock."""

    ours: float
    theirs: float


def published(stamp: float, *, read: Moment, caught_up: Moment | None) -> float:
    """Return a row's time on our clock.

    Args:
        stamp: its ``published_at``, on the source's clock.
        read: the read that returned it.
        caught_up: the last read that left no row behind.
    """
    # The source's clock may be wrong, but has not been set since.
    estimate = read.ours - min(read.theirs - stamp, _OLDEST_SECONDS)
    if caught_up is not None:
        set_since = caught_up.ours + (stamp - caught_up.theirs)
        # In any case, it was committed after that read.
        estimate = max(estimate, set_since, caught_up.ours)
    return min(estimate, read.ours)
