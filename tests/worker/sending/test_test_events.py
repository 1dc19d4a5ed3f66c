"""A test event has one attempt, outside the order, and no effect on health."""

import random
from contextlib import closing
from datetime import timedelta

import psycopg
import pytest

from fencepost.models import AttemptResult, ErrorClass
from fencepost.producer import Producer
from fencepost.store.configuration.subscriptions import pause_subscription, turn_off_subscription
from fencepost.store.history.deliveries import get_delivery, replay_delivery
from fencepost.store.history.timelines import read_detailed_delivery
from fencepost.store.publishing.publish import publish_test_event
from fencepost.store.sending.leases import reclaim_expired_leases
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import pass_time, subscribe
from support.workers import SteppedWorker

TEST, REAL = "fencepost.test", "invoice.paid"


class Endpoint:
    """A subscription, a worker that sends to it, and the requests that arrive."""

    def __init__(self, conn, settings, link, keyring, endpoint_keyring, **columns):
        self.conn, self.keyring, self.tenant = conn, keyring, columns.get("tenant")
        self._settings, self._link = settings, link
        self.id, _ = subscribe(conn, endpoint_keyring, "https://receiver.test", **columns)
        self.requests = []
        self._seen = 0
        self.start_worker()

    def start_worker(self):
        self.worker = SteppedWorker(
            self._settings, self._link, name="a", clock=lambda: 0.0, rng=random.Random(0),
            on_request=self.requests.append,
        )  # fmt: skip

    def test(self):
        with self.conn.transaction():
            publish_test_event(self.conn, self.id, producer=Producer(self.keyring), actor="ann")

    def publish(self, count=1):
        query = "SELECT webhook_publish(%s, '{}', tenant => %s) FROM generate_series(1, %s)"
        self.conn.execute(query, (REAL, self.tenant, count))

    def edit(self, assignments):
        self.conn.execute(f"UPDATE webhook_subscriptions SET {assignments}")

    def edit_tenant(self, assignments):
        self.conn.execute(f"UPDATE webhook_tenants SET {assignments}")

    def arrivals(self):
        """Run the worker, and return the types of the requests that arrived since the last call."""
        for step in ("heartbeat", "fanout", "claim", "claim", "claim"):
            self.worker.steps[step]()
        arrived, self._seen = self.requests[self._seen :], len(self.requests)
        return sorted(self._type_of(request.lease) for request in arrived)

    def answer(self, event_type, status, *headers):
        """Answer the oldest open request of a type, and return its delivery's id."""
        lease = next(
            each for each in self.worker.transport.open if self._type_of(each) == event_type
        )
        self.worker.transport.answer(lease, AttemptResult(status, headers=headers))
        self.worker.steps["settle"]()
        return lease.delivery_id

    def _type_of(self, lease):
        return get_delivery(self.conn, lease.delivery_id).event_type


@pytest.fixture(params=[None, "acme"])
def tenant(request):
    return request.param


@pytest.fixture
def make(superuser_url, db_url, settings, keyring, endpoint_keyring):
    with (
        psycopg.connect(superuser_url, autocommit=True) as conn,
        closing(ReconnectingDbConnection(db_url, name="test", prefers_indexes=True)) as link,
    ):
        yield lambda **columns: Endpoint(
            conn, settings(db_url), link, keyring, endpoint_keyring, **columns
        )


def stop(endpoint, how):
    with endpoint.conn.transaction():
        how(endpoint.conn, endpoint.id, reason="repair", actor="ann")


@pytest.mark.parametrize("status", [410, 429, 500])
def test_failed_test_event_is_discarded_without_retry_pause_or_slowdown(make, status):
    endpoint = make(ordered=True)
    endpoint.test()
    assert endpoint.arrivals() == [TEST]
    id_ = endpoint.answer(TEST, status, ("Retry-After", "600"))
    endpoint.publish()
    assert endpoint.arrivals() == [REAL]
    endpoint.answer(REAL, 200)
    pass_time(endpoint.conn, 3600)
    assert endpoint.arrivals() == []
    assert endpoint.worker.in_flight.slowed_down_subscriptions() == {}
    details = read_detailed_delivery(endpoint.conn, id_)
    assert (details.delivery.max_attempts, details.delivery.last_status) == (1, status)
    assert details.delivery.discarded_at
    assert str(status) in details.explanation.state


def test_a_replayed_test_has_one_attempt_and_passes_a_pause(make):
    endpoint = make(ordered=True)
    endpoint.test()
    endpoint.arrivals()
    id_ = endpoint.answer(TEST, 500)
    stop(endpoint, pause_subscription)
    with endpoint.conn.transaction():
        assert replay_delivery(endpoint.conn, id_, actor="ann").max_attempts == 1
    assert endpoint.arrivals() == [TEST]
    endpoint.answer(TEST, 500)
    pass_time(endpoint.conn, 3600)
    assert endpoint.arrivals() == []


@pytest.mark.parametrize("head", ["in flight", "retrying"])
def test_only_a_test_event_bypasses_a_blocked_ordered_queue(make, tenant, head):
    endpoint = make(ordered=True, tenant=tenant)
    endpoint.publish(3)
    assert endpoint.arrivals() == [REAL]
    if head == "retrying":
        endpoint.answer(REAL, 503, ("Retry-After", "600"))
    endpoint.test()
    assert endpoint.arrivals() == [TEST]
    endpoint.answer(TEST, 200)
    assert endpoint.arrivals() == []


