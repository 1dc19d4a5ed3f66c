"""Divides a worker's budget of connections among its purposes."""

from collections import Counter
from typing import Final

from fencepost.store.connection_budget import worker_budget

_PURPOSES: Final = (
    *("heartbeat", "fanout", "send", "upkeep"),  # a worker keeps one of each open
    *("send", "upkeep", "rebuild", "send", "relay"),
    *("upkeep", "relay", "relay"),  # heavy jobs and alerts take long, which leaves one for the rest
)
"""What each further connection is for. Claims and outcomes share those for sending."""


def divide_budget(limit: int) -> Counter[str]:
    """Return the connections for each purpose, on a database with this limit."""
    return Counter(_PURPOSES[: worker_budget(limit)])
