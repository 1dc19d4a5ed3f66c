"""An endpoint that is down gets probes, and its events follow when it is back."""

from datetime import timedelta
from itertools import pairwise

import pytest

from fencepost.models import AttemptResult, ErrorClass
from fencepost.store.configuration import subscriptions
from fencepost.store.history import deliveries
from support.outages import HOUR, OK, UNAVAILABLE

pytestmark = pytest.mark.slow


def assert_that_later_events_are_not_deferred(receivers):
    receivers.run(160)
    receivers.answer(OK)
    events = receivers.publish(3)
    receivers.run()
    assert receivers.arrivals.keys() >= set(events)


def test_a_down_endpoint_gets_a_request_a_minute_and_then_its_backlog(receivers, monkeypatch):
    monkeypatch.setattr("fencepost.store.sending.deferrals.DELIVERIES_PER_BATCH", 7)
    receivers.add()
    events = receivers.go_down(20) + receivers.publish(30)
    receivers.requests.clear()
    receivers.run(300)
    gaps = [after.at - before.at for before, after in pairwise(receivers.requests)]
    assert len(gaps) >= 3
    assert min(gaps) > timedelta(seconds=59)
    assert len(receivers.column("SELECT id FROM webhook_deliveries WHERE seq = 2")) >= 27
    receivers.answer(OK)
    receivers.run(100)
    assert receivers.arrivals.keys() == set(events)
    waits = receivers.column(
        "SELECT detail ->> 'waited_for' FROM webhook_delivery_attempts a"
        " JOIN webhook_deliveries d ON d.id = delivery_id AND a.seq = d.seq - 2"
    )
    assert set(waits) == {"endpoint"}


@pytest.mark.parametrize(
    ("count", "reply", "options"),
    [
        (2, UNAVAILABLE, {}),
        (5, AttemptResult(429), {}),
        (
            5,
            UNAVAILABLE,
            {"retry_preset": None, "backoff_base_seconds": 15, "backoff_cap_seconds": 60},
        ),
    ],
)
def test_no_deferral_for_two_events_429s_or_a_custom_retry_schedule(
    receivers, count, reply, options
):
    receivers.add(**options)
    receivers.answer(reply)
    receivers.publish(count)
    assert_that_later_events_are_not_deferred(receivers)


def test_failures_that_are_recorded_together_with_a_success_begin_no_outage(receivers):
    receivers.add()
    receivers.publish(8)
    receivers.answer(lambda _: OK if len(receivers.arrivals) < 5 else UNAVAILABLE)
    receivers.run()
    assert len({request.at for request in receivers.requests[-4:]}) == 1
    assert_that_later_events_are_not_deferred(receivers)


def test_sending_one_bad_event_again_and_again_defers_no_other(receivers):
    receivers.add()
    (bad,) = receivers.publish()
    receivers.answer(lambda request: UNAVAILABLE if request.event == bad else OK)
    receivers.run()
    (id_,) = receivers.column("SELECT id FROM webhook_deliveries")
    people = receivers.simulation.people
    for _ in range(3):
        with people.transaction():
            deliveries.replay_delivery(people, id_, actor="dana")
        receivers.run()
    receivers.run(160)
    events = receivers.publish(3)
    receivers.run()
    assert receivers.arrivals.keys() == set(events)


def test_retries_of_bad_events_between_successes_delay_no_other(receivers):
    receivers.add()
    receivers.answer(lambda request: UNAVAILABLE if request.type == "bad.one" else OK)
    receivers.publish(5, "bad.one")
    receivers.run()
    for _ in range(2):
        events = receivers.publish(3)
        receivers.run()
        assert receivers.arrivals.keys() >= set(events)
        receivers.run(160)


def test_sleeping_retries_follow_the_first_success_but_not_before_retry_after(receivers):
    receivers.add()
    patient, *others = receivers.go_down(3)
    receivers.run(6 * HOUR, every=900)
    later = AttemptResult(503, headers=(("Retry-After", str(20 * HOUR)),))
    receivers.answer(lambda request: later if request.event == patient else UNAVAILABLE)
    receivers.run(12 * HOUR, every=HOUR)
    assert max(receivers.requests_by_event.values()) <= 14
    receivers.answer(OK)
    new = receivers.publish()
    receivers.run(100)
    assert receivers.arrivals.keys() == {*others, *new}


@pytest.mark.parametrize(
    "fails",
    [lambda request: request.attempt == 1, lambda request: request.type != "b.good"],
    ids=["first attempts", "other types"],
)
def test_probes_find_a_recovery_if_first_attempts_or_some_types_fail(receivers, fails):
    receivers.add()
    receivers.go_down()
    good = receivers.publish(5, "b.good")
    receivers.publish(10, "c.bad")
    receivers.answer(lambda request: UNAVAILABLE if fails(request) else OK)
    receivers.run(300)
    assert receivers.arrivals.keys() >= set(good)


