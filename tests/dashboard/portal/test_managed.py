"""Metadata and managed subscriptions on the pages of the portal and of operators."""

import pytest

from fencepost.store.configuration import subscriptions, tenants
from support.dashboard import assert_nothing_internal, portal_client
from support.transitions import make_failing

pytestmark = pytest.mark.slow

HOME = "/portal/subscriptions"
METADATA = {"crm": "<b>4711</b>"}


def metadata_of(records, sub):
    return subscriptions.get_subscription(records.conn, sub, with_removed=True).metadata


def test_the_portal_offers_no_change_to_a_managed_endpoint_and_refuses_each(app, records):
    url = "https://hooks.test/token-0123456789abcdef"
    sub = records.subscription(tenant="acme", url=url, managed=True, metadata=METADATA).id
    incident = f"/portal/incidents/{make_failing(records, sub)}"
    delivery = records.value("SELECT id FROM webhook_deliveries")
    with records.conn.transaction():
        subscriptions.pause_subscription(records.conn, sub, actor="ann")
    customer = portal_client(app, records)
    own = f"{HOME}/{sub}"
    changes = ("pause", "resume", "remove", "reveal-secret", "rotate-secret", "revoke-secret")
    forms = ["edit", "confirm/turn-off", *(f"confirm/{name}" for name in changes)]
    for path in (HOME, own, incident, f"/portal/deliveries/{delivery}"):
        page = customer.get(path, follow_redirects=True)
        assert page.status_code == 200
        assert_nothing_internal(page.text, "4711<", "4711&", url, *(f"{own}/{x}" for x in forms))
    assert 'data-testid="why-managed"' in customer.get(own).text
    assert {customer.get(f"{own}/{name}").status_code for name in forms} == {403}
    assert {customer.post(f"{own}/{name}").status_code for name in (*changes, "update")} == {403}
    assert customer.post(f"{own}/test").status_code == 303


def test_saving_a_form_keeps_both_and_removing_the_tenant_erases_metadata(
    app, records, admin, token
):
    own = records.subscription(tenant="acme", metadata=METADATA).id
    hook = records.subscription("zap", tenant="acme", metadata=METADATA, managed=True).id
    other = records.subscription(tenant="globex", metadata=METADATA).id
    customer = portal_client(app, records)
    assert customer.post(f"{HOME}/{own}/update", data={"name": "mine"}).status_code == 303
    form = {"name": "ours", "csrf_token": token(admin)}
    assert admin.post(f"/subscriptions/{hook}/update", data=form).status_code == 303
    assert subscriptions.get_subscription(records.conn, hook).managed
    assert [metadata_of(records, each) for each in (own, hook)] == [METADATA, METADATA]
    with records.conn.transaction():
        subscriptions.remove_subscription(records.conn, own, actor="ann")
        tenants.remove_tenant(records.conn, "acme", actor="ann")
    assert [metadata_of(records, each) for each in (own, hook, other)] == [{}, {}, METADATA]


def test_operators_see_metadata_and_filter_the_list_by_it(records, viewer):
    found = records.subscription("found", metadata=METADATA).id
    other = records.subscription("other", metadata={"crm": "1"}).id
    assert "crm=&lt;b&gt;4711" in viewer.get(f"/subscriptions/{found}?tab=settings").text

    def listed(metadata, **query):
        page = viewer.get("/subscriptions", query_string={"metadata": metadata, **query})
        assert page.status_code == 200
        return [each for each in (found, other) if f"/subscriptions/{each}" in page.text]

    assert listed("crm=<b>4711</b>") == listed("crm=<b>4711</b>", sort="newest") == [found]
    assert listed("crm=2") == listed("crm") == []
