"""What becomes of a delivery whose lease expired.

An expiry costs no attempt. Most crashes have nothing to do with the deliveries that the worker
held, so a delivery is delayed, and finally dead-lettered, only after many crashes in a row.
"""

from __future__ import annotations

from datetime import timedelta
from random import Random
from typing import Final

from fencepost.deliveries.retry import DEFAULT_MAX_ATTEMPTS, RETRY_PRESETS, RetryPolicy

EXPIRIES_UNTIL_SUSPECT: Final = 2
"""After this many expired leases in a row, a delivery is claimed in a group of suspects."""

EXPIRIES_UNTIL_CLAIMED_ALONE: Final = 8
"""Each expired lease halves a suspect's group. After this many, the suspect is claimed alone."""

MAX_SUSPECTS_PER_CLAIM: Final = 2 ** (EXPIRIES_UNTIL_CLAIMED_ALONE - EXPIRIES_UNTIL_SUSPECT)

CRASHES_WITHOUT_BACKOFF: Final = 5
"""For up to this many worker crashes in a row, a delivery is retried without delay."""

EXPIRIES_WITHOUT_BACKOFF: Final = 20
"""For up to this many expired leases in a row, crash or not, a delivery is retried at once."""


def wait_after_lease_expiry(
    policy: RetryPolicy, *, expiries: int, crashes: int, random: Random
) -> timedelta | None:
    """Return how long a delivery waits after its lease expired, or None to dead-letter it.

    ``expiries`` counts the leases that expired since its last outcome, and ``crashes`` those whose
    workers never reported back. Beyond ``CRASHES_WITHOUT_BACKOFF`` or ``EXPIRIES_WITHOUT_BACKOFF``,
    the waits follow the retry schedule from its start. Only crashes can exhaust the schedule, and
    never in fewer steps than a default schedule has.
    """
    if _is_schedule_exhausted(policy, crashes - CRASHES_WITHOUT_BACKOFF):
        return None
    step = max(crashes - CRASHES_WITHOUT_BACKOFF, expiries - EXPIRIES_WITHOUT_BACKOFF)
    return policy.delay(step, random) if step > 0 else timedelta()


def _is_schedule_exhausted(policy: RetryPolicy, step: int) -> bool:
    """Return whether the retry schedule is used up, by its planned delays, not by elapsed time."""
    if step > max(policy.max_attempts, DEFAULT_MAX_ATTEMPTS):
        return True
    horizon = None if policy.preset is None else RETRY_PRESETS[policy.preset].horizon
    if horizon is None:
        return False
    return (
        sum(map(policy.delay_before_jitter, range(1, step)), timedelta()) * policy.jitter_range[0]
        > horizon
    )
