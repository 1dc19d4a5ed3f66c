"""In a small installation, a quiet customer's bad day loses nothing and needs no click.

``make model.small`` plays many histories, other ones each time. Here each episode is played once.
"""

from __future__ import annotations

import os
from contextlib import closing, contextmanager

import pytest

from support.small_histories import EPISODES, play
from support.small_judge import find_breaches
from support.small_world import SmallWorld

HISTORIES = int(os.environ.get("TEST_HISTORIES", len(EPISODES)))
FIRST_SEED = int(os.environ.get("TEST_SEED", "0"))


@pytest.fixture
def new_world(fresh_database, settings, endpoint_keyring, monkeypatch):
    monkeypatch.setattr("fencepost.worker.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0)

    @contextmanager
    def make(**options):
        with (
            fresh_database() as url,
            closing(SmallWorld(url, settings, endpoint_keyring, **options)) as world,
        ):
            yield world

    return make


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + HISTORIES))
def test_history_of_a_small_installation_keeps_every_promise(new_world, seed):
    ledger = play(seed, new_world)
    if breaches := find_breaches(ledger):
        story = ledger.tell(breaches[0].endpoint, breaches[0].at)
        first_of_each = {each.promise: f"Untrue: {each}" for each in reversed(breaches)}
        pytest.fail("\n".join([story, *first_of_each.values()]), pytrace=False)
