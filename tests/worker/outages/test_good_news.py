"""A success, a passed test or an edit moves the retries of a quiet endpoint."""

import pytest

from fencepost.models import AttemptResult
from fencepost.store.configuration import subscriptions
from fencepost.store.history.deliveries import replay_delivery
from fencepost.store.sending import early_retries
from support.outages import HOUR, OK, UNAVAILABLE

pytestmark = pytest.mark.slow


def fail_overnight(receivers, count, reply=UNAVAILABLE):
    """Return events whose next retries are many minutes away."""
    receivers.answer(reply)
    events = receivers.publish(count)
    receivers.run(140)
    receivers.run(6 * HOUR, every=HOUR / 3)
    receivers.run(12 * HOUR, every=12 * HOUR)
    receivers.run(183, every=61)
    receivers.requests.clear()
    return events


def rotate_secret(receivers, sub):
    simulation = receivers.simulation
    with simulation.people.transaction():
        _, secret = subscriptions.rotate_signing_secret(
            simulation.people, simulation.endpoint_keyring, sub, actor="dana"
        )
    simulation.witness.secrets[sub].append(secret)


@pytest.mark.parametrize("reply", [UNAVAILABLE, AttemptResult(429)])
def test_two_events_of_the_night_follow_the_first_success(receivers, reply):
    receivers.add()
    events = fail_overnight(receivers, 2, reply)
    receivers.answer(OK)
    events += receivers.publish()
    receivers.run(20)
    assert receivers.arrivals.keys() == set(events)


def test_event_follows_although_the_first_recovery_lasted_for_one_request(receivers):
    receivers.add()
    events = fail_overnight(receivers, 1)
    receivers.answer(lambda _: UNAVAILABLE if receivers.arrivals else OK)
    events += receivers.publish()
    receivers.run(20)
    receivers.run(12 * HOUR, every=12 * HOUR)
    receivers.run(120, every=120)
    receivers.answer(OK)
    events += receivers.publish()
    receivers.run(20)
    assert receivers.arrivals.keys() == set(events)


def test_other_schedules_keep_their_times(receivers):
    receivers.add(retry_preset="standard-webhooks")
    fail_overnight(receivers, 2)
    receivers.answer(OK)
    new = receivers.publish()
    receivers.run(120)
    assert list(receivers.arrivals) == new


def test_retries_on_hold_follow_its_release(receivers):
    receivers.add()
    events = fail_overnight(receivers, 3)
    receivers.hold("a.*")
    receivers.answer(OK)
    other = receivers.publish(1, "c.d")
    receivers.run(120)
    assert list(receivers.arrivals) == other
    receivers.release_holds()
    receivers.run(20)
    assert receivers.arrivals.keys() == {*events, *other}


@pytest.mark.parametrize("count", [2, 3], ids=["not down", "down"])
@pytest.mark.parametrize("news", ["test", "edit"])
def test_passed_test_or_edit_brings_one_probe(receivers, count, news):
    sub = receivers.add()
    events = fail_overnight(receivers, count)
    receivers.answer(lambda request: UNAVAILABLE if request.event in events else OK)
    for requests in (1, 1 + count):
        if news == "test":
            receivers.send_test(sub)
        else:
            rotate_secret(receivers, sub)
        receivers.run(120)
        assert sum(each.event in events for each in receivers.requests) == requests
        receivers.answer(OK)
    assert receivers.arrivals.keys() >= set(events)


def test_probe_after_an_edit_is_no_event_on_hold(receivers):
    sub = receivers.add()
    fail_overnight(receivers, 1)
    other = receivers.publish(1, "c.d")
    receivers.run(HOUR, every=600)
    receivers.hold("a.*")
    receivers.answer(OK)
    rotate_secret(receivers, sub)
    receivers.run(20)
    assert list(receivers.arrivals) == other


def test_event_that_fails_among_successes_is_brought_forward_once(receivers):
    receivers.add()
    (bad,) = fail_overnight(receivers, 1)
    receivers.answer(lambda request: UNAVAILABLE if request.event == bad else OK)
    for _ in range(5):
        receivers.publish()
        receivers.run(140, every=70)
    assert receivers.requests_by_event[bad] == 1


def test_flapping_endpoint_at_most_doubles_the_requests_of_a_bad_event(receivers):
    receivers.add()
    (bad,) = fail_overnight(receivers, 1)
    (scheduled,) = receivers.column("SELECT attempt_count FROM webhook_deliveries")
    for _ in range(scheduled + 2):
        receivers.answer(UNAVAILABLE)
        receivers.publish(3)
        receivers.run(70, every=70)
        assert receivers.down
        receivers.answer(lambda request: UNAVAILABLE if request.event == bad else OK)
        receivers.run(210, every=70)
    assert receivers.requests_by_event[bad] == scheduled


def test_retry_that_is_sent_meanwhile_is_not_brought_forward(receivers, monkeypatch):
    receivers.add()
    fail_overnight(receivers, 1)
    (id_,) = receivers.column("SELECT id FROM webhook_deliveries")
    write = early_retries.write_batch_bisecting

    def after_send_now(*args):
        with (people := receivers.simulation.people).transaction():
            replay_delivery(people, id_, actor="dana")
        return write(*args)

    monkeypatch.setattr(early_retries, "write_batch_bisecting", after_send_now)
    receivers.answer(OK)
    receivers.publish()
    receivers.run(20)
    assert receivers.column(
        "SELECT detail ->> 'operator' FROM webhook_delivery_attempts WHERE state = 'REPLAYED'"
    ) == ["dana"]
