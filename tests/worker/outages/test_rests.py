"""Retry-After on a 429 rests the whole endpoint."""

from datetime import timedelta
from itertools import pairwise

import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.models import AttemptResult
from fencepost.store.sending import replays
from support.outages import HOUR, OK
from support.transitions import DANA

pytestmark = pytest.mark.slow


def ask_to_wait(receivers, seconds, status=429):
    receivers.answer(AttemptResult(status, headers=(("Retry-After", str(seconds)),)))
    events = receivers.publish()
    receivers.run(6, every=3)
    return events


def test_resting_endpoint_gets_a_probe_a_minute_until_one_succeeds(receivers):
    receivers.add()
    events = ask_to_wait(receivers, HOUR) + receivers.publish(30)
    receivers.run(150, every=10)
    for worker in list(receivers.simulation.workers):
        receivers.simulation.crash(worker)
    receivers.run(150, every=10)
    gaps = [after.at - before.at for before, after in pairwise(receivers.requests)]
    assert len(gaps) >= 4
    assert min(gaps) > timedelta(seconds=59)
    refused = set(receivers.requests_by_event)
    receivers.answer(OK)
    receivers.run(120)
    assert receivers.arrivals.keys() == set(events) - refused


@pytest.mark.parametrize(("seconds", "probes"), [(30, 0), (100, 1)])
def test_rest_ends_at_its_time(receivers, seconds, probes):
    receivers.add()
    events = ask_to_wait(receivers, seconds) + receivers.publish(10)
    receivers.answer(AttemptResult(503))
    receivers.run(seconds, every=10)
    first, *later = (each.at for each in receivers.requests)
    assert sum(at < first + timedelta(seconds=seconds) for at in later) == probes
    assert receivers.requests_by_event.keys() == set(events)


def test_a_replay_says_that_it_waits_for_a_rest_and_is_tried_within_a_minute(receivers):
    receivers.add()
    receivers.answer(AttemptResult(422))
    dead = receivers.publish(2)
    receivers.run(6, every=3)
    ask_to_wait(receivers, HOUR)
    receivers.answer(OK)
    root = receivers.simulation.root
    with root.transaction():
        draft = replays.draft_replay(root, DeliveryFilter(state=(State.DLQ,)), actor=DANA)
        replays.start_replay(root, draft.id, actor=DANA, reason="repaired")
    for _ in range(2):
        receivers.simulation.feed_replays()
        receivers.run(2, every=2)
    assert not receivers.arrivals
    assert receivers.column("SELECT waits_for FROM webhook_replays") == ["retry_after"]
    receivers.run(60, every=20)
    assert receivers.arrivals.keys() >= set(dead)


def test_a_wait_for_a_short_rest_is_not_blamed_on_the_concurrency_limit(receivers):
    receivers.add()
    ask_to_wait(receivers, 30)
    receivers.publish(10)
    receivers.answer(OK)
    receivers.run(40, every=10)
    reasons = receivers.column(
        "SELECT a.detail ->> 'waited_for' FROM webhook_delivery_attempts a"
        " JOIN webhook_deliveries d ON d.id = a.delivery_id"
        " WHERE a.state = 'LEASED' AND d.attempt_count = 1"
    )
    assert set(reasons) == {"endpoint"}


def test_neither_a_passed_test_nor_a_request_from_before_ends_a_rest(receivers):
    sub = receivers.add()
    simulation = receivers.simulation
    receivers.publish(2)
    simulation.beat()
    simulation.start_requests()
    for reply in (AttemptResult(429, headers=(("Retry-After", "3600"),)), OK):
        assert simulation.answer(0, reply)
        for worker in simulation.workers:
            simulation.work(worker)
        simulation.wait(2)
    receivers.run(6, every=3)
    test = receivers.send_test(sub)
    receivers.run(1800, every=600)
    receivers.answer(AttemptResult(429))
    receivers.publish(10)
    receivers.run(20)
    assert list(receivers.arrivals) == [test]
    assert len(receivers.requests) == 2


@pytest.mark.parametrize(("status", "preset"), [(503, "three-days"), (429, "standard-webhooks")])
def test_other_statuses_and_schedules_delay_only_their_event(receivers, status, preset):
    receivers.add(retry_preset=preset)
    ask_to_wait(receivers, HOUR, status)
    receivers.answer(OK)
    events = receivers.publish(3)
    receivers.run()
    assert receivers.arrivals.keys() == set(events)
