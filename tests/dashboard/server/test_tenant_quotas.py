"""Per-tenant limits on concurrent requests, and the capacity kept for publishing and probes."""

import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from dataclasses import replace

import pytest
import requests
from flask import request

from fencepost.dashboard.db.budget import IS_PAGE_REQUEST_ENVIRON_KEY
from fencepost.dashboard.db.models import db
from fencepost.dashboard.server import admission
from fencepost.dashboard.server.tenant_quotas import (
    QuotaExceededError,
    TenantQuotas,
    TenantRequestLimits,
)
from fencepost.expressions.sandbox import Sandbox
from fencepost.store.connection_budget import MAX_DASHBOARD_CONNECTIONS
from support.caller import Caller, populate
from support.dashboard import Api, start, stop
from support.ports import free_port
from support.waiting import eventually


def publishes(route):
    return route.method == "POST" and route.path.removesuffix("/<event_type>") == "/api/v1/events"


@pytest.fixture
def state(app):
    """One request at a time for each tenant, and none that waits."""
    found = app.extensions["fencepost_admission"]
    found.pages, found.publishing = (
        TenantQuotas(TenantRequestLimits(running=1, admitted=1)) for _ in range(2)
    )
    return found


def api_of(app, records, tenant):
    return Api(app.test_client(), {"admin": records.token("admin", tenant=tenant)})


@pytest.mark.slow
@pytest.mark.parametrize("by", ["token", "session"])
def test_every_route_counts_against_the_tenants_quota(app, records, token, state, by):
    ids = populate(app, records, "ours", "acme") | {"prefix": "ours"}
    caller, other = Caller(app, records, by, token), api_of(app, records, "globex")
    with state.pages.hold_slot("acme"):
        for route in caller.routes:
            assert caller.ask(route, ids)[:3] == ("202" if publishes(route) else "429"), route
        other.get("/subscriptions")
    with state.publishing.hold_slot("acme"):
        for route in caller.routes:
            if publishes(route):
                assert caller.ask(route, ids)[:3] == "429", route
        other.publish("a.b", b"{}")
    assert (
        state.pages.count_running_and_waiting("acme")
        == state.publishing.count_running_and_waiting("acme")
        == 0
    )


def test_cached_credential_over_its_quota_gets_429_without_a_query(
    app, records, state, monkeypatch
):
    api = api_of(app, records, "acme")
    api.get("/subscriptions")
    monkeypatch.delattr("fencepost.store.access.identities.authenticate_token")
    with state.pages.hold_slot("acme"):
        assert api.call("GET", "/subscriptions", status=429).headers["Retry-After"] == "1"


def test_export_holds_its_slot_until_it_is_read_or_closed(app, records, state):
    headers = {"Authorization": f"Bearer {records.token(tenant='acme')}"}
    for end in ("get_data", "close"):
        export = app.test_client().get("/dlq/export.csv", headers=headers)
        assert state.pages.count_running_and_waiting("acme") == 1
        getattr(export, end)()
        assert state.pages.count_running_and_waiting("acme") == 0


