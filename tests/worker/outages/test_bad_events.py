"""One event's failure is not its endpoint's, and that hides no real outage."""

import pytest

from fencepost.models import AttemptResult, ErrorClass
from fencepost.store.history import deliveries
from support.outages import HOUR, OK, UNAVAILABLE

pytestmark = pytest.mark.slow


def opened(receivers):
    return receivers.column("SELECT cause FROM webhook_incidents WHERE opened_at IS NOT NULL")


def replay_dead_letters(receivers):
    conn = receivers.simulation.root
    for id_ in receivers.column("SELECT id FROM webhook_deliveries WHERE dead_at IS NOT NULL"):
        with conn.transaction():
            deliveries.replay_delivery(conn, id_, actor="dana")
    receivers.run(HOUR, every=300)


def fail_one_type(receivers, reply):
    receivers.answer(lambda request: reply if request.type == "bad.one" else OK)


def publish_bad_and_good(receivers, reply=UNAVAILABLE):
    fail_one_type(receivers, reply)
    (bad,) = receivers.publish(1, "bad.one")
    receivers.run()
    receivers.publish()
    receivers.run()
    return bad


@pytest.mark.parametrize(
    "reply",
    [AttemptResult(500), AttemptResult(403), AttemptResult(None, ErrorClass.TIMEOUT)],
    ids=["500", "403", "timeout"],
)
def test_its_retries_open_nothing_once_another_event_is_accepted(receivers, reply):
    receivers.add()
    bad = publish_bad_and_good(receivers, reply)
    receivers.run(HOUR, every=600)
    assert receivers.requests_by_event[bad] == 7
    assert (opened(receivers), receivers.column("SELECT kind FROM webhook_alerts")) == ([], [])


def test_an_outage_beside_it_is_an_incident_from_its_own_first_failure(receivers):
    receivers.add()
    publish_bad_and_good(receivers)
    receivers.run(1200, every=600)
    receivers.answer(UNAVAILABLE)
    receivers.publish()
    published_at = receivers.simulation.now
    receivers.run(120, every=60)
    (began_at,) = receivers.column("SELECT began_at FROM webhook_open_incidents")
    assert began_at >= published_at


def test_a_passed_test_is_no_acceptance(receivers):
    sub = receivers.add()
    fail_one_type(receivers, UNAVAILABLE)
    receivers.publish(1, "bad.one")
    receivers.run()
    receivers.send_test(sub)
    receivers.run(120, every=60)
    assert opened(receivers) == ["http_5xx"]


def test_a_passed_test_brings_its_retry_forward(receivers):
    sub = receivers.add()
    bad = publish_bad_and_good(receivers)
    receivers.run(2 * HOUR, every=600)
    receivers.answer(OK)
    receivers.send_test(sub)
    receivers.run(20)
    assert bad in receivers.arrivals


def test_an_endpoint_that_fails_for_most_events_is_failing(receivers):
    receivers.add()
    fail_one_type(receivers, UNAVAILABLE)
    receivers.publish(2, "bad.one")
    receivers.run()
    receivers.publish()
    receivers.run(180, every=60)
    assert receivers.column("SELECT health FROM webhook_incidents") == ["failing"]


def test_what_waited_for_an_outage_shows_each_relapse(receivers):
    receivers.add()
    receivers.publish(10)
    receivers.run()
    receivers.go_down(4)
    for arrived in (11, 12):
        receivers.answer(lambda _, n=arrived: OK if len(receivers.arrivals) < n else UNAVAILABLE)
        receivers.run(HOUR / 2, every=300)
        assert len(receivers.arrivals) == arrived
        assert receivers.column("SELECT count(*) FROM webhook_open_incidents") == [1]


def test_two_events_that_waited_show_a_relapse_too(receivers):
    receivers.add()
    receivers.publish(10)
    receivers.run()
    receivers.answer(UNAVAILABLE)
    receivers.publish(2)
    receivers.run(900, every=300)
    receivers.answer(lambda _: OK if len(receivers.arrivals) < 11 else UNAVAILABLE)
    receivers.run(HOUR, every=300)
    assert len(receivers.arrivals) == 11
    assert receivers.column("SELECT count(*) FROM webhook_open_incidents") == [1]


def test_it_stays_quiet_when_a_batch_follows_its_outage(receivers):
    receivers.add()
    receivers.answer(UNAVAILABLE)
    receivers.publish(1, "bad.one")
    receivers.go_down(4)
    fail_one_type(receivers, UNAVAILABLE)
    for count in (1, 1, 12):
        receivers.publish(count)
        receivers.run(120, every=60)
    receivers.run(HOUR, every=300)
    assert receivers.column("SELECT count(*) FROM webhook_open_incidents") == [0]


def test_the_replay_of_its_dead_letter_opens_nothing(receivers):
    receivers.add(
        retry_preset=None, max_attempts=5, backoff_base_seconds=15, backoff_cap_seconds=3600
    )
    bad = publish_bad_and_good(receivers)
    receivers.run(40)
    receivers.publish()
    receivers.run(HOUR, every=300)
    replay_dead_letters(receivers)
    assert (receivers.requests_by_event[bad], opened(receivers)) == (10, [])


@pytest.mark.parametrize("ordered", [False, True])
def test_other_dead_letters_that_are_replayed_show_an_outage(receivers, ordered):
    receivers.add(ordered=ordered)
    for reply, count in ((AttemptResult(422), 1), (OK, 12)):
        receivers.answer(reply)
        receivers.publish(count)
        receivers.run(120, every=60)
    receivers.answer(UNAVAILABLE)
    replay_dead_letters(receivers)
    assert opened(receivers) == ["http_5xx"]


def test_a_410_to_it_still_stops_the_endpoint(receivers):
    receivers.add()
    publish_bad_and_good(receivers)
    fail_one_type(receivers, AttemptResult(410))
    receivers.run(40)
    assert receivers.column("SELECT pause_cause FROM webhook_incidents") == ["gone"]


def test_a_429_to_it_still_rests_the_endpoint(receivers):
    sub = receivers.add()
    publish_bad_and_good(receivers)
    fail_one_type(receivers, AttemptResult(429, headers=(("Retry-After", "600"),)))
    receivers.run(40)
    assert receivers.down == [sub]
