"""No tenant takes a whole worker, and subscriptions without a tenant together count as one."""

import pytest

from fencepost.publish import publish
from fencepost.worker.sending.turns import SHORT_TENANTLESS_TURN
from support.site import open_site


@pytest.fixture
def site(superuser_url, settings, keyring, endpoint_keyring):
    with open_site(superuser_url, settings, keyring, endpoint_keyring) as make:
        yield make


@pytest.mark.slow
@pytest.mark.parametrize("tenant", [None, "*", "big"])
def test_large_fan_out_delays_another_tenant_by_at_most_one_turn(site, tenant):
    site = site()
    site.subscribe("big", tenant, 300)
    site.publish("small", "small")
    site.publish("big", tenant, is_sealed=False)
    for served in range(2, 6):
        site.publish("small", "small", is_sealed=False)
        before = site.count()["big"]
        while site.count()["small"] < served:
            site.worker.steps["claim"]()
        assert site.count()["big"] - before <= SHORT_TENANTLESS_TURN
        site.answer()
    while site.count()["big"] < 300:
        site.claim_until_idle()
        assert site.worker.transport.open, "some are never served"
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


@pytest.mark.slow
def test_every_subscription_is_served_when_slots_are_scarce(site):
    site = site(concurrency=6)
    site.subscribe("big", None, 12)
    for _ in range(3):
        site.db.execute("SELECT webhook_publish('big', '{}')")
    site.worker.steps["fanout"]()
    while len(site.sent) < 24:
        site.claim_until_idle()
        site.answer(1)
    assert len({request.url for request in site.sent}) == 12
