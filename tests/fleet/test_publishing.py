"""Publishing and listening over HTTP, wherever a tenant lives."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from fencepost.operations.fleet import publishing
from fencepost.operations.subscriptions import MAX_TEST_EVENTS_PER_MINUTE
from fencepost.producer import Producer
from fencepost.store.fleet import STALE_COPY_MESSAGE
from support import dashboard
from support.commands import Commands
from support.dashboard import Api
from support.ports import free_port
from support.waiting import eventually


@pytest.fixture(scope="module")
def shared(new_servers):
    with new_servers() as servers:
        servers.join("b")
        for tenant, node in (("acme", "a"), ("globex", "b"), ("nomad", "b")):
            servers.tenant(tenant, node)
        yield servers


@pytest.fixture
def api(shared, new_app):
    token = shared.a.records.token("admin")
    shared.catch_up()
    return Api(new_app(shared.b).test_client(), {"admin": token})


def where(fleet, event_type):
    query = "SELECT tenant FROM webhook_events WHERE event_type = %s ORDER BY tenant"
    return [[tenant for (tenant,) in node.rows(query, event_type)] for node in fleet]


def batch(api, event_type, *lines):
    body = "\n".join(json.dumps({"event_type": event_type, "payload": {}, **one}) for one in lines)
    return api.call("POST", "/events", data=body, content_type="application/x-ndjson")


def bound(fleet, tenant):
    token = fleet.a.records.token("admin", tenant=tenant)
    fleet.catch_up()
    return {"Authorization": f"Bearer {token}"}


def test_an_event_goes_to_its_tenants_node_and_is_found_there(shared, api):
    for query in ({}, {"tenant": "acme"}, {"tenant": "new"}, {"tenant": "globex"}):
        published = api.publish("one", b"{}", query_string=query)
    api.publish("one", b"{}", headers=bound(shared, "globex"))
    assert where(shared, "one") == [["acme", "new", None], ["globex", "globex"]]
    assert api.get(f"/events/{published['id']}")["tenant"] == "globex"
    (dead,) = shared.b.records.dead(api.subscribe(tenant="globex")["id"], 1)
    event = shared.b.value("SELECT event_id FROM webhook_deliveries WHERE id = %s", dead)
    assert api.post(f"/events/{event}/erase")["erased_at"]


def test_a_batch_over_two_nodes_keeps_its_order_and_is_refused_as_a_whole(shared, api):
    lines = [{"tenant": "globex", "idempotency_key": "k"}, {}, {"tenant": "globex"}]
    first = batch(api, "many", *lines).json["events"]
    assert [api.get(f"/events/{one['id']}")["tenant"] for one in first] == [
        "globex",
        None,
        "globex",
    ]
    refused = batch(api, "refused", {}, {"tenant": "globex"}, lines[0])
    assert (refused.json["code"], refused.json["line"]) == ("idempotency_key_reused", 3)
    assert where(shared, "refused") == [[], []]


def test_batch_is_validated_before_any_node_is_written_to(shared, api, monkeypatch):
    """PostgreSQL would end its transaction if the checks were slow."""
    writers = []
    check = Producer.check

    def look_and_check(*args):
        query = (
            "SELECT count(*) FROM pg_locks"
            " WHERE relation = 'webhook_events'::regclass AND mode = 'RowExclusiveLock'"
        )
        writers.append(shared.a.value(query) + shared.b.value(query))
        return check(*args)

    monkeypatch.setattr(Producer, "check", look_and_check)
    assert len(batch(api, "checked", {}, {"tenant": "globex"}).json["events"]) == 2
    assert writers == [0, 0]


@pytest.mark.parametrize(("key", "status"), [(None, 409), ("once", 503)])
def test_a_failure_between_the_commits_of_a_batch_names_the_lines(shared, api, key, status):
    event_type = f"half.{status}"
    shared.a.rows(
        "CREATE FUNCTION die() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS"
        " $$ BEGIN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(9); END $$;"
        "CREATE CONSTRAINT TRIGGER die AFTER INSERT ON webhook_events INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION die()"
    )
    try:
        answer = batch(api, event_type, {}, {"tenant": "globex", "idempotency_key": key}, {})
    finally:
        shared.a.rows("DROP FUNCTION die CASCADE")
    assert (answer.status_code, answer.json["code"]) == (status, "partly_published")
    assert answer.json["lines"] == [1, 3]
    assert where(shared, event_type) == [[], ["globex"]]


def test_unreplicated_tenant_is_reported_as_a_stale_copy_not_a_move(
    shared, new_app, environ, monkeypatch
):
    token = shared.a.records.token("admin")
    api = Api(new_app(shared.a).test_client(), {"admin": token})
    monkeypatch.setattr(publishing, "TENANT_MOVE_TIMEOUT_SECONDS", 0.1)
    with shared.stalled():
        shared.a.rows("INSERT INTO webhook_tenants (id, node) VALUES ('unheard', 'b')")
        answer = api.call("POST", "/events/a.b?tenant=unheard", json={}, status=503).json
        command = Commands(environ, shared.a.url).run(
            "publish", "a.b", "--data", "{}", "--tenant", "unheard", status=1
        )
    assert (answer["code"], answer["detail"]) == ("database_unavailable", STALE_COPY_MESSAGE)
    assert STALE_COPY_MESSAGE in command.stderr


def test_a_publisher_waits_for_a_moving_tenant_but_not_forever(shared, api, monkeypatch):
    theirs = bound(shared, "nomad")
    shared.b.rows(
        "UPDATE webhook_residents SET state = 'leaving', peer = 'a' WHERE tenant = 'nomad'"
    )
    shared.a.rows("INSERT INTO webhook_residents VALUES ('nomad', 'arriving', 'b')")
    monkeypatch.setattr(publishing, "TENANT_MOVE_TIMEOUT_SECONDS", 0.1)
    late = api.call("POST", "/events/moved", json={}, headers=theirs, status=503)
    assert (late.json["code"], late.headers["Retry-After"]) == ("tenant_moving", "5")
    assert "node" not in late.json["detail"]

    monkeypatch.setattr(publishing, "TENANT_MOVE_TIMEOUT_SECONDS", 60)
    refused, find = threading.Event(), publishing._find_node_by_name  # noqa: SLF001
    monkeypatch.setattr(
        publishing,
        "_find_node_by_name",
        lambda ctx, n: (n == "a" and refused.set()) or find(ctx, n),
    )
    with ThreadPoolExecutor() as caller:
        waiting = caller.submit(batch, api, "moved", {"tenant": "nomad"}, {"tenant": "globex"})
        assert refused.wait(60)
        shared.a.rows("UPDATE webhook_residents SET state = 'here' WHERE tenant = 'nomad'")
        shared.a.rows("UPDATE webhook_tenants SET node = 'a' WHERE id = 'nomad'")
        assert waiting.result().status_code == 202
    assert where(shared, "moved") == [["nomad"], ["globex"]]


def test_a_new_endpoint_can_be_tested_immediately_and_its_node_counts_the_tests(shared, api):
    theirs = bound(shared, "globex")
    new = {"name": "new", "url": "http://127.0.0.1:9009/"}
    path = (
        f"/subscriptions/{api.post('/subscriptions', json=new, headers=theirs, status=201)['id']}"
    )
    for _ in range(MAX_TEST_EVENTS_PER_MINUTE):
        api.post(f"{path}/test", headers=theirs, status=202)
    api.post(f"{path}/test", headers=theirs, status=429)
    assert where(shared, "fencepost.test") == [[], ["globex"] * MAX_TEST_EVENTS_PER_MINUTE]


@pytest.mark.parametrize(
    ("tenant", "expected"), [("*", ["globex", None, "globex"]), ("globex", ["globex"] * 2)]
)
def test_listen_poll_returns_events_of_all_nodes_once_and_in_order(api, tenant, expected):
    def poll(**more):
        return api.post("/listen/poll", json={"tenant": tenant, **more})

    cursor, sent = poll()["cursor"], {}
    for whose in ("globex", None, "globex"):
        sent[api.publish("heard", b"{}", query_string={"tenant": whose})["id"]] = whose
    heard = poll(cursor=cursor)
    assert [sent[one["event_id"]] for one in heard["data"]] == expected
    assert poll(cursor=heard["cursor"])["data"] == []


def test_fast_path_serves_each_node_and_survives_an_owner_crash(fleet, environ, tmp_path):
    fleet.tenant("globex", "b")
    address = f"127.0.0.1:{free_port()}"
    caller = requests.Session()
    caller.headers["Authorization"] = f"Bearer {fleet.a.records.token('operator')}"
    fleet.catch_up()
    settings = environ(fleet.a.url, bind=address, dashboard_processes=1)
    process = dashboard.start(settings, tmp_path / "log", f"http://{address}")

    def post(tenant):
        return caller.post(
            f"http://{address}/api/v1/events/fast", json={}, params={"tenant": tenant}
        )

    try:
        assert [post(each).status_code for each in ("globex", None)] == [202, 202]
        fleet.a.rows("UPDATE webhook_api_tokens SET last_used_at = NULL")  # only the view sets it
        assert [post(each).status_code for each in ("globex", None)] == [202, 202]
        assert fleet.a.value("SELECT last_used_at FROM webhook_api_tokens") is None
        assert where(fleet, "fast") == [[None, None], ["globex", "globex"]]
        fleet.a.crash()
        assert [post(each).status_code for each in ("globex", None)] == [202, 503]
        assert dashboard.answers(f"http://{address}")
        fleet.a.start()
        eventually(lambda: post(None).status_code == 202)
    finally:
        caller.close()
        dashboard.stop(process)
    assert "defect" not in (tmp_path / "log").read_text()
