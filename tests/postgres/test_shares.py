"""No tenant takes a whole worker, and subscriptions without a tenant together count as one."""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from random import Random

import psycopg
import pytest

from fencepost.deliveries.models import Reply
from fencepost.publish import Producer, publish
from fencepost.worker.in_flight import SHORT_TURN
from fencepost.worker.loop import StepConnection
from support.factories import subscribe
from support.workers import SteppedWorker


class Site:
    """One worker, whose requests stay open until the test answers them."""

    def __init__(self, db, worker, keyring, endpoint_keyring):
        self.db, self.worker = db, worker
        self.producer, self._endpoint_keyring = Producer(keyring=keyring), endpoint_keyring
        self.sent = []

    def subscribe(self, name, tenant, count=1, **terms):
        for n in range(count):
            url = f"http://127.0.0.1/{name}/{n}"
            patterns = {"event_type_patterns": [name]} if tenant in (None, "*") else {}
            subscribe(self.db, self._endpoint_keyring, url, tenant=tenant, **patterns, **terms)

    def publish(self, name, tenant, *, is_sealed=True):
        """Only a sealed event can be leased by the fan-out."""
        tenant = "anybody" if tenant == "*" else tenant
        with self.db.transaction():
            if is_sealed:
                publish(self.db, name, {}, tenant=tenant, producer=self.producer)
            else:
                self.db.execute("SELECT webhook_publish(%s, '{}', tenant => %s)", (name, tenant))
        self.worker.steps["fanout"]()

    def claim_until_idle(self):
        for _ in range(200):
            if self.worker.steps["claim"]() > 0:
                return
        raise AssertionError("the claim never rests")

    def answer(self, most=None):
        for lease in list(self.worker.desk.open)[:most]:
            self.worker.desk.answer(lease, Reply(200))
        self.worker.steps["settle"]()

    def count(self):
        return Counter(request.url.split("/")[3] for request in self.sent)


@pytest.fixture
def site(superuser_url, settings, keyring, endpoint_keyring, monkeypatch):
    monkeypatch.setattr("fencepost.worker.settle.IDLE_SECONDS", 0)
    with (
        psycopg.connect(superuser_url, autocommit=True) as db,
        closing(StepConnection(superuser_url, name="test")) as link,
    ):

        def make(**chosen):
            worker = SteppedWorker(
                settings(superuser_url, lease_seconds=600, **chosen),
                link,
                name="w",
                clock=lambda: 0.0,
                rng=Random(1),
                on_request=lambda request: made.sent.append(request),  # noqa: PLW0108 - made later
            )
            made = Site(db, worker, keyring, endpoint_keyring)
            made.subscribe("small", "small")
            made.claim_until_idle()
            return made

        yield make


@pytest.mark.slow
@pytest.mark.parametrize("tenant", [None, "*", "big"])
def test_a_tenant_waits_one_turn_for_an_event_with_many_subscriptions(site, tenant):
    site = site()
    site.subscribe("big", tenant, 300)
    site.publish("small", "small")
    site.publish("big", tenant, is_sealed=False)
    for served in range(2, 6):
        site.publish("small", "small", is_sealed=False)
        before = site.count()["big"]
        while site.count()["small"] < served:
            site.worker.steps["claim"]()
        assert site.count()["big"] - before <= SHORT_TURN
        site.answer()
    while site.count()["big"] < 300:
        site.claim_until_idle()
        assert site.worker.desk.open, "some are never served"
        site.answer()


@pytest.mark.parametrize("events", [1, 6], ids=["claimed", "also leased at fan-out"])
@pytest.mark.parametrize("tenant", [None, "*", "big"])
def test_endpoints_that_hang_leave_a_third_of_the_slots(site, tenant, events):
    site = site(concurrency=30)
    site.subscribe("big", tenant, 60 // events)
    for _ in range(events):
        site.publish("big", tenant)
    site.claim_until_idle()
    assert 18 <= site.count()["big"] <= 20
    site.publish("small", "small")
    site.claim_until_idle()
    assert site.count()["small"] == 1


def test_two_tenants_in_one_batch_leave_slots_to_a_third(site):
    site = site(concurrency=30)
    for tenant in ("a", "b"):
        site.subscribe(tenant, tenant, 30)
    with site.db.transaction():
        for tenant in ("a", "b"):
            publish(site.db, tenant, {}, tenant=tenant, producer=site.producer)
    site.worker.steps["fanout"]()
    site.claim_until_idle()
    assert 20 <= len(site.sent) < 30


def test_subscriptions_without_room_keep_their_place(site):
    site = site(concurrency=6)
    site.subscribe("big", None, 12)
    for _ in range(3):
        site.db.execute("SELECT webhook_publish('big', '{}')")
    site.worker.steps["fanout"]()
    while len(site.sent) < 24:
        site.claim_until_idle()
        site.answer(1)
    assert len({request.url for request in site.sent}) == 12
