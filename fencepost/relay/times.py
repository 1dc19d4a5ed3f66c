"""Converts a row's publishing time from the source's clock, which may be wrong, to ours.

An endpoint gets only events published after its creation, so a time that is too early could make it
miss an event. This module therefore makes three estimates and takes the latest.
"""

from typing import Final, NamedTuple

_ROW_AGE_CLAMP_SECONDS: Final = 10 * 365 * 86_400


class LocalAndSourceTime(NamedTuple):
    """One moment on our monotonic clock, and on the source's clock."""

    ours: float
    theirs: float


def estimate_insert_time(
    published_at: float, *, read: LocalAndSourceTime, caught_up: LocalAndSourceTime | None
) -> float:
    """Return when a row was inserted, on our monotonic clock.

    Args:
        published_at: the row's ``published_at``, on the source's clock.
        read: the time of the read that returned the row.
        caught_up: the time of the last read that emptied the backlog.
    """
    # This estimate is right unless the source's clock was adjusted after the row was written.
    estimate = read.ours - min(read.theirs - published_at, _ROW_AGE_CLAMP_SECONDS)
    if caught_up is not None:
        second_estimate = caught_up.ours + (published_at - caught_up.theirs)
        # caught_up is the last read that emptied the backlog. second_estimate is right unless the
        # source's clock was adjusted between that read and the row's insert.
        estimate = max(estimate, second_estimate)
    return min(estimate, read.ours)


def estimate_publish_time(
    published_at: float, *, read: LocalAndSourceTime, caught_up: LocalAndSourceTime | None
) -> float:
    """Return when a row was published: not before ``caught_up``, since it was committed later."""
    estimate = estimate_insert_time(published_at, read=read, caught_up=caught_up)
    if caught_up is not None:
        estimate = max(estimate, caught_up.ours)
    return min(estimate, read.ours)
