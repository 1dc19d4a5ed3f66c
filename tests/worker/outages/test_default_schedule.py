"""With no setting, an event outlasts its endpoint's deploy or outage, whatever its schedule."""

import pytest

from fencepost.models import AttemptResult
from fencepost.subscriptions import schedules
from fencepost.subscriptions.egress import EndpointEgressRules
from fencepost.subscriptions.spec import parse_subscription_spec
from support.outages import HOUR, OK, UNAVAILABLE

pytestmark = pytest.mark.slow

OWN_SCHEDULES = [{"ordered": True}, {"backoff_cap_seconds": 600}]


def add(receivers, **fields):
    """Add a subscription with the options that every interface gives it for these fields."""
    required = {"name": "a", "url": "https://shop.example/"}
    terms = parse_subscription_spec(required | fields, EndpointEgressRules()).terms
    receivers.add(
        ordered=terms.ordered,
        no_retry_statuses=list(terms.no_retry_statuses),
        **schedules.stored(terms),
    )


@pytest.mark.parametrize("fields", [{}, *OWN_SCHEDULES, {"max_attempts": 3}], ids=str)
def test_one_302_401_or_404_loses_no_event(receivers, fields):
    add(receivers, **fields)
    statuses = dict(zip(receivers.publish(3), (302, 401, 404), strict=True))
    receivers.answer(lambda each: AttemptResult(statuses[each.event]) if each.attempt == 1 else OK)
    receivers.run(60)
    assert receivers.arrivals.keys() == statuses.keys()


def test_a_subscription_can_opt_out_of_a_status(receivers):
    add(receivers, no_retry_statuses=[404])
    receivers.answer(AttemptResult(404))
    events = receivers.publish()
    receivers.run()
    assert receivers.dead == events


@pytest.mark.parametrize("status", [302, 401, 404])
def test_events_wait_for_an_endpoint_that_keeps_giving_such_an_answer(receivers, status):
    add(receivers)
    events = receivers.go_down(reply=AttemptResult(status))
    receivers.answer(OK)
    receivers.run(240)
    assert receivers.arrivals.keys() == set(events)


@pytest.mark.parametrize("fields", OWN_SCHEDULES, ids=str)
def test_ten_minutes_of_503_lose_no_event(receivers, fields):
    add(receivers, **fields)
    receivers.answer(UNAVAILABLE)
    events = receivers.publish(4)
    receivers.run(600, every=30)
    receivers.answer(OK)
    receivers.run(1200, every=120)
    assert receivers.arrivals.keys() == set(events)
    if "ordered" in fields:
        assert list(receivers.arrivals) == events


@pytest.mark.parametrize("fields", OWN_SCHEDULES, ids=str)
def test_the_schedule_ends_after_three_days(receivers, fields):
    """The receiver asks for twelve hours each time, so that few requests fill the days."""
    add(receivers, **fields)
    receivers.answer(AttemptResult(503, headers=(("Retry-After", str(12 * HOUR)),)))
    events = receivers.publish()
    receivers.run(60 * HOUR, every=12 * HOUR)
    assert not receivers.dead
    receivers.run(12 * HOUR, every=12 * HOUR)
    assert receivers.dead == events
