"""What becomes of a delivery whose lease expired.

It loses no attempt. Most crashes have nothing to do with the deliveries that the worker held, so
only one that is in many crashes in a row is slowed down, and in the end given up.
"""

from __future__ import annotations

from datetime import timedelta
from random import Random
from typing import Final

from fencepost.deliveries.retry import DEFAULT_MAX_ATTEMPTS, PRESETS, RetryPolicy

SUSPECT_FROM: Final = 2
"""Expiries in a row that make a delivery a suspect. A worker takes one group of them at a time."""

ALONE_FROM: Final = 8
"""Expiries in a row after which a suspect's group, which halves with each, is only itself."""

MAX_GROUP_SIZE: Final = 2 ** (ALONE_FROM - SUSPECT_FROM)

FREE_CRASHES: Final = 5
"""Crashes in a row after which a delivery is still due at once."""

FREE_EXPIRIES: Final = 20
"""The same for all expired leases, including those of workers that turned out to be alive."""


def wait_after_expiry(
    policy: RetryPolicy, *, expiries: int, crashes: int, random: Random
) -> timedelta | None:
    """Return how long a delivery waits after its lease expired, or None if it is given up.

    ``expiries`` counts the leases that expired since its last outcome, and ``crashes`` those whose
    workers were never heard of again. Beyond the free ones, they go through the retry schedule from
    its start. Only crashes can end it, and not sooner than they would end a default schedule.
    """
    if _is_over(policy, crashes - FREE_CRASHES):
        return None
    step = max(crashes - FREE_CRASHES, expiries - FREE_EXPIRIES)
    return policy.delay(step, random) if step > 0 else timedelta()


def _is_over(policy: RetryPolicy, step: int) -> bool:
    """Add up the delays instead of reading the clock, since time without workers does not count."""
    if step > max(policy.max_attempts, DEFAULT_MAX_ATTEMPTS):
        return True
    horizon = None if policy.preset is None else PRESETS[policy.preset].horizon
    if horizon is None:
        return False
    return sum(map(policy.step, range(1, step)), timedelta()) * policy.jitter[0] > horizon