def test_probes_find_good_events_between_runs_of_bad_ones(receivers):
    receivers.add()
    receivers.go_down()
    _, good, _ = (receivers.publish(count) for count in (9, 12, 9))
    receivers.answer(lambda request: OK if request.event in good else UNAVAILABLE)
    receivers.run(366, every=61)
    assert receivers.arrivals.keys() == set(good)


def test_a_stream_of_bad_events_delays_no_good_one_between_them(receivers):
    receivers.add()
    good = []
    receivers.answer(lambda request: OK if request.event in good else UNAVAILABLE)
    for minute in range(9):
        good += receivers.publish(int(minute in {0, 1, 4, 8}))
        receivers.publish(3)
        receivers.run()
        assert receivers.arrivals.keys() == set(good)
        receivers.run(50, every=25)


def test_bad_events_delay_no_good_one_after_a_burst_that_made_them_rare(receivers):
    receivers.add()
    receivers.answer(lambda request: UNAVAILABLE if request.type == "bad.one" else OK)
    receivers.publish(1, "bad.one")
    receivers.run(31, every=31)
    receivers.publish(60)
    receivers.run(2, every=2)
    receivers.publish(3, "bad.one")
    assert_that_later_events_are_not_deferred(receivers)


def test_local_errors_do_not_use_up_the_three_day_retry_period(receivers):
    receivers.add()
    receivers.go_down(10)
    receivers.answer(AttemptResult(None, ErrorClass.LOCAL_ERROR))
    receivers.run(48 * HOUR, every=12 * HOUR)
    receivers.answer(UNAVAILABLE)
    receivers.run(HOUR, every=HOUR)
    assert receivers.down
    receivers.run(30 * HOUR, every=10 * HOUR)
    assert receivers.dead == []


def test_rejected_probes_come_once_a_minute(receivers):
    receivers.add()
    receivers.go_down(20)
    receivers.answer(AttemptResult(422))
    receivers.run(120, every=10)
    assert len(receivers.dead) == 2
    receivers.answer(OK)
    receivers.run(100)
    assert len(receivers.arrivals) + len(receivers.dead) == 20


def test_each_event_gets_a_last_request_after_three_days(receivers):
    receivers.add()
    first = receivers.go_down()
    receivers.run(HOUR, every=HOUR)
    second = receivers.publish(20)
    receivers.run(70.5 * HOUR, every=23.5 * HOUR)
    assert receivers.dead == []
    receivers.run(HOUR, every=HOUR)
    assert set(receivers.dead) == set(first)
    receivers.requests.clear()
    receivers.run(HOUR, every=HOUR)
    assert receivers.requests_by_event == dict.fromkeys(second, 1)
    assert set(receivers.dead) == {*first, *second}


def test_pause_does_not_use_up_the_three_day_retry_period(receivers):
    id_ = receivers.add()
    events = receivers.go_down() + receivers.publish(5)
    receivers.run(70 * HOUR, every=35 * HOUR)
    people = receivers.simulation.people
    with people.transaction():
        subscriptions.pause_subscription(people, id_, actor="dana")
    receivers.run(48 * HOUR, every=24 * HOUR)
    with people.transaction():
        subscriptions.resume_subscription(people, id_, actor="dana")
    receivers.run(140)
    receivers.run(HOUR, every=HOUR)
    assert receivers.dead == []
    receivers.run(3 * HOUR, every=HOUR)
    assert set(receivers.dead) == set(events)


def test_manual_replay_does_not_wait_for_a_probe(receivers):
    receivers.add()
    events = receivers.go_down()
    receivers.simulation.wait(60)
    people = receivers.simulation.people
    for id_ in receivers.column("SELECT id FROM webhook_deliveries"):
        with people.transaction():
            deliveries.replay_delivery(people, id_, actor="dana")
    receivers.simulation.run_jobs("upkeep")
    receivers.requests.clear()
    receivers.run()
    assert receivers.requests_by_event == dict.fromkeys(events, 1)


def test_a_backlog_starts_with_few_requests_at_a_time(receivers):
    receivers.add()
    events = receivers.go_down() + receivers.publish(60)
    receivers.answer(OK)
    receivers.run(100)
    times = list(receivers.arrivals.values())
    assert len(times) == len(events)
    assert max(map(times.count, times)) <= 3


def test_a_server_that_falls_over_after_one_success_is_down_again(receivers):
    receivers.add()
    receivers.go_down()
    receivers.publish(10)
    receivers.answer(lambda _: UNAVAILABLE if receivers.arrivals else OK)
    receivers.run(220)
    assert len(receivers.arrivals) == 1
    assert receivers.down


def test_sleeping_retries_follow_a_recovery_after_a_pause(receivers):
    id_ = receivers.add()
    events = receivers.go_down(3)
    receivers.run(6 * HOUR, every=900)
    for change in (subscriptions.pause_subscription, subscriptions.resume_subscription):
        with (people := receivers.simulation.people).transaction():
            change(people, id_, actor="dana")
        receivers.run(20)
    receivers.answer(OK)
    events += receivers.publish()
    receivers.run(40)
    assert receivers.arrivals.keys() == set(events)
