"""How many subscriptions a claim looks at, by what the one before it needed."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from fencepost.store.sending.leases import FIRST, Claims
from fencepost.worker.claim import MIN_VISITS, VISITS, visits_after


@pytest.mark.parametrize(
    ("needed", "visits"),
    [(None, VISITS), (0, MIN_VISITS), (1, MIN_VISITS), (20, 40), (VISITS, VISITS)],
)
def test_a_claim_looks_at_twice_as_many_as_filled_all_slots_before(
    needed: int | None, visits: int
) -> None:
    found = Claims(
        (), datetime(2026, 12, 1, tzinfo=UTC), visited=VISITS, cursor=FIRST,
        kept_back={}, ready_in=None, due_in=None, needed=needed,
    )  # fmt: skip
    assert visits_after(found) == visits
