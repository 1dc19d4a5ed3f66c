"""The dashboard while a node lags or fails within a request, or while a tenant is moving."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from fencepost.dashboard import auth
from fencepost.dashboard.db import database
from fencepost.operations import dead_letters
from fencepost.store.connection_budget import MIN_DASHBOARD_CONNECTIONS
from support.dashboard import Api, portal_client


def dashboard(fleet, new_app):
    """Return an app, its API, and the endpoint of a tenant on node b."""
    app = new_app(fleet.a)
    api = Api(app.test_client(), {"admin": fleet.a.records.token("admin")})
    fleet.tenant("globex", "b")
    return app, api, api.subscribe(tenant="globex")["id"]


def log_in(app, cookie):
    client = app.test_client()
    client.set_cookie("fencepost_session", cookie)
    return client


def test_portal_page_loads_if_the_owner_crashes_after_the_login_check(fleet, new_app, monkeypatch):
    app, _, _ = dashboard(fleet, new_app)
    customer, bind = portal_client(app, fleet.a.records, "globex"), auth.bind_request_to_tenant
    fleet.catch_up()

    def bind_then_crash(tenant):
        bind(tenant)
        monkeypatch.undo()
        fleet.a.crash()

    monkeypatch.setattr(auth, "bind_request_to_tenant", bind_then_crash)
    assert customer.get("/portal/events").status_code == 200


def test_concurrent_pages_needing_two_nodes_do_not_deadlock_the_pools(fleet, new_app, monkeypatch):
    monkeypatch.setattr(database, "POOL_SIZE", MIN_DASHBOARD_CONNECTIONS)
    app, _, sub = dashboard(fleet, new_app)
    cookie, (delivery,) = fleet.a.records.user("dana", "admin"), fleet.b.records.deliveries(sub)
    count, together, on_b = (
        dead_letters.count_matching_deliveries,
        threading.Barrier(4),
        threading.Semaphore(0),
    )

    def count_together(ctx, scope):  # for the navigation, with a connection in hand
        database.current_request_connection()
        on_b.release()
        with suppress(threading.BrokenBarrierError):
            together.wait(2)
        return count(ctx, scope)

    def get(path):
        return log_in(app, cookie).get(path).status_code

    assert get("/settings") == get(f"/deliveries/{delivery}") == 200
    monkeypatch.setattr(dead_letters, "count_matching_deliveries", count_together)
    with ThreadPoolExecutor(4) as threads:
        pages = [threads.submit(get, f"/deliveries/{delivery}") for _ in range(2)]
        on_b.acquire()
        on_b.acquire(timeout=1)
        pages += [threads.submit(get, "/settings") for _ in range(2)]
    assert [page.result() for page in pages] == [200] * 4


def test_unmigrated_node_is_a_503_that_names_the_node(fleet, new_app):
    _, api, _ = dashboard(fleet, new_app)
    fleet.b.rows("ALTER TABLE webhook_replays DROP COLUMN nodes CASCADE")
    fleet.b.rows("UPDATE fencepost_schema_version SET version_num = '0053'")
    answer = api.call("GET", "/replays")
    assert (answer.status_code, answer.json["code"]) == (503, "schema_unknown")
    assert "node b" in answer.json["detail"].lower()


def test_a_customer_sees_an_endpoint_that_has_not_reached_its_node(fleet, new_app):
    app, api, first = dashboard(fleet, new_app)
    customer = portal_client(app, fleet.a.records, "globex")
    theirs = {"Authorization": f"Bearer {fleet.a.records.token('admin', tenant='globex')}"}
    pause = {"reason": "our own maintenance"}
    api.client.post(f"/api/v1/subscriptions/{first}/pause", json=pause, headers=theirs)
    (delivery,) = fleet.b.records.deliveries(first)
    assert "our own maintenance" in customer.get(f"/portal/subscriptions/{first}").text
    assert "by an operator" not in customer.get(f"/portal/deliveries/{delivery}").text
    timeline = api.client.get(f"/api/v1/deliveries/{delivery}/timeline", headers=theirs)
    assert "by an operator" not in timeline.text

    name = fleet.b.value("SELECT subname FROM pg_subscription")
    fleet.b.rows(f"ALTER SUBSCRIPTION {name} DISABLE")
    sub = fleet.a.records.subscription("late", tenant="globex").id
    for path in ("/subscriptions", f"/subscriptions/{sub}", f"/subscriptions/{sub}/confirm/pause"):
        assert customer.get(f"/portal{path}").status_code == 200, path
        assert api.client.get(path, headers=theirs).status_code == 200, path
    for path in ("/overview", "/tenants", "/tenants/globex", "/api/v1/tenants/globex"):
        assert api.client.get(path, headers=theirs).status_code == 200, path


def test_portal_calls_a_pause_reason_unreadable_while_the_owner_is_down(fleet, new_app):
    app, api, sub = dashboard(fleet, new_app)
    customer = portal_client(app, fleet.a.records, "globex")
    operator = log_in(app, fleet.a.records.user("dana", "admin"))
    theirs = {"Authorization": f"Bearer {fleet.a.records.token('admin', tenant='globex')}"}
    api.client.post(
        f"/api/v1/subscriptions/{sub}/pause", json={"reason": "repairs"}, headers=theirs
    )
    fleet.catch_up()
    fleet.a.crash()
    assert "the reason cannot be read" in customer.get(f"/portal/subscriptions/{sub}").text
    assert "(repairs)." in operator.get(f"/subscriptions/{sub}").text


def test_operator_pages_show_a_move_and_mark_unavailable_figures(fleet, new_app):
    app, api, sub = dashboard(fleet, new_app)
    fleet.tenant("acme", "a")
    other = api.subscribe(tenant="acme")["id"]
    operator = log_in(app, fleet.a.records.user("dana", "admin"))
    theirs = {"Authorization": f"Bearer {fleet.a.records.token('admin', tenant='globex')}"}
    fleet.a.rows("INSERT INTO webhook_moves (tenant, source, target) VALUES ('globex', 'b', 'a')")
    for path in ("/tenants/globex", "/nodes"):
        page = operator.get(path).text
        assert "fencepost tenant move globex --to a" in page
        assert "deliveries may be missing" in page
    assert 'data-testid="move"' not in operator.get("/tenants/acme").text
    own = api.client.get("/tenants/globex", headers=theirs)
    assert (own.status_code, 'data-testid="move"' in own.text) == (200, False)

    fleet.b.crash()
    rows = dict(
        re.findall(r'(?s)<tr id="row-(.*?)"(.*?)</tr>', operator.get("/subscriptions").text)
    )
    assert "node b" in rows[sub]
    assert ">None<" not in rows[sub]
    assert ">None<" in rows[other]
    page = operator.get(f"/subscriptions/{sub}").text
    assert 'data-testid="tenant-away"' in page
    assert 'data-testid="tile-waiting"' not in page
    assert 'data-testid="tile-waiting"' in operator.get(f"/subscriptions/{other}").text


def test_a_bound_token_reads_no_node_names_on_the_operators_pages(fleet, new_app):
    _, api, sub = dashboard(fleet, new_app)
    fleet.a.rows("UPDATE webhook_tenants SET former_nodes = '{a}'")
    for node in fleet:
        node.records.dead(sub, 1)
    theirs = Api(api.client, {"admin": fleet.a.records.token("admin", tenant="globex")})
    scope = {"filter": {"state": "dlq"}, "reason": "fixed"}
    replay = f"/replays/{theirs.post('/replays', json=scope, status=201)['id']}"
    theirs.post(f"{replay}/start")

    def page(path, who):
        return api.client.get(path, headers={"Authorization": f"Bearer {who.tokens['admin']}"}).text

    assert "Node b" in page(replay, api)
    assert "Node b" not in page(replay, theirs)
    fleet.b.crash()
    for path in (replay, f"{replay}/confirm/cancel"):
        assert "Node b" in page(path, api)
        assert "Node b" not in page(path, theirs)
