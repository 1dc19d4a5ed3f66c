"""How many subscriptions a claim visits, given how many the previous claim needed."""

from datetime import UTC, datetime

import pytest

from fencepost.store.sending.leases import INITIAL_CLAIM_CURSOR, ClaimResult
from fencepost.worker.sending.claim import (
    MIN_SUBSCRIPTIONS_PER_CLAIM,
    SUBSCRIPTIONS_PER_CLAIM,
    next_claim_subscription_limit,
)


@pytest.mark.parametrize(
    ("needed", "visits"),
    [
        (None, SUBSCRIPTIONS_PER_CLAIM),
        (0, MIN_SUBSCRIPTIONS_PER_CLAIM),
        (1, MIN_SUBSCRIPTIONS_PER_CLAIM),
        (20, 40),
        (SUBSCRIPTIONS_PER_CLAIM, SUBSCRIPTIONS_PER_CLAIM),
    ],
)
def test_claim_visits_twice_the_subscriptions_that_the_last_claim_needed(
    needed: int | None, visits: int
) -> None:
    found = ClaimResult(
        (), datetime(2026, 12, 1, tzinfo=UTC), visited=SUBSCRIPTIONS_PER_CLAIM,
        cursor=INITIAL_CLAIM_CURSOR, kept_back={}, ready_in=None, due_in=None, needed=needed,
    )  # fmt: skip
    assert next_claim_subscription_limit(found) == visits
