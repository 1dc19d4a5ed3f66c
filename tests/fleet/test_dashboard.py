"""How a request reaches the nodes, and what happens while one is away."""

import select
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import text

from fencepost.dashboard.app import create_app
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db import fleet as nodes
from fencepost.dashboard.db import pools
from fencepost.dashboard.db.database import (
    POOL_SIZE,
    bind_request_to_tenant,
    current_request_connection,
)
from fencepost.dashboard.db.models import db
from fencepost.dashboard.db.pools import current_fleet
from fencepost.errors import DatabaseUnavailableError, NodeUnreachableError
from fencepost.store.fleet import membership
from support.dashboard import Api
from support.waiting import eventually


def name():
    return db.session.scalar(text("SELECT name FROM webhook_this_node"))


def answers(app):
    with app.test_request_context():
        return (
            nodes.run_with_failover(name),
            nodes.run_on_each_node(name),
            nodes.sorted_omitted_node_names(),
        )


def test_a_request_reaches_every_node_that_answers(fleet, new_app):
    fleet.tenant("acme", "b")
    app = new_app(fleet.b)
    assert answers(app) == ("a", ["a", "b"], [])
    with app.test_request_context():
        bind_request_to_tenant("acme")
        role = "SELECT current_user, current_setting('fencepost.tenant')"
        assert nodes.run_on_each_node(
            lambda: current_request_connection().execute(role).fetchone()
        ) == [("fencepost_tenant", "acme")]
    with app.test_request_context():
        name()
        fleet.a.crash()
        assert (nodes.run_on_each_node(name), nodes.sorted_omitted_node_names(), name()) == (
            ["b"],
            ["a"],
            "b",
        )
        with pytest.raises(NodeUnreachableError):
            ctx.find_node_where(lambda _: False)
    assert answers(app) == ("b", ["b"], ["a"])
    fleet.a.start()
    eventually(lambda: answers(app) == ("a", ["a", "b"], []))


def test_a_page_whose_node_fails_in_the_middle_is_read_from_another(fleet, new_app):
    app, token = new_app(fleet.a), fleet.a.records.token("admin")
    fleet.catch_up()

    def view():
        if name() == "a":
            fleet.a.crash()
        return {"node": name()}

    view.required_role = app.view_functions["api.list_users"].required_role
    app.view_functions["api.list_users"] = view
    assert Api(app.test_client(), {"admin": token}).get("/users") == {"node": "b"}


def test_frozen_owner_delays_requests_briefly_and_leaks_no_thread(fleet, new_app):
    app = new_app(fleet.b)
    answers(app)
    with fleet.a.frozen(), ThreadPoolExecutor(20) as callers:
        waiting = [callers.submit(answers, app) for _ in range(20)]
        assert {repr(each.result(30)) for each in waiting} == {repr(("b", ["b"], ["a"]))}
        began = time.monotonic()
        assert answers(app) == ("b", ["b"], ["a"])
        assert time.monotonic() - began < 2
        eventually(lambda: not [each for each in threading.enumerate() if "(run)" in each.name])
    eventually(lambda: answers(app) == ("a", ["a", "b"], []))


def test_liveness_and_static_files_need_no_database(settings):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        app = create_app(settings(f"postgresql://127.0.0.1:{silent.getsockname()[1]}/none"))
        for path in ("/healthz", "/robots.txt"):
            assert app.test_client().get(path).status_code == 200
        assert not select.select([silent], [], [], 0)[0]


def test_exhausted_pool_does_not_mark_the_node_unreachable(fleet, new_app):
    app = new_app(fleet.a)
    with app.test_request_context(), ExitStack() as held:
        b = current_fleet().get_node("b")
        engine = pools.connection_pools().engine_for_node(b)
        engine.pool._timeout = 0.01  # noqa: SLF001
        for _ in range(POOL_SIZE):
            held.enter_context(engine.connect())
        with pytest.raises(DatabaseUnavailableError, match="waiting for a database connection"):
            nodes.run_on_each_node(name)
        assert nodes.unreachable_node_names() == []


def test_configured_node_is_reached_by_the_configured_url(fleet, new_app):
    host = conninfo_to_dict(fleet.b.url)["host"]
    fleet.b.url = fleet.b.url.replace("host=", "host=/.")  # another way there, as by a pooler
    with new_app(fleet.b).test_request_context():
        assert (
            nodes.run_on_each_node(lambda: current_request_connection().info.host)[1] == f"/.{host}"
        )


def test_running_dashboard_notices_nodes_joining_and_leaving(servers, new_app):
    a = servers.start("a")
    api = Api(new_app(a).test_client(), {"admin": a.records.token("admin")})

    def names():
        return [each["name"] for each in api.get("/nodes")["data"]]

    assert names() == []
    servers.join("b")
    servers.tenant("acme", "b")
    api.publish("a.b", b"{}", query_string={"tenant": "acme"})
    assert names() == ["a", "b"]
    servers.join("c")
    servers.tenant("globex", "c")
    eventually(lambda: api.call("POST", "/events/a.b?tenant=globex", json={}).status_code == 202)
    assert [node.value("SELECT count(*) FROM webhook_events") for node in servers] == [0, 1, 1]
    for left, remaining in (("c", ["a", "b"]), ("b", [])):
        servers.nodes[left].crash()
        membership.leave_fleet(
            left, owner_url=a.superuser_url, url=None, in_schema="public", actor="t", is_lost=True
        )
        eventually(lambda remaining=remaining: names() == remaining)
    api.publish("a.b", b"{}", query_string={"tenant": "acme"})
    assert a.value("SELECT count(*) FROM webhook_events") == 1
    eventually(lambda: not [each for each in threading.enumerate() if each.name == "node b"])
