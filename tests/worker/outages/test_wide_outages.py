"""While many endpoints fail, claims visit only those with something due, and healthy ones first."""

from uuid import UUID

import pytest

from fencepost.encryption.keyring import Keyring
from fencepost.models import AttemptResult
from fencepost.producer import Producer
from fencepost.store.configuration import subscriptions
from fencepost.store.history.deliveries import replay_delivery
from fencepost.store.publishing.publish import publish_test_event
from fencepost.store.sending.leases import claim_due_deliveries
from support.outages import HOUR, OK, use_shortlists

pytestmark = pytest.mark.slow

RETRY_IN_AN_HOUR = AttemptResult(503, headers=(("Retry-After", str(HOUR)),))
NAMES = "AbCdEfGhIj"  # in mixed case, since Python and PostgreSQL must sort tenants alike


class Crowd:
    """Ten endpoints with a retry in an hour, and two healthy ordered ones, which need claims."""

    def __init__(self, receivers, with_tenant):
        self.receivers = receivers
        self.tenants = {name: name for name in with_tenant}
        self.ids = {
            name: receivers.add(
                tenant=self.tenants.get(name),
                event_type_patterns=[f"to.{name}"],
                ordered=name in "yz",
            )
            for name in NAMES + "yz"
        }
        receivers.answer(RETRY_IN_AN_HOUR)
        self.failed = self.publish(NAMES)
        receivers.run(20)
        receivers.answer(OK)
        for worker in receivers.simulation.workers * 3:
            worker.steps["claim"]()

    def publish(self, names):
        publish = self.receivers.publish
        return [publish(1, f"to.{name}", self.tenants.get(name))[0] for name in names]


@pytest.fixture(params=[NAMES + "yz", "", "AbCdEz"], ids=["tenants", "no tenants", "both"])
def crowd(request, receivers, monkeypatch):
    use_shortlists(monkeypatch)
    return Crowd(receivers, request.param)


def in_flight(worker):
    return {
        UUID(dict(request.headers)["webhook-id"]) for request, _ in worker.transport.open.values()
    }


def test_healthy_endpoints_do_not_wait_for_a_round_of_failing_ones(crowd, receivers):
    simulation = receivers.simulation
    simulation.wait(HOUR)
    simulation.beat()
    worker = simulation.workers[0]
    worker.steps["claim"]()
    healthy = crowd.publish("yz")
    for step in ("fanout", "claim", "claim"):
        worker.steps[step]()
    assert in_flight(worker) > set(healthy)
    assert len(in_flight(worker)) == 3
    receivers.run(20)
    assert receivers.arrivals.keys() == {*healthy, *crowd.failed}


def test_fan_out_sends_only_to_healthy_endpoints_during_a_retry_claim(
    crowd, receivers, monkeypatch
):
    receivers.add(event_type_patterns=["to.x"])
    simulation = receivers.simulation
    worker = simulation.workers[0]
    events = []

    def claim_and_fan_out(*args, **options):
        claims = claim_due_deliveries(*args, **options)
        assert claims.claimed
        events.extend(crowd.publish("x" + NAMES))
        worker.steps["fanout"]()
        return claims

    monkeypatch.setattr("fencepost.worker.sending.claim.claim_due_deliveries", claim_and_fan_out)
    simulation.wait(HOUR)
    simulation.beat()
    worker.steps["claim"]()
    assert in_flight(worker) & set(events) == {events[0]}


def test_an_endpoint_that_is_being_served_does_not_wait_for_the_next_search(crowd, receivers):
    simulation = receivers.simulation
    worker = simulation.workers[0]
    events = crowd.publish("z")
    worker.steps["fanout"]()
    worker.steps["claim"]()
    (lease,) = worker.transport.open
    worker.transport.answer(lease, AttemptResult(400))
    worker.steps["settle"]()
    simulation.wait(2)
    worker.steps["claim"]()
    with simulation.people.transaction():
        replay_delivery(simulation.people, lease.delivery_id, actor="dana")
    worker.steps["claim"]()
    assert in_flight(worker) == set(events)


