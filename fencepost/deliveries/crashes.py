"""What becomes of a delivery whose lease expired.

An expiry costs no attempt. Most crashes have nothing to do with the deliveries that the worker
held, so a delivery is delayed, and finally dead-lettered, only after many crashes in a row.
"""

from datetime import timedelta
from random import Random
from typing import Final

from fencepost.deliveries.retry import RETRY_PRESETS, RetryPolicy

EXPIRIES_UNTIL_SUSPECT: Final = 2
"""After this many expired leases in a row, a delivery is claimed in a group of suspects."""

EXPIRIES_UNTIL_CLAIMED_ALONE: Final = 8
"""Each expired lease halves a suspect's group. After this many, the suspect is claimed alone."""

MAX_SUSPECTS_PER_CLAIM: Final = 2 ** (EXPIRIES_UNTIL_CLAIMED_ALONE - EXPIRIES_UNTIL_SUSPECT)

MAX_CRASHES_BEFORE_BACKOFF: Final = 5
"""For up to this many worker crashes in a row, a delivery is retried without delay."""

MIN_STEPS_AFTER_CRASHES: Final = 5
"""Further crashes get at least this many delays, however few attempts the delivery has."""

MAX_EXPIRIES_BEFORE_BACKOFF: Final = 20
"""For up to this many expired leases in a row, crash or not, a delivery is retried at once."""


def backoff_after_lease_expiry(
    policy: RetryPolicy, *, expiries: int, crashes: int, random: Random
) -> timedelta | None:
    """Return how long a delivery waits after its lease expired, or None to dead-letter it.

    ``expiries`` counts the leases that expired since its last outcome, and ``crashes`` those whose
    workers never reported back. Beyond ``MAX_CRASHES_BEFORE_BACKOFF`` or
    ``MAX_EXPIRIES_BEFORE_BACKOFF``, the waits follow the retry schedule from its start. Only
    crashes can exhaust the schedule, and never in fewer than ``MIN_STEPS_AFTER_CRASHES``.
    """
    if _is_retry_schedule_used_up(policy, crashes - MAX_CRASHES_BEFORE_BACKOFF):
        return None
    step = max(crashes - MAX_CRASHES_BEFORE_BACKOFF, expiries - MAX_EXPIRIES_BEFORE_BACKOFF)
    return policy.delay_with_jitter(step, random) if step > 0 else timedelta()


def _is_retry_schedule_used_up(policy: RetryPolicy, step: int) -> bool:
    """Return whether the retry schedule is used up, by its planned delays, not by elapsed time."""
    attempts = policy.max_attempts
    if policy.preset is not None:  # short delays give it more attempts, but no more crashes
        attempts = min(attempts, RETRY_PRESETS[policy.preset].max_attempts)
    if step > max(attempts, MIN_STEPS_AFTER_CRASHES):
        return True
    if policy.horizon is None:
        return False
    planned = sum(map(policy.delay_before_jitter, range(1, step)), timedelta())
    return planned * policy.jitter_range[0] > policy.horizon
