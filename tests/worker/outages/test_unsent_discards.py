"""Once a discard of unsent events has started, none of them goes out, wherever it waited."""

from datetime import timedelta

import pytest

from fencepost import operations as ops
from fencepost.cli.session import Session
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.models import AttemptResult, Discard
from fencepost.store.health.alerts import list_alerts
from fencepost.store.sending import discards
from support.outages import HOUR, OK, UNAVAILABLE

pytestmark = pytest.mark.slow


@pytest.fixture
def ctx(receivers, settings):
    return Session(receivers.simulation.people, settings(receivers.simulation.url), "dashboard")


def draft(receivers, ctx):
    receivers.simulation.wait(0.001)
    scope = DeliveryFilter(type=("a.*",), since=timedelta(seconds=10))
    return ops.bulk.draft_unsent_discard(ctx, scope, reason="wrong")


def fan_out(receivers):
    receivers.simulation.wait(0.001)
    receivers.simulation.workers[0].fan_out_without_room()


def test_discarded_events_stay_unsent_if_the_hold_ends_before_a_batch(receivers, ctx):
    receivers.add(ordered=True)
    hold = ops.holds.start_hold(ctx, None, "bad deploy").hold
    good = receivers.publish()
    receivers.simulation.wait(11)
    wrong = receivers.publish(3)
    good += receivers.publish(1, "c.d")
    fan_out(receivers)
    wrong += receivers.publish(2)
    discard = draft(receivers, ctx)
    assert (discard.eligible, ops.bulk.count_to_confirm(ctx, discard)) == (3, 5)
    good += receivers.publish()
    fan_out(receivers)
    ops.bulk.start_own_draft(ctx, discard)
    assert ops.holds.count_on_hold(ctx, hold).deliveries == 3
    ops.holds.release_hold(ctx, hold.id)
    receivers.simulation.wait(5)
    receivers.simulation.run_jobs("upkeep")
    assert not receivers.simulation.start_requests().transport.open
    for _ in range(3):
        with ctx.transaction() as conn:
            discard = discards.run_discard_batch(conn, discards.lock_running_discard(conn), limit=2)
    assert (discard.state, discard.discarded, discard.skipped) == ("DONE", 3, 0)
    assert ops.bulk.read_unsent_counts(ctx, discard).discarded_later == 2
    receivers.run(20)
    assert (list(receivers.arrivals), set(receivers.dead)) == (good, set(wrong))


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_fan_out_discards_outbox_events_unless_the_discard_was_cancelled(
    receivers, ctx, is_cancelled
):
    receivers.add()
    wrong = receivers.publish(2)
    discard = ops.bulk.start_own_draft(ctx, draft(receivers, ctx))
    if is_cancelled:
        ops.bulk.change_action_state(ctx, Discard, discard.id, "cancel")
    else:
        assert ops.bulk.run_discard_batch(ctx, discard).state == "DONE"
    good = receivers.publish()
    receivers.run(20)
    assert set(receivers.arrivals) == set(good + wrong if is_cancelled else good)
    assert ops.bulk.read_unsent_counts(ctx, discard).discarded_later == len(receivers.dead)


def test_discard_waits_for_requests_in_flight_and_discards_the_failures(receivers, ctx):
    simulation = receivers.simulation
    receivers.add()
    receivers.publish(2)
    worker = simulation.start_requests()
    assert ops.holds.start_hold(ctx, ["a.b"], "bad deploy").in_flight == 2
    discard = ops.bulk.start_own_draft(ctx, draft(receivers, ctx))
    assert ops.bulk.run_discard_batch(ctx, discard).state == "RUNNING"
    for reply in (OK, UNAVAILABLE):
        simulation.answer(0, reply)
    simulation.work(worker)
    simulation.finish_bulk_actions()
    discard = ops.bulk.get_action(ctx, Discard, discard.id)
    assert (discard.state, discard.discarded, discard.skipped) == ("DONE", 1, 1)


def test_a_replay_stays_held_and_a_plain_discard_takes_only_what_it_counted(receivers, ctx):
    receivers.add()
    receivers.answer(AttemptResult(422))
    replayed = receivers.publish()
    receivers.run()
    receivers.answer(OK)
    counted = receivers.publish(2)
    fan_out(receivers)
    discard = ops.bulk.draft_discard(ctx, DeliveryFilter(state=(State.ENCRYPTED,)), reason="x")
    later = receivers.publish()
    hold = ops.holds.start_hold(ctx, None, "bad deploy").hold
    ops.bulk.start_own_draft(ctx, ops.bulk.draft_replay(ctx, DeliveryFilter(), reason="x"))
    receivers.simulation.finish_bulk_actions()
    receivers.run(120, every=60)
    assert not receivers.arrivals
    ops.bulk.run_discard_batch(ctx, ops.bulk.start_own_draft(ctx, discard))
    ops.holds.release_hold(ctx, hold.id)
    receivers.run(20)
    assert (set(receivers.arrivals), set(receivers.dead)) == ({*replayed, *later}, {*counted})


def test_a_forgotten_hold_raises_its_own_alert_and_no_other(receivers, ctx):
    receivers.add(ordered=True)
    hold = ops.holds.start_hold(ctx, ["a.b"], "bad {deploy}").hold
    receivers.publish()
    receivers.publish(1, "c.d")
    receivers.run(HOUR * 0.8, every=HOUR * 0.4)
    assert not list_alerts(ctx.conn)
    receivers.run(HOUR / 2, every=HOUR / 2)
    (alert,) = list_alerts(ctx.conn)
    assert (alert.kind, alert.subscription_id) == ("sending.held", None)
    assert "bad {deploy}" in alert.summary
    ops.holds.release_hold(ctx, hold.id)
    receivers.run(20)
    assert list_alerts(ctx.conn)[0].closed_at
