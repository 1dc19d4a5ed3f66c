"""A delivery on hold gets no attempt, and the hold does not use up its retry period."""

import psycopg
import pytest

from fencepost.models import AttemptResult
from fencepost.store.sending.deferrals import defer_retries, wait_for_attempts
from support.outages import HOUR, OK, UNAVAILABLE

pytestmark = pytest.mark.slow


def test_other_types_pass_held_ones_except_at_an_ordered_endpoint(receivers):
    receivers.add("any.example")
    receivers.add("ordered.example", ordered=True)
    held = receivers.publish(5)
    receivers.simulation.workers[0].fan_out_without_room()
    receivers.hold("a.*")
    held += receivers.publish(5)
    others = receivers.publish(1, "c.d")
    receivers.run(20)
    assert [(each.host, each.event) for each in receivers.requests] == [("any.example", *others)]
    assert sorted(receivers.column("SELECT seq FROM webhook_deliveries")) == [2] * 21 + [5]
    receivers.release_holds()
    receivers.run(20)
    in_order = [each.event for each in receivers.requests if each.host == "ordered.example"]
    assert in_order == held + others
    assert len(receivers.requests) == 22


def test_a_new_hold_waits_for_an_attempt_that_is_being_recorded(receivers):
    simulation = receivers.simulation
    simulation.people.execute("SET lock_timeout = 1")
    with simulation.root.transaction():
        simulation.root.execute("SELECT webhook_lock_held_types()")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            wait_for_attempts(simulation.people)
    wait_for_attempts(simulation.people)


def test_hold_suspends_probes_and_the_retry_period_of_a_down_endpoint(receivers):
    receivers.add()
    events = receivers.go_down()
    receivers.run(70 * HOUR, every=35 * HOUR)
    receivers.hold("*")
    receivers.requests.clear()
    receivers.run(20 * HOUR, every=10 * HOUR)
    assert receivers.requests == []
    receivers.release_holds()
    receivers.run(20)
    assert len(receivers.requests) == 1
    receivers.run(HOUR, every=HOUR)
    assert receivers.dead == []
    receivers.run(HOUR, every=HOUR)
    assert set(receivers.dead) == set(events)


def test_a_delivery_that_was_claimed_meanwhile_is_not_deferred(receivers):
    sub = receivers.add()
    receivers.go_down()
    receivers.simulation.wait(120)
    receivers.simulation.beat()
    receivers.simulation.run_jobs("upkeep")
    (lease,) = receivers.simulation.start_requests().transport.open
    row = "SELECT d::text FROM webhook_deliveries d WHERE id = %s", lease.delivery_id
    before = receivers.column(*row)
    defer_retries(receivers.simulation.root, {lease.delivery_id: sub})
    assert receivers.column(*row) == before


def test_incident_sends_no_notice_while_a_hold_prevents_recovery(receivers):
    receivers.add(tenant="acme")
    receivers.answer(UNAVAILABLE)
    events = receivers.publish(10, tenant="acme")
    receivers.run(20)
    receivers.hold("a.b")
    receivers.answer(OK)
    receivers.run(HOUR, every=HOUR / 2)
    receivers.release_holds()
    receivers.run(40)
    assert receivers.arrivals.keys() == set(events)
    assert receivers.column("SELECT told_at FROM webhook_incidents") == [None]


def test_hold_that_affected_no_delivery_does_not_suppress_a_notice(receivers):
    receivers.add(tenant="acme")
    receivers.answer(AttemptResult(422))
    receivers.publish(10, tenant="acme")
    receivers.run(20)
    receivers.hold("*")
    receivers.release_holds()
    receivers.run(HOUR, every=HOUR)
    assert receivers.column("SELECT told_at IS NOT NULL FROM webhook_incidents") == [True]


def test_days_on_hold_lead_to_no_automatic_pause(receivers):
    receivers.add()
    events = receivers.go_down()
    receivers.hold("*")
    receivers.run(140 * HOUR, every=70 * HOUR)
    receivers.release_holds()
    receivers.run(60)
    receivers.answer(OK)
    receivers.run(100)
    assert receivers.arrivals.keys() == set(events)


def test_retries_to_a_recovered_endpoint_are_sent_when_the_hold_ends(receivers):
    receivers.add()
    events = receivers.go_down(3)
    receivers.run(8 * HOUR, every=900)
    receivers.hold("a.b")
    receivers.run(20)
    receivers.answer(OK)
    events += receivers.publish(1, "c.d")
    receivers.run(100)
    receivers.release_holds()
    receivers.run(20)
    assert receivers.arrivals.keys() == set(events)