@pytest.mark.parametrize("is_ordered_later", [False, True])
def test_hanging_tests_hold_up_no_ordered_event(make, tenant, is_ordered_later):
    endpoint = make(ordered=not is_ordered_later, tenant=tenant)
    for _ in range(6):
        endpoint.test()
    assert endpoint.arrivals() == [TEST] * 4
    endpoint.edit("ordered = true")
    endpoint.publish(2)
    assert endpoint.arrivals() == [REAL]
    endpoint.answer(REAL, 200)
    assert endpoint.arrivals() == [REAL]
    endpoint.answer(TEST, 200)
    assert endpoint.arrivals() == [TEST]


def test_pending_test_event_does_not_let_a_replay_bypass_the_order(make, tenant):
    endpoint = make(ordered=True, tenant=tenant)
    endpoint.publish(2)
    endpoint.arrivals()
    first = endpoint.answer(REAL, 200)
    assert endpoint.arrivals() == [REAL]
    with endpoint.conn.transaction():
        replay_delivery(endpoint.conn, first, actor="ann")
    endpoint.test()
    assert arrivals_while_tests_are_locked(endpoint) == []
    assert endpoint.arrivals() == [TEST]


def arrivals_while_tests_are_locked(endpoint):
    """Return what arrives while another session has locked the tests' rows."""
    endpoint.worker.steps["fanout"]()
    with endpoint.conn.transaction():
        query = "SELECT FROM webhook_deliveries WHERE event_type = %s FOR UPDATE"
        endpoint.conn.execute(query, (TEST,))
        return endpoint.arrivals()


def test_a_test_overtakes_a_backlog_and_its_success_ends_no_slowdown(make, tenant):
    endpoint = make(tenant=tenant)
    endpoint.publish(10)
    assert endpoint.arrivals() == [REAL] * 2
    endpoint.answer(REAL, 503, ("Retry-After", "600"))
    endpoint.test()
    assert endpoint.arrivals() == [TEST]
    endpoint.answer(TEST, 200)
    assert endpoint.arrivals() == []
    assert endpoint.id in endpoint.worker.in_flight.slowed_down_subscriptions()


@pytest.mark.parametrize("how", [pause_subscription, turn_off_subscription])
@pytest.mark.parametrize("ordered", [False, True])
def test_only_a_test_event_is_sent_to_a_paused_or_off_subscription(make, tenant, ordered, how):
    endpoint = make(ordered=ordered, tenant=tenant)
    endpoint.publish(3)
    endpoint.worker.fan_out_without_room()
    stop(endpoint, how)
    endpoint.test()
    assert arrivals_while_tests_are_locked(endpoint) == []
    assert endpoint.arrivals() == [TEST]
    endpoint.answer(TEST, 200)
    assert endpoint.arrivals() == []
    query = "SELECT max(fencing_token) FROM webhook_deliveries WHERE event_type = %s"
    assert endpoint.conn.execute(query, (REAL,)).fetchone() == (0,)


def test_a_test_waits_for_its_tenants_pause(make):
    endpoint = make(tenant="acme")
    endpoint.edit_tenant("paused_reason = 'unpaid', paused_at = now()")
    endpoint.test()
    assert endpoint.arrivals() == []
    endpoint.edit_tenant("paused_reason = NULL, paused_at = NULL")
    assert endpoint.arrivals() == [TEST]


@pytest.mark.parametrize("limit", ["max_in_flight = 1", "rate_limit_per_second = 0.01"])
@pytest.mark.parametrize("whose", ["edit", "edit_tenant"])
@pytest.mark.parametrize("ordered", [False, True])
def test_a_test_event_obeys_rate_and_concurrency_limits(make, ordered, whose, limit):
    endpoint = make(tenant="acme", ordered=ordered)
    getattr(endpoint, whose)(limit)
    stop(endpoint, pause_subscription)
    endpoint.test()
    endpoint.test()
    assert endpoint.arrivals() == [TEST]
    endpoint.answer(TEST, 200)
    if "rate" in limit:
        assert endpoint.arrivals() == []
        pass_time(endpoint.conn, 101)
    assert endpoint.arrivals() == [TEST]


def test_a_test_event_is_delivered_after_three_worker_crashes(make, tenant):
    endpoint = make(ordered=True, tenant=tenant)
    stop(endpoint, pause_subscription)
    endpoint.publish()
    endpoint.test()
    for crash in range(1, 4):
        assert endpoint.arrivals() == [TEST]
        pass_time(endpoint.conn, 100 * crash)
        assert reclaim_expired_leases(endpoint.conn, worker_id="other", silence=timedelta())
        endpoint.start_worker()
    assert endpoint.arrivals() == [TEST]
    assert get_delivery(endpoint.conn, endpoint.answer(TEST, 200)).current_state == "DELIVERED"


def test_a_proxy_failure_of_a_test_holds_back_no_event(make):
    endpoint = make()
    endpoint.test()
    endpoint.arrivals()
    (lease,) = endpoint.worker.transport.open
    failure = AttemptResult(None, ErrorClass.LOCAL_ERROR, "no proxy", detail={"proxy": True})
    endpoint.worker.transport.answer(lease, failure)
    endpoint.worker.steps["settle"]()
    endpoint.publish()
    assert endpoint.arrivals() == [REAL]
