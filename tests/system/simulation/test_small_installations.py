"""In a small installation, a quiet customer's bad day loses nothing and needs no click.

``make model.small`` plays many histories, other ones each time. Here each episode is played once.
"""

import os

import pytest

from support import small_messages  # noqa: F401 - it adds its promises to the judge
from support.small_counts import find_wrong_counts
from support.small_histories import EPISODES, play
from support.small_judge import find_breaches

HISTORIES = int(os.environ.get("TEST_HISTORIES", len(EPISODES)))
FIRST_SEED = int(os.environ.get("TEST_SEED", "0"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + HISTORIES))
def test_history_of_a_small_installation_keeps_every_promise(new_small_world, seed):
    ledger = play(seed, new_small_world)
    if breaches := find_breaches(ledger):
        story = ledger.tell(breaches[0].endpoint, breaches[0].at)
        first_of_each = {each.promise: f"Untrue: {each}" for each in reversed(breaches)}
        pytest.fail("\n".join([story, *first_of_each.values()]), pytrace=False)
    assert list(find_wrong_counts(ledger)) == []
