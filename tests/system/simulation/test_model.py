"""Hypothesis interleaves worker steps, operator actions and faults. Every invariant must hold.

``make model`` runs many random sequences, and shrinks one that fails.
By default, a scripted sequence and a few drawn ones run.
"""

import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from typing import Any, ClassVar

import hypothesis
import pytest
from hypothesis import HealthCheck, Phase
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from conftest import MakeSettings
from fencepost.deliveries.states import Fact, State
from fencepost.encryption.keyring import Keyring
from fencepost.models import AttemptResult, ErrorClass
from fencepost.store.installation.environment import accept_environment
from support import simulation as acts
from support.simulation import FAULTS, LEASE, STATEMENTS, Fault, Simulation

STORIES = int(os.environ.get("TEST_MODEL", "0"))

WHO = st.integers(0, 1)
REPLIES = (
    *[AttemptResult(200)] * 4,
    *[AttemptResult(503)] * 3,
    AttemptResult(429, headers=(("Retry-After", "60"),)),
    AttemptResult(422),
    AttemptResult(410),
    AttemptResult(None, ErrorClass.TIMEOUT),
    AttemptResult(None, ErrorClass.LOCAL_ERROR, "no file descriptors"),
)

ALWAYS = {
    *("go on", "work", "fault", "stall", "answer", "act", "act hold", "act release"),
    *State, *Fact, "dead: subscription_removed", "dead: schema_mismatch", "refused: DELIVERED",
} - {Fact.RELEASED}  # fmt: skip
IN_MANY = {
    *(f"fault at {name}: {fault}" for name in STATEMENTS for fault in FAULTS),
    *(f"stall at {name}" for name in STATEMENTS),
    *(f"answer {reply.status or reply.error}" for reply in REPLIES),
    *(f"act {act.__name__}" for act in acts.ACTS),
    *("dead: budget_spent", "dead: not_retryable"),
    *(Fact.RELEASED, "refused: ATTEMPTED", "refused: RETRIED", "refused: DLQ"),
}
"""The cases that a long run must cover, so that it cannot pass by doing little."""


class Story(RuleBasedStateMachine):
    """One sequence of steps. ``seen`` counts the cases covered by all sequences."""

    begin: ClassVar[Callable[[], AbstractContextManager[Simulation]]]
    seen: ClassVar[Counter[str]] = Counter()

    def __init__(self) -> None:
        super().__init__()
        self._open = ExitStack()
        self.simulation = self._open.enter_context(type(self).begin())
        self.simulation.publish(2)

    def _note(self, what: str, more: str = "", *, happened: bool = True) -> None:
        self.seen.update({what: int(happened), f"{what}{more}": int(happened)})

    @rule(events=st.integers(0, 2), seconds=st.sampled_from([0, 1, 11, LEASE + 1, 120, 4000]))
    def go_on(self, events: int, seconds: float) -> None:
        self.simulation.publish(events)
        self.simulation.wait(seconds)
        self._note("go on")

    @rule(who=WHO, which=st.integers(0, 3), replies=st.lists(st.sampled_from(REPLIES), max_size=6))
    def work(self, who: int, which: int, replies: list[AttemptResult]) -> None:
        self.simulation.work(self.simulation.workers[who])
        self._note("work")
        for reply in replies:
            happened = self.simulation.answer(which, reply)
            self._note("answer", f" {reply.status or reply.error}", happened=happened)

    @rule(who=WHO, name=st.sampled_from(sorted(STATEMENTS)), fault=st.sampled_from(FAULTS))
    def fail(self, who: int, name: str, fault: Fault) -> None:
        happened = self.simulation.fail(who, name, fault)
        self._note("fault", f" at {name}: {fault}", happened=happened)

    @rule(
        who=WHO,
        name=st.sampled_from(sorted(STATEMENTS)),
        seconds=st.sampled_from([1, LEASE + 1]),
        act=st.sampled_from(acts.ACTS),
    )
    def stall(self, who: int, name: str, seconds: float, act: acts.Act) -> None:
        def meanwhile() -> None:
            self.simulation.wait(seconds)
            self.act(act, who)
            self.simulation.work(self.simulation.workers[1 - who])

        happened = self.simulation.stall(who, name, meanwhile)
        self._note("stall", f" at {name}", happened=happened)

    @rule(act=st.sampled_from(acts.ACTS), which=st.integers(0, 5))
    def act(self, act: acts.Act, which: int) -> None:
        self._note("act", f" {act.__name__}", happened=acts.do(self.simulation, act, which))

    @rule(which=st.integers(0, 5), is_steered=st.booleans())
    def begin_replay(self, which: int, *, is_steered: bool) -> None:
        """Only deliveries that were handed over, and are not claimed yet, can be withdrawn."""
        self.act(acts.replay_many, which)
        self.simulation.feed_replays()
        if is_steered:
            self.act(acts.steer_replay, which)
            self.simulation.feed_replays()

    @invariant()
    def holds(self) -> None:
        self.simulation.check()

    def teardown(self) -> None:
        with self._open:
            if sys.exc_info()[0] is None:
                self.simulation.calm_down()
                self.simulation.check()
                self.seen.update(self.simulation.told())