def test_retries_that_hang_leave_half_of_the_slots_free(crowd, receivers):
    simulation = receivers.simulation
    worker = simulation.workers[0]
    worker.in_flight.concurrency = 8
    simulation.wait(HOUR)
    simulation.beat()
    for _ in crowd.failed:
        simulation.wait(0.1)
        worker.steps["claim"]()
    assert len(in_flight(worker)) == 4


def test_removed_subscription_is_dead_lettered_before_its_retry_is_due(crowd, receivers):
    with (people := receivers.simulation.people).transaction():
        subscriptions.remove_subscription(people, crowd.ids["A"], actor="dana")
    receivers.run(2, every=2)
    assert receivers.dead == crowd.failed[:1]


def test_a_paused_endpoint_gets_its_test_and_after_a_resume_its_events(crowd, receivers):
    with (people := receivers.simulation.people).transaction():
        subscriptions.pause_subscription(people, crowd.ids["z"], actor="dana")
    events = crowd.publish("zz")
    producer = Producer(Keyring.parse(receivers.simulation.keys[0]))
    with people.transaction():
        test = publish_test_event(people, crowd.ids["z"], producer=producer, actor="dana")
    receivers.run()
    assert list(receivers.arrivals) == [test]
    with people.transaction():
        subscriptions.resume_subscription(people, crowd.ids["z"], actor="dana")
    receivers.run(2, every=2)
    assert list(receivers.arrivals) == [test, *events]


def test_a_tenant_gets_a_turn_for_each_of_its_failing_endpoints(receivers, monkeypatch):
    use_shortlists(monkeypatch)
    monkeypatch.setattr("fencepost.worker.sending.shortlist._SECONDS_PER_SUBSCRIPTION", 1)
    for tenant in "ab" * 20:
        receivers.add(tenant=tenant)
    receivers.answer(RETRY_IN_AN_HOUR)
    for tenant in "ab":
        receivers.publish(tenant=tenant)
    receivers.run(20)
    simulation = receivers.simulation
    simulation.wait(HOUR)
    simulation.beat()
    worker = simulation.workers[0]
    for _ in range(30):
        simulation.wait(0.06)
        worker.steps["claim"]()
    assert len(worker.transport.open) == 40


@pytest.fixture
def worker_beside_hanging(receivers):
    """A worker with 64 slots, an endpoint that has answered it, and 80 that it has not tried."""
    worker = receivers.simulation.workers[0]
    worker.in_flight.concurrency = 64
    for name in ("well", "quiet"):
        receivers.add(event_type_patterns=[f"to.{name}"])
    for number in range(80):
        receivers.add(event_type_patterns=["to.all", f"to.group{number // 10}"])
    receivers.publish(1, "to.well")
    send_for(receivers, worker, 0.1)
    answer_all(worker)
    return worker


def send_for(receivers, worker, seconds):
    for _ in range(5):
        receivers.simulation.wait(seconds / 5)
        receivers.simulation.beat()
        worker.steps["fanout"]()
        worker.steps["claim"]()


def answer_all(worker):
    for lease in list(worker.transport.open):
        worker.transport.answer(lease, OK)
    worker.steps["settle"]()


@pytest.mark.parametrize(
    ("types", "slots"),
    [(["to.all"], 62), ([f"to.group{number}" for number in range(8)], 48)],
    ids=["together", "gradually"],
)
def test_endpoints_that_begin_to_hang_leave_slots_for_one_that_answers(
    receivers, worker_beside_hanging, types, slots
):
    worker = worker_beside_hanging
    for type_ in types:
        receivers.publish(1, type_)
        send_for(receivers, worker, max(1, 4 / len(types)))
    assert len(worker.transport.open) == slots
    (well,) = receivers.publish(1, "to.well")
    worker.steps["fanout"]()
    assert well in in_flight(worker)

    (quiet,) = receivers.publish(1, "to.quiet")
    answer_all(worker)
    send_for(receivers, worker, 1)
    assert quiet in in_flight(worker)
