"""In random histories of several weeks, counts, mail and buttons match an independent ledger.

``make model`` plays many histories, other ones each time. Here the first few are played.
"""

import ast
import os
import random
from collections import Counter
from pathlib import Path

import pytest

from support import (
    histories,
    judge,
    ledger,
    replay_ledger,
    small_judge,
    small_ledger,
    small_messages,
)
from support.people import WEIGHTS, People
from support.world import Receiver

HISTORIES = int(os.environ.get("TEST_HISTORIES", "14"))
FIRST_SEED = int(os.environ.get("TEST_SEED", "0"))
SHRINKS = os.environ.get("TEST_SHRINK") != "0"


@pytest.mark.slow
def test_counts_mail_and_buttons_match_the_ledger_in_random_histories(new_world):
    pairs = Counter()
    for played, seed in enumerate(range(FIRST_SEED, FIRST_SEED + HISTORIES), 1):
        history = histories.draw_history(seed)
        outcome = histories.play(history, new_world)
        if outcome.rule:
            shortest = histories.shrink(outcome, history, new_world) if SHRINKS else outcome
            pytest.fail(f"History {seed} fails, after {played} played:\n{shortest}")
        pairs += outcome.pairs
    print(f"\n{HISTORIES} histories from {FIRST_SEED}:\n{histories.format_pairs(pairs)}")
    if HISTORIES >= 14:
        common = {name for name, weight in WEIGHTS.items() if weight >= 7}
        assert common <= {first for first, _ in pairs}


@pytest.mark.slow
def test_resuming_and_removing_a_tenant_match_the_ledger(new_world):
    """The first histories have none of these actions."""
    steps = [
        *((action, slot) for slot in (0, 1) for action in ("add", "go_down", "publish")),
        *((action, 0) for action in ("pause_tenant", "publish", "resume_tenant", "remove")),
        ("remove_tenant", 1),
    ]
    history = [histories.Step(*step, seed) for seed, step in enumerate(steps)]
    outcome = histories.play(history, new_world)
    assert outcome.rule is None, str(outcome)
    assert outcome.done == history


@pytest.mark.slow
def test_a_plan_and_a_customers_own_limits_match_the_ledger(new_world):
    steps = [
        *((action, 0) for action in ("add", "set_own_pace", "publish", "turn_off")),
        *((action, 1) for action in ("add", "pause", "publish", "resume_on_a_plan_for_one")),
        ("resume_on_a_plan_for_one", 0),
        ("turn_off", 1),
        *((action, 0) for action in ("resume_on_a_plan_for_one", "publish")),
    ]
    history = [histories.Step(*step, seed) for seed, step in enumerate(steps)]
    outcome = histories.play(history, new_world)
    assert outcome.rule is None, str(outcome)
    assert outcome.done == history


@pytest.mark.slow
def test_long_outage_dead_letters_only_events_that_waited_three_days(new_world):
    """Few of the first histories leave an endpoint down for this long."""
    rng = random.Random(0)
    with new_world() as world:
        people = People(world)
        people.add_endpoint(0, "plain")
        shop = people.slots[0]
        people.act("go_down", 0, rng)
        world.pass_time(2 * 86400)
        people.publish(shop, rng, 8)
        world.tick()  # too soon for another probe
        world.pass_time(26 * 3600)
        assert world.ledger.is_probed(shop)
        people.act("repair_receiver", 0, rng)
        world.pass_time(61)
        world.judge.check_states()
        world.judge.check_incident(shop, world.judge.incidents[shop][0], as_customer=False)
        states = [owed.state for owed in shop.owed.values()]
        assert states[:13] == ["dead"] * 5 + ["arrived"] * 8


@pytest.mark.slow
def test_endpoint_with_bad_events_is_down_only_after_15_minutes(new_world):
    """Random histories rarely begin an outage just after a success beside bad events."""
    rng = random.Random(0)
    with new_world() as world:
        people = People(world)
        people.add_endpoint(0, "plain")
        shop = people.slots[0]

        def publish_and_wait(seconds):
            people.publish(shop, rng, 12)
            world.send()
            world.pass_time(seconds)

        world.receivers[shop] = Receiver("fails on totals over 250")
        for _ in range(2):
            publish_and_wait(35)
        world.receivers[shop] = Receiver("answers 503")
        for _ in range(4):
            publish_and_wait(180)
        assert all(owed.was_sent for owed in shop.owed.values())
        for _ in range(3):
            publish_and_wait(180)
        assert not all(owed.was_sent for owed in shop.owed.values())


@pytest.mark.parametrize(
    "module", [ledger, replay_ledger, judge, small_ledger, small_judge, small_messages]
)
def test_ledger_and_judge_import_no_product_code(module):
    imported = {
        getattr(node, "module", None) or node.names[0].name
        for node in ast.walk(ast.parse(Path(module.__file__).read_text()))
        if isinstance(node, ast.Import | ast.ImportFrom)
    }
    assert {name for name in imported if name.startswith(("fencepost", "support", "psycopg"))} <= {
        "support.ledger",
        "support.small_ledger",
        "support.small_judge",
    }


def test_failing_history_shrinks_to_the_steps_that_cause_the_failure(monkeypatch):
    history = histories.draw_history(0)
    needed = [history[0], history[7], history[20]]

    def play(steps, _):
        return histories.Outcome(done=steps, rule="broken" if set(needed) <= set(steps) else None)

    monkeypatch.setattr(histories, "play", play)
    assert histories.shrink(play(history, None), history, None).done == needed