def test_publishing_and_probes_work_while_page_capacity_is_exhausted(app, records):
    api, threads = api_of(app, records, None), app.extensions["fencepost_admission"].page_threads
    with app.app_context():
        engine = db.engine
    engine.pool._timeout = 0.01  # noqa: SLF001
    with ExitStack() as held:
        with app.test_request_context():
            request.environ[IS_PAGE_REQUEST_ENVIRON_KEY] = True
            for _ in range(MAX_DASHBOARD_CONNECTIONS - MAX_DASHBOARD_CONNECTIONS // 4):
                held.enter_context(engine.connect()).invalidate()  # must free its pool slot
                held.enter_context(engine.connect())
        assert api.get("/subscriptions", status=503)["code"] == "database_unavailable"
        for _ in range(admission.MAX_CONCURRENT_PAGE_REQUESTS):
            held.enter_context(threads)
        assert api.get("/subscriptions", status=503)["code"] == "overloaded"
        api.publish("a.b", b"{}")
        assert api.client.get("/readyz").status_code == 200
    api.get("/subscriptions")


@pytest.mark.slow
@pytest.mark.parametrize("by", ["token", "session"])
def test_no_route_holds_a_connection_while_an_expression_runs(app, records, token, monkeypatch, by):
    with app.app_context():
        pool, run, seen = db.engine.pool, Sandbox.run_within_time_budget, []
    api = api_of(app, records, "acme")
    cursor = api.post("/listen/poll", json={})["cursor"]
    ids = populate(app, records, "ours", "acme") | {"prefix": "ours"}
    records.conn.execute("UPDATE webhook_subscriptions SET filter = 'has(payload.a)'")
    caller, evaluating = Caller(app, records, by, token), set()
    monkeypatch.setattr(
        Sandbox,
        "run_within_time_budget",
        lambda *a, **k: seen.append(pool.checkedout()) or run(*a, **k),
    )
    for route in caller.routes:
        if route.method in {"POST", "PATCH"} and "/subscriptions" in route.path:
            for more in ({}, {"try": "1"}) if "/api/" not in route.path else ({},):
                before = len(seen)
                if not route.path.endswith("/remove"):
                    caller.ask(route, ids, filter=f"payload.a != '{before}'", **more)
                evaluating |= {route} if seen[before:] else set()
    before = len(seen)
    api.post("/listen/poll", json={"cursor": cursor, "subscription": ids["subscription_id"]})
    assert seen[before:]
    assert len(evaluating) == (5 if by == "token" else 2)  # add, edit and, in the API, try
    assert set(seen) == {0}


@pytest.mark.slow
def test_tenants_flood_of_slow_requests_blocks_no_other_tenant_or_publishing(
    records, environ, db_url, tmp_path
):
    bind = f"127.0.0.1:{free_port()}"
    tokens = {name: records.token("admin", tenant=name) for name in ("acme", "globex")}

    def ask(tenant, path, **body):
        headers = {"Authorization": f"Bearer {tokens[tenant]}"} if tenant else {}
        method = "POST" if body else "GET"
        return requests.request(method, f"http://{bind}{path}", headers=headers, timeout=60, **body)

    settings = environ(db_url, bind=bind, dashboard_processes=1)
    process = start(settings, tmp_path / "log", f"http://{bind}")
    waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = %s::regclass"
    try:
        with ThreadPoolExecutor(40) as threads, records.conn.transaction():
            records.conn.execute("LOCK webhook_replays")
            flood = [threads.submit(ask, "acme", "/api/v1/replays") for _ in range(40)]
            answers = (each.result() for each in as_completed(flood))
            assert next(one for one in answers if one.status_code == 429).headers["Retry-After"]
            assert (
                records.value(waiting, "webhook_replays")
                <= admission.TENANT_PAGE_REQUEST_LIMITS.running
            )
            assert ask(None, "/readyz").status_code == 200
            assert ask("globex", "/api/v1/subscriptions").status_code == 200
            for tenant in tokens:
                assert ask(tenant, "/api/v1/events/a.b", json={}).status_code == 202
        assert ask("acme", "/api/v1/replays").status_code == 200
    finally:
        stop(process)


def test_requests_queue_in_order_and_are_rejected_on_overflow_or_timeout():
    shares, order = TenantQuotas(TenantRequestLimits(running=1, admitted=3)), []

    def ask(name):
        with shares.hold_slot("acme"):
            order.append(name)

    with ThreadPoolExecutor() as threads, shares.hold_slot("acme"):
        for n in (2, 3):
            threads.submit(ask, n)
            eventually(lambda n=n: shares.count_running_and_waiting("acme") == n)
        with pytest.raises(QuotaExceededError):
            ask("one too many")
    assert order == [2, 3]
    shares.limits = replace(shares.limits, wait_seconds=0.01)
    with shares.hold_slot("acme"), pytest.raises(QuotaExceededError):
        ask("too late")
    assert shares.count_running_and_waiting("acme") == 0


def test_only_requests_that_overlap_are_paced():
    shares = TenantQuotas(TenantRequestLimits(running=2, admitted=2, part=1e-9, wait_seconds=0.05))
    for _ in range(3):
        with shares.hold_slot("acme"):
            pass
    with shares.hold_slot("acme"):
        with shares.hold_slot("acme"):
            pass
        began = time.monotonic()
        with pytest.raises(QuotaExceededError), shares.hold_slot("acme"):
            pass
        assert time.monotonic() - began >= 0.05
        with shares.hold_slot("globex"):
            pass
