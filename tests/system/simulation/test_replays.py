"""People replay with the default options, and the receivers' record judges the promises."""

import random
from datetime import timedelta

import pytest

from support.people import People
from support.replay_ledger import SMALL_SHARE
from support.world import Receiver

pytestmark = pytest.mark.slow


def test_replays_with_default_options_are_paused_resumed_and_cancelled(new_world):
    rng = random.Random(0)
    with new_world() as world:
        world.slow_answer = timedelta(seconds=14)  # so what waits behind it must be taken back
        people = People(world)
        for slot, kind in enumerate(("plain", "limited", "ordered")):
            people.add_endpoint(slot, kind)
        for shop, verb in zip(people.slots.values(), ("pause", "cancel", "pause"), strict=True):
            people.replay_and_stop(shop, rng, verb, seconds=2, faults=[None])
            world.tick()
            assert world.ledger.at(shop, "dead")
        while people.resume_replay(None, rng):
            world.tick()
        assert not world.replays.open
        world.check_engine()


@pytest.mark.parametrize(("kind", "verb"), [("limited", "pause"), ("ordered", "cancel")])
def test_a_stopped_replay_retries_nothing_and_holds_up_nothing(new_world, kind, verb):
    rng = random.Random(0)
    with new_world() as world:
        people = People(world)
        people.add_endpoint(0, kind)
        shop = people.slots[0]
        people.replay_and_stop(shop, rng, verb, seconds=3, faults=["answers 503"])
        world.receivers[shop] = Receiver()
        world.pass_time(600)
        *replayed, newer = shop.owed.values()
        assert ({owed.state for owed in replayed}, newer.state) == ({"dead"}, "arrived")
        if people.resume_replay(None, rng):
            world.pass_time(600)
            assert {owed.state for owed in replayed} == {"arrived"}
        world.check_engine()


def test_a_replays_broken_and_slow_endpoints_hold_up_no_other(new_world):
    rng = random.Random(0)
    with new_world() as world:
        people = People(world)
        for slot, count in ((0, SMALL_SHARE + 20), (2, 60), (3, 60)):
            people.add_endpoint(slot, "plain")
            people.reject(people.slots[slot], rng, count)
        broken, slow, quick = people.slots.values()
        world.receivers[slow] = world.receivers[quick] = Receiver()
        replay = people.replay_all()
        world.send_slowly(5, slow)
        world.replays.check_that_nothing_is_held_up([quick])
        world.tick()
        assert {each.endpoint for each in replay.left} == {broken}
        assert world.read_replay_state(*replay.ids) == "paused"


def test_ordered_endpoint_gets_a_replay_and_a_backfill_in_order_before_newer_events(new_world):
    """This is the manual's recipe: pause the subscription, replay, and resume."""
    rng = random.Random(0)
    with new_world() as world:
        people = People(world)
        people.add_endpoint(0, "ordered")
        shop = people.slots[0]
        for _ in range(2):
            people.reject(shop, rng, 5)
            people.act("turn_off", 0, rng)
            people.publish(shop, rng, 1)
            world.tick()
            people.act("resume", 0, rng)
        world.ledger.send_again(first := world.ledger.at(shop, "dead")[0])
        people.calls.post(f"/deliveries/{world.read_delivery(shop, first.event)['id']}/replay")
        world.tick()  # it is now the latest dead letter
        people.act("pause", 0, rng)
        world.receivers[shop] = Receiver()
        people.publish(shop, rng, 2)
        assert people.act("replay_dead", 0, rng)
        assert people.act("backfill", 0, rng)
        world.tick()
        earlier = len(world.simulation.witness.requests)
        people.calls.post(f"/subscriptions/{shop.id}/resume", json={})
        world.ledger.resume(shop)
        world.simulation.start_requests()  # a claim comes before the replays' next turn
        world.tick()
        got = [
            each for each in world.simulation.witness.requests[earlier:] if "shop" in each.target
        ]
        # Of events from one instant that no subscription got, only the ids give an order.
        in_order = sorted(
            shop.owed.values(),
            key=lambda owed: (owed.event.at, owed.event.id if owed.was_backfilled else ""),
        )
        assert [each.header("webhook-id") for each in got] == [owed.event.id for owed in in_order]


@pytest.mark.parametrize("verb", ["pause", "cancel"])
def test_newer_event_says_that_it_waits_for_a_replay_and_goes_on_once_that_stops(new_world, verb):
    rng = random.Random(0)
    with new_world() as world:
        people = People(world)
        people.add_endpoint(0, "ordered")
        shop = people.slots[0]
        people.reject(shop, rng, 2)
        world.receivers[shop] = Receiver()
        replay = people.replay_all()
        people.publish(shop, rng, 1)
        *_, newer = shop.owed.values()

        assert not world.simulation.start_requests().transport.open
        page = world.person(None).read(
            f"/deliveries/{world.read_delivery(shop, newer.event)['id']}"
        )
        assert f"the earlier events of the replay {replay.ids[0]}" in page

        people.calls.post(f"/replays/{replay.ids[0]}/{verb}", json={})
        world.replays.stop(replay, verb)
        world.send()
        assert [owed.state for owed in shop.owed.values()] == ["dead", "dead", "arrived"]


@pytest.mark.parametrize("who", ["subscription", "tenant"])
def test_discarding_what_waited_in_a_pause_takes_nothing_from_a_replay(new_world, who):
    rng = random.Random(0)
    with new_world() as world:
        people = People(world)
        people.add_endpoint(0, "plain")
        shop = people.slots[0]
        people.reject(shop, rng, 10)
        world.receivers[shop] = Receiver()
        people.replay_all()
        world.simulation.feed_replays()
        world.follow_replays()
        assert world.ledger.at(shop, "waiting")

        path = f"/subscriptions/{shop.id}" if who == "subscription" else f"/tenants/{shop.tenant}"
        people.calls.post(f"{path}/pause", json={})
        people.calls.post(f"{path}/resume", json={"waiting": "discard"})
        world.tick()
        assert [owed.state for owed in shop.owed.values()] == ["arrived"] * 10
