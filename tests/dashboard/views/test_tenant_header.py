"""Requests to an all-tenants (``*``) subscription name the event's tenant in a header."""

import pytest

from fencepost.publish import publish
from fencepost.worker.worker import Worker
from support.dashboard import Api
from support.receiver import Receiver
from support.workers import WorkerThread

HEADER = "Fencepost-Tenant"
NAMED = {"acme": "acme", "a/b:ü 5%": "a/b:%C3%BC%205%25", None: None}


@pytest.mark.slow
def test_tenant_header_is_sent_only_to_all_tenants_subscriptions(
    app, records, settings, db_url, admin, post
):
    api = Api(app.test_client(), {"admin": records.token("admin")})
    producer = app.extensions["fencepost"].producer()
    polls = [{"tenant": tenant} for tenant in ("*", "acme")]
    polls = [one | {"cursor": api.post("/listen/poll", json=one)["cursor"]} for one in polls]
    worker = Worker(settings(db_url, tenant_allow_networks="127.0.0.0/8"))
    with Receiver() as archive, Receiver() as own, WorkerThread(worker):
        records.subscription("archive", url=archive.url, tenant="*")
        records.subscription("own", url=own.url, tenant="acme")
        for tenant in NAMED:  # leased by the fan-out
            with records.conn.transaction():
                publish(records.conn, "a.b", {"n": tenant}, tenant=tenant, producer=producer)
        archive.wait_for(3)
        for tenant in NAMED:  # claimed
            records.value("SELECT webhook_publish('a.b', '{}', tenant => %s)", tenant)
        requests = archive.wait_for(6) + own.wait_for(2)

    tenants = dict(records.conn.execute("SELECT id::text, tenant FROM webhook_events").fetchall())
    for n, got in enumerate(requests):
        expected = NAMED[tenants[got.header("webhook-id")]] if n < 6 else None
        path = f"/deliveries/{got.header('Fencepost-Delivery')}"
        assert dict(got.headers).get(HEADER) == expected
        assert dict(api.get(f"{path}/attempts/1")["headers"]).get(HEADER) == expected
        command = post(admin, f"{path}/payload/reveal").text
        assert f"{HEADER}: {expected}" in command if expected else HEADER not in command
    everyones, acmes = (api.post("/listen/poll", json=one)["data"] for one in polls)
    assert [one["headers"].get(HEADER) for one in everyones] == [*NAMED.values()] * 2
    assert [one["headers"].get(HEADER) for one in acmes] == [None, None]
