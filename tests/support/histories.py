"""Seeded random histories of user actions, run in a ``World``. A failing history is shrunk."""

import random
import traceback
from collections import Counter
from dataclasses import dataclass, field
from itertools import combinations
from typing import NamedTuple

from support.ledger import UntrueError
from support.people import TENANT_OF_SLOT, WEIGHTS, People

STEPS = 30
LONG_REPLAYS = 0.25
"""The share of histories that have one. It is the costliest action."""
_SLOTS = range(len(TENANT_OF_SLOT))


class Step(NamedTuple):
    """An action on the endpoint in a slot. If ``is_hasty``, no job runs before the next step."""

    action: str
    slot: int
    seed: int
    is_hasty: bool = False


@dataclass
class Outcome:
    story: list[str] = field(default_factory=list)
    done: list[Step] = field(default_factory=list)
    rule: str | None = None
    error: str = ""

    @property
    def pairs(self):
        """The ordered pairs of actions that were applied to the same endpoint or tenant."""
        return Counter(
            {
                (first.action, second.action)
                for first, second in combinations(self.done, 2)
                if "wait" in {first.action, second.action}
                or TENANT_OF_SLOT[first.slot] == TENANT_OF_SLOT[second.slot]
            }
        )

    def __str__(self):
        lines = [f"{number:>3}. {line}" for number, line in enumerate(self.story, 1)]
        return "\n".join([*lines, f"Untrue: {self.error}"])


def draw_history(seed):
    """Draw steps, mostly for one endpoint. Omitting some actions makes rare pairs likelier."""
    rng = random.Random(seed)
    slots = rng.sample(_SLOTS, rng.choice([1, 2, 3]))
    weights = {
        name: weight if weight >= 7 else weight * rng.choice([0, 1, 3])
        for name, weight in WEIGHTS.items()
        if weight
    }
    actions = rng.choices(list(weights), list(weights.values()), k=STEPS)
    added = [Step("add", slot, rng.randrange(2**32)) for slot in slots]
    steps = [
        Step(name, rng.choice([slots[0]] * 4 + slots), rng.randrange(2**32), rng.random() < 0.1)
        for name in actions
    ]
    steering = ["stop_replay", "resume_replay", "stop_replay", "resume_replay"]
    if rng.random() < LONG_REPLAYS:
        steering[0] = "replay_and_stop"
    places = sorted(rng.sample(range(STEPS), len(steering)))
    for place, name in reversed([*zip(places, steering, strict=True)]):
        steps.insert(place + 1, Step(name, slots[0], rng.randrange(2**32)))
    return added + steps


def play(history, new_world):
    """Play a history, with the judge after each step. ``new_world`` is a context manager."""
    outcome = Outcome()
    with new_world() as world:
        try:
            _play(history, world, outcome)
        except UntrueError as error:
            outcome.rule, outcome.error = error.rule, str(error)
        except Exception as error:  # noqa: BLE001 - reported in the outcome
            outcome.rule, outcome.error = type(error).__name__, traceback.format_exc()
    return outcome


def _play(history, world, outcome):
    people = People(world)
    for step in history:
        rng = random.Random(step.seed)
        outcome.story.append(f"Somebody begins to {step.action}.")
        endpoint = people.slots.get(step.slot)
        told = people.act(step.action, step.slot, rng)
        if told is None:
            outcome.story.pop()
            continue
        outcome.story[-1] = told
        outcome.done.append(step)
        if step.is_hasty or step.action == "add":
            world.send()
            world.judge.follow_retention()
            continue
        if step.action != "wait":
            world.tick()
        _judge(world, [endpoint] if endpoint else [], rng)
    outcome.story.append("Time passes: half an hour.")
    world.pass_time(35 * 60)
    _judge(world, world.ledger.endpoints, random.Random(0), is_last=True)
    world.check_engine()


def _judge(world, endpoints, rng, *, is_last=False):
    judge = world.judge
    judge.check_states()
    judge.check_messages()
    for endpoint in endpoints:
        if incidents := judge.incidents.get(endpoint):
            for incident in incidents[:3] if is_last else [rng.choice([incidents[0], *incidents])]:
                judge.check_incident(endpoint, incident, as_customer=rng.random() < 0.5)
        if endpoint in judge.incidents and (is_last or rng.random() < 0.15):
            judge.check_pages(endpoint)
    if is_last:
        judge.check_overview()
        world.replays.check_that_they_end()


def shrink(outcome, history, new_world):
    """Leave out steps for as long as the same rule breaks, and return the shortest story."""
    size = len(history) // 2
    while size:
        for start in reversed(range(0, len(history), size)):
            shorter = history[:start] + history[start + size :]
            if (tried := play(shorter, new_world)).rule == outcome.rule:
                history, outcome = shorter, tried
        size //= 2
    return outcome


def format_pairs(pairs):
    """Return a table of the histories in which a row's action came before a column's."""
    width = max(map(len, WEIGHTS)) + 4
    lines = [" " * width + "".join(f"{number:>5}" for number in range(1, len(WEIGHTS) + 1))]
    for number, first in enumerate(WEIGHTS, 1):
        cells = "".join(f"{pairs[first, second]:>5}" for second in WEIGHTS)
        lines.append(f"{number:>2} {first}".ljust(width) + cells)
    return "\n".join(lines)