@pytest.fixture
def stories(
    fresh_database: Callable[[], AbstractContextManager[str]],
    settings: MakeSettings,
    endpoint_keyring: Keyring,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0
    )  # no other thread queues outcomes, so do not wait for any

    @contextmanager
    def begin() -> Iterator[Simulation]:
        with (
            fresh_database() as url,
            closing(Simulation(url, settings, endpoint_keyring)) as simulation,
        ):
            yield simulation

    Story.begin = begin
    Story.seen.clear()


@pytest.mark.slow
@pytest.mark.usefixtures("stories")
def test_invariants_hold_in_a_scripted_sequence_with_every_common_case() -> None:
    """Hypothesis draws other sequences whenever the code changes, so a few may miss a case."""
    story = Story()
    steps = [
        (story.work, 0, 0, [AttemptResult(200)] * 4),
        (story.go_on, 0, LEASE + 1),
        (story.work, 1, 0, []),
        (story.go_on, 0, LEASE + 1),
        (story.work, 1, 0, [AttemptResult(422)] * 4),
        (story.work, 0, 0, []),
        (story.work, 1, 0, []),
        *[(story.act, act, which) for act in (acts.replay, acts.discard) for which in (0, 1)],
        (story.act, acts.replay_many, 2),
        (story.simulation.feed_replays,),
        (story.go_on, 0, 11),
        (story.act, acts.steer_replay, 0),
        (story.act, acts.steer_replay, 1),
        (story.act, acts.hold, 0),
        (story.fail, 0, "fanout", "lost"),
        (story.act, acts.remove, 0),
        (story.stall, 1, "fanout", 1, acts.release),
        (story.act, acts.add_under_fast_clock, 0),
        (story.act, acts.publish_mismatch, 0),
        (story.go_on, 1, 1),
        (story.act, acts.burst, 0),
        (story.stall, 0, "fanout", 1, acts.burst),
        (story.act, acts.burst, 2),
        (story.fail, 1, "fanout", "crash"),
    ]
    try:
        for step, *arguments in steps:
            step(*arguments)
            story.holds()
    finally:
        story.teardown()
    assert ALWAYS - (+Story.seen).keys() == set()


@pytest.mark.slow
@pytest.mark.usefixtures("stories")
def test_invariants_hold_for_any_order_of_steps_faults_and_operator_actions() -> None:
    how: dict[str, Any] = {"max_examples": 8, "derandomize": True, "phases": [Phase.generate]}
    run_state_machine_as_test(
        Story,
        settings=hypothesis.settings(
            **({"max_examples": STORIES, "derandomize": False} if STORIES else how),
            database=None,
            deadline=None,
            stateful_step_count=40,
            suppress_health_check=list(HealthCheck),
        ),
    )
    print("\n".join(f"{count:>7}  {what}" for what, count in sorted(Story.seen.items())))
    expected = ALWAYS | IN_MANY if STORIES else set(State) - {State.DLQ}
    assert expected - (+Story.seen).keys() == set()


@pytest.mark.slow
def test_hold_stops_deliveries_that_a_worker_has_just_claimed(
    fresh_database, settings, endpoint_keyring, monkeypatch
):
    """The default sequences seldom start a hold right after a claim."""
    monkeypatch.setattr("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0)
    with (
        fresh_database() as url,
        closing(Simulation(url, settings, endpoint_keyring)) as simulation,
    ):
        simulation.publish(2)
        assert simulation.stall(0, "claim", lambda: acts.do(simulation, acts.hold, 0))
        simulation.check()
        simulation.calm_down()
        assert len(simulation.witness.requests) == 4


@pytest.mark.slow
@pytest.mark.usefixtures("stories")
@pytest.mark.parametrize(("name", "events"), [("claim", 2), ("successor", 0)])
def test_stopping_worker_releases_the_leases_of_a_claim_whose_reply_was_lost(name, events):
    with Story.begin() as simulation:
        simulation.publish(events)
        simulation.wait(120)
        assert simulation.fail(0, name, "lost")
        acts.restart(simulation, 0)
        simulation.check()
        simulation.send_all_that_is_due(lambda _: AttemptResult(200))
        assert len(simulation.witness.requests) == 4


@pytest.mark.slow
@pytest.mark.usefixtures("stories")
def test_a_restore_under_running_workers_delays_every_request_until_it_is_confirmed():
    with Story.begin() as simulation:
        simulation.publish(2)
        simulation.send_all_that_is_due(lambda _: AttemptResult(503))
        sent = len(simulation.witness.requests)
        simulation.publish(2)
        simulation.root.execute(
            "SET check_function_bodies = off; REFRESH MATERIALIZED VIEW webhook_origin"
        )  # as a dump does

        for is_noticed in (False, True):
            simulation.wait(LEASE / 4)
            if is_noticed:
                simulation.wait(4000)
                simulation.beat()
            for worker in simulation.workers:
                worker.steps["fanout"]()
                worker.steps["claim"]()
            assert len(simulation.witness.requests) == sent

        accept_environment(simulation.root, "test", is_only=False)
        simulation.calm_down()
        simulation.check()
        assert simulation.told()["DELIVERED"] == 8
