"""Over two months, the counts and the application's events agree with what receivers got.

``make model.months`` plays more histories, other ones each time.
"""

import os

import pytest

from support.small_application import find_untruths
from support.small_counts import find_wrong_counts
from support.small_ledger import format_time
from support.small_months import play_months

HISTORIES = int(os.environ.get("TEST_HISTORIES", "1"))
FIRST_SEED = int(os.environ.get("TEST_SEED", "0"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + HISTORIES))
def test_counts_and_the_applications_events_are_true_for_two_months(new_small_world, seed):
    ledger = play_months(seed, new_small_world)
    if breaches := sorted([*find_wrong_counts(ledger), *find_untruths(ledger)]):
        story = [line for line in ledger.story if line[0] <= breaches[0][0]]
        lines = [*story, *((at, f"Untrue: {details}") for at, details in breaches[:20])]
        pytest.fail("\n".join(f"{format_time(at)} {words}" for at, words in lines), pytrace=False)
