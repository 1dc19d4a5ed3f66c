"""No page and no operation of the API makes a tenant with a space around its id."""

import pytest

from fencepost.worker.worker import Worker
from support.receiver import Receiver
from support.workers import WorkerThread

REFUSAL = "must not begin or end with a space"
SUBSCRIPTION = {"name": "shop", "url": "https://acme.example/hooks", "tenant": "acme "}


@pytest.fixture
def api(app, records):
    client = app.test_client()
    client.environ_base["HTTP_AUTHORIZATION"] = f"Bearer {records.token('admin')}"
    return client


def test_a_new_id_with_a_space_is_refused(api, admin, post, records):
    answers = [
        api.post("/api/v1/events/a.b?tenant=acme%20", json={}),
        api.post("/api/v1/subscriptions", json=SUBSCRIPTION),
        api.post("/api/v1/tenants/acme%20/portal-link", json={"tenant_name": "Acme"}),
        api.patch("/api/v1/tenants/acme%20", json={"max_in_flight": 3}),
        post(admin, "/events", event_type="a.b", tenant="acme ", payload="{}"),
        post(admin, "/subscriptions", **SUBSCRIPTION, event_types="a.b"),
    ]
    assert [(each.status_code, REFUSAL in each.text) for each in answers] == [(422, True)] * 6
    for table in ("webhook_tenants", "webhook_events"):
        assert not records.value(f"SELECT count(*) FROM {table}")


@pytest.mark.slow
def test_a_stored_id_with_a_space_keeps_working(api, admin, post, records, db_url, settings):
    records.conn.execute("INSERT INTO webhook_tenants (id) VALUES ('acme ')")
    assert api.post("/api/v1/tenants/acme%20/portal-link", json={}).json["url"]
    with Receiver() as receiver:
        records.subscription(tenant="acme ", url=receiver.url)
        api.post("/api/v1/events/invoice.paid?tenant=acme%20", json=1)
        post(admin, "/events", event_type="invoice.paid", tenant="acme ", payload="2")
        records.value("SELECT webhook_publish('invoice.paid', '3', tenant => 'acme ')")
        with WorkerThread(Worker(settings(db_url, tenant_allow_networks="127.0.0.0/8"))):
            assert {each.body for each in receiver.wait_for(3)} == {b"1", b"2", b"3"}
