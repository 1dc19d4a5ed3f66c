"""The same history gives the same figures on one database and on a fleet of three."""

import html
import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from uuid import uuid4

import pytest
from flask import g
from prometheus_client.parser import text_string_to_metric_families

from fencepost.dashboard.context import ctx
from fencepost.dashboard.views.probes import NODE_GAUGE_HELP_TEXTS
from fencepost.deliveries.states import State
from fencepost.operations.context import Caller
from fencepost.operations.tenants import read_tenant
from fencepost.stats.figures import BUCKETS_PER_DURATION_KIND, DurationKind, TimeWindow
from fencepost.stats.histograms import bucket_of_duration
from fencepost.store.configuration import event_types
from fencepost.store.each_node import sequential_node_reader
from fencepost.store.history import outages
from fencepost.store.statistics import endpoints, figures
from fencepost.store.statistics.rollups import ALL_SUBSCRIPTIONS_ID
from support import ROOT
from support.dashboard import assert_nothing_internal, portal_client, tiles
from support.factories import pass_time
from support.records import add_minute
from support.transitions import roll
from support.waiting import eventually

SPAN = r"(\d[\d,.]*\s(ms|s|min|h|d|y)\b\s?)+"
VARYING = re.compile(
    r"[0-9a-f]{8}-[0-9a-f-]{27}|\b[0-9a-f]{6,8}\b|\d{4}-\d\d-\d\d[T ][\d:.]+|just now"
    rf"|{SPAN}ago|(in|Oldest waiting :) {SPAN}|growing by [\d.]+ a minute|steady"
)
"""Ids, times, and the backlog's trend, for which each node ignores the smallest changes."""


def play(owner, places, catch_up):
    """Make a history, in which a slow tenant is on the second place and a fast one on the last."""
    first, slow, fast = places
    subs = {
        name: owner.records.subscription(name, tenant=tenant).id
        for name, tenant in (("all", "*"), ("acme-in", "acme"), ("zeta-in", "zeta"))
    }
    owner.rows("UPDATE webhook_subscriptions SET created_at = '2020-01-01'")
    with owner.records.conn.transaction():
        event_types.add_event_type(owner.records.conn, {"name": "a.b"}, actor="test")
    catch_up()
    for number, node in enumerate(places):
        node.records.beat(f"worker-{number}")
        node.rows("UPDATE webhook_workers SET beat_at = '2100-01-01'")
        node.records.dead(subs["all"], number + 1)
        node.rows(
            "INSERT INTO webhook_schema_findings (event_id, event_type, message)"
            " VALUES (%s, 'a.b', %s)",
            node.publish(),
            f"finding {number}",
        )
        node.rows("INSERT INTO webhook_published_types VALUES (%s, now())", f"only.on{number}")
    slow.records.dead(subs["acme-in"], 4)
    slow.records.send(slow.records.deliveries(subs["acme-in"])[0], 503, "worker-1")
    slow.rows(
        "UPDATE webhook_deliveries SET next_attempt_at = next_attempt_at + interval '1 h'"
        " WHERE current_state = 'RETRIED'"
    )
    fast.records.send(fast.records.deliveries(subs["zeta-in"])[0], 200, "worker-2")
    for node, name, count in ((first, "all", 2), (slow, "all", 2), (fast, "zeta-in", 3)):
        node.records.deliveries(subs[name], count)
    return subs


def add_traffic(node, sub, at, count, ms):
    cells = {
        each * BUCKETS_PER_DURATION_KIND + bucket_of_duration(ms): count
        for each in (DurationKind.IN_FLIGHT, DurationKind.TOTAL)
    }
    counts = ("received", "attempts", "ended", "delivered", "first_delivered")
    add_minute(node.records, sub, at, cells=cells, **dict.fromkeys(counts, count))


@pytest.fixture(scope="module")
def staged(new_servers):
    with new_servers() as servers:
        servers.join("b", "c")
        single = servers.start("single")
        servers.tenant("acme", "b")
        servers.tenant("zeta", "c")
        single.rows("INSERT INTO webhook_tenants (id) VALUES ('acme'), ('zeta')")
        spread = (servers.a, servers.b, servers.c)
        past = datetime.now(UTC).replace(second=0, microsecond=0) - timedelta(minutes=30)
        sides = []
        for places, catch_up in (((single,) * 3, tuple), (spread, servers.catch_up)):
            owner = places[0]
            token, cookie = owner.records.token("admin"), owner.records.user("root", "admin")
            subs = play(owner, places, catch_up)
            add_traffic(places[1], subs["acme-in"], past, 10, 5000)
            add_traffic(places[2], subs["zeta-in"], past + timedelta(minutes=1), 990, 20)
            for node in set(places):
                roll(node.records.conn)
                # Staged events have random ids, so their type is noted only by chance.
                node.rows("DELETE FROM webhook_published_types WHERE name NOT LIKE 'only.%'")
            places[-1].rows("INSERT INTO webhook_published_types VALUES ('a.b', now())")
            sides.append(SimpleNamespace(owner=owner, subs=subs, token=token, cookie=cookie))
        since, until = (f"{past + timedelta(minutes=n):%Y-%m-%dT%H:%M:%SZ}" for n in (-5, 5))
        yield SimpleNamespace(servers=servers, sides=sides, window=f"from={since}&to={until}")


@pytest.fixture
def clients(staged, new_app):
    """An admin of the single database, and one of the fleet."""
    made = []
    for side in staged.sides:
        client = new_app(side.owner).test_client()
        client.set_cookie("fencepost_session", side.cookie)
        made.append(client)
    return made


def get(client, side, path):
    is_api = path.startswith(("/api", "/metrics"))
    headers = {"Authorization": f"Bearer {side.token}"} if is_api else {}
    response = client.get(path.format_map(side.subs), headers=headers)
    assert response.status_code == 200, (path, response.text)
    return response


def words(page):
    """Return a page's text, without times, ids and what only a fleet shows."""
    page = page[page.index("<main") : page.index("</main>")]
    page = re.sub(r'<(td|dd) [^>]*data-testid="node">.*?</\1>|<(th|dt)[^>]*>Node</\2>', "", page)
    # A subscription for every tenant has an incident on each node where it fails.
    page = re.sub(r'(?s)<table class="table" data-testid="incidents">.*?</table>', "", page)
    page = re.sub(r"<time .*?</time>", "", page)
    text = " ".join(html.unescape(re.sub(r"<[^>]*>", " ", page)).split())
    return VARYING.sub("", text).split()


def samples(response):
    return {
        (each.name, *sorted(each.labels.values())): each.value
        for family in text_string_to_metric_families(response.text)
        for each in family.samples
    }


def test_fleet_pages_match_a_single_database(staged, clients):
    window = staged.window
    for path in (
        f"/overview?{window}&vs=previous",
        f"/overview?{window}&tenant=acme",
        f"/deliveries?{window}&counted=in_flight&min_ms=10",
        *(f"/subscriptions?{window}&sort={sort}" for sort in ("failing", "waiting", "p95", "dlq")),
        "/subscriptions?state=failing&" + window,
        "/subscriptions/{all}?" + window,
        "/subscriptions/{acme-in}?" + window,
        "/tenants?sort=waiting",
        "/tenants/acme?" + window,
        "/event-types",
        "/event-types/a.b",
        "/event-types/only.on2",
    ):
        one, many = (
            words(get(*pair, path).text) for pair in zip(clients, staged.sides, strict=True)
        )
        assert many == one, path
    page = get(clients[1], staged.sides[1], "/overview").text
    assert (tiles(page)["waiting"][0], tiles(page)["dlq"][0]) == ("7", "10")
    waiting = get(clients[1], staged.sides[1], "/overview/waiting").text
    due = re.findall(r'<time datetime="([^"]+)"', waiting)
    assert (waiting.count('<tr id="row-'), due) == (7, sorted(due))
    assert 'data-testid="node">b<' in get(clients[1], staged.sides[1], "/tenants").text


def test_fleet_statistics_match_a_single_database(staged, clients):
    for query in ("", "&tenant=acme", "&sub={all}"):
        for route in ("stats", "stats/steps"):
            path = f"/api/v1/{route}?{staged.window}{query}"
            one, many = (
                VARYING.sub("", get(*pair, path).text)
                for pair in zip(clients, staged.sides, strict=True)
            )
            assert many == one, path
    one, many = (
        get(*pair, "/api/v1/stats").json for pair in zip(clients, staged.sides, strict=True)
    )
    assert many["states"] == one["states"]
    oldest = min(
        figures.read_rolled_up_until(staged.servers.nodes[name].records.conn) for name in "abc"
    )
    assert abs(datetime.fromisoformat(many["as_of"]) - oldest) < timedelta(milliseconds=1)


def test_metrics_add_up_to_those_of_one_database(staged, clients):
    one, many = (
        samples(get(*pair, "/metrics")) for pair in zip(clients, staged.sides, strict=True)
    )
    for name in ("delivered_total", "dead_total", "dead_letters", "workers"):
        by_node = [many[f"fencepost_{name}", node] for node in "abc"]
        assert sum(by_node) == one[(f"fencepost_{name}",)] > 0
    assert (
        many["fencepost_node_slot_lost", "b"] == many["fencepost_certificates_expiring", "30"] == 0
    )
    assert ("fencepost_segment_seconds", "0.5", "total") in many
    names = {key[0] for key in many}
    assert names - {key[0] for key in one} == {
        f"fencepost_{name}" for name in NODE_GAUGE_HELP_TEXTS
    }
    for path in ("deploy/prometheus/fencepost.rules.yml", "deploy/grafana/fencepost.json"):
        assert set(re.findall(r"fencepost_node_\w+", (ROOT / path).read_text("utf-8"))) <= names
    manual = (ROOT / "docs/reference/fleet.md").read_text("utf-8")
    assert all(
        f"| `fencepost_{name}` | {text} |" in manual for name, text in NODE_GAUGE_HELP_TEXTS.items()
    )


def test_alerts_and_missing_workers_of_any_node_are_shown(fleet, new_app):
    side = SimpleNamespace(subs={}, token=fleet.a.records.token())
    client = new_app(fleet.a).test_client()
    client.set_cookie("fencepost_session", fleet.a.records.user())
    fleet.a.records.beat()
    for node, kind, minutes in ((fleet.a, "node.stale", 9), (fleet.b, "dlq.growing", 3)):
        node.rows(
            "INSERT INTO webhook_alerts (id, subscription_id, kind, value, note, since, opened_at,"
            " seen_at) SELECT gen_random_uuid(), %s, %s, 100, 'b', at, at, at"
            " FROM (SELECT now() - %s) t(at)",
            ALL_SUBSCRIPTIONS_ID, kind, timedelta(minutes=minutes),
        )  # fmt: skip
    listed = get(client, side, "/api/v1/alerts").json["data"]
    assert [each["kind"] for each in listed] == ["dlq.growing", "node.stale"]
    page = get(client, side, "/overview").text
    assert (page.count('data-testid="alert"'), page.count('data-testid="unserved"')) == (2, 1)


def test_tenant_shows_as_removed_only_after_its_node_erased_it(fleet, new_app):
    fleet.tenant("acme", "b")
    fleet.a.rows("UPDATE webhook_tenants SET removed_at = now(), erased_at = now()")
    fleet.catch_up()
    with new_app(fleet.a).test_request_context():
        g.actor = SimpleNamespace(tenant=None, as_caller=Caller("test"))
        assert read_tenant(ctx, "acme").state == "removing"
        fleet.b.rows("ALTER TABLE webhook_tenants DISABLE TRIGGER ALL")
        fleet.b.rows("UPDATE webhook_tenants SET erased_at = now()")
        assert read_tenant(ctx, "acme").state == "removed"


def test_the_portal_shows_its_nodes_figures_but_no_node(staged, new_app):
    side = staged.sides[1]
    client = portal_client(new_app(side.owner), side.owner.records)
    for path in ("/portal/subscriptions", f"/portal/subscriptions/{side.subs['acme-in']}"):
        page = client.get(path).text
        assert "503" in page
        assert_nothing_internal(page, 'data-testid="node"')


def test_health_comes_from_the_tenants_node(staged, clients):
    def healths():
        subs = get(clients[1], side, "/api/v1/subscriptions").json["data"]
        tenants = get(clients[1], side, "/api/v1/tenants").json["data"]
        return {each.get("name") or each["tenant"]: each["health"] for each in subs + tenants}

    side, node = staged.sides[1], staged.servers.nodes["b"]
    token = side.owner.records.token(tenant="acme")
    own = clients[1].get("/api/v1/tenants/acme", headers={"Authorization": f"Bearer {token}"})
    before = healths()
    assert before["acme"] == before["acme-in"] == own.json["health"] != "healthy"
    assert "http_5xx" in [each["code"] for each in own.json["problems"]]
    node.crash()
    try:
        after = healths()
        assert (after["acme"], after["acme-in"]) == (None, None)
        assert None not in {after["zeta"], after["all"]}
    finally:
        node.start()
    eventually(lambda: healths()["acme"])


@pytest.mark.parametrize(("name", "waiting"), [("c", "4"), ("a", "5")])
def test_pages_and_metrics_work_while_a_node_is_unreachable(staged, clients, name, waiting):
    client, side, node = clients[1], staged.sides[1], staged.servers.nodes[name]
    before = samples(get(client, side, "/metrics"))
    node.crash()
    try:
        assert client.get("/readyz").status_code == 200
        assert client.get("/statusz").json["code"] == "database"
        after = samples(get(client, side, "/metrics"))
        assert {key[1] for key, up in after.items() if "node_up" in key[0] and not up} == {name}
        counters = {key: value for key, value in before.items() if key[0].endswith("_total")}
        assert {key for key in counters if key not in after} == {k for k in counters if name in k}
        assert all(after[key] == value for key, value in counters.items() if key in after)
        assert tiles(get(client, side, "/overview").text)["waiting"][0] == waiting
        for path in ("/subscriptions", "/subscriptions/{zeta-in}", "/tenants", "/event-types/a.b"):
            get(client, side, path)
        assert ("tenant-away" in get(client, side, "/tenants/zeta").text) == (name == "c")
        get(client, side, "/api/v1/stats?tenant=acme")
        headers = {"Authorization": f"Bearer {side.token}"}
        status = client.get("/api/v1/stats?tenant=zeta", headers=headers).status_code
        assert status == (503 if name == "c" else 200)
    finally:
        node.start()
    eventually(lambda: tiles(get(client, side, "/overview").text)["waiting"][0] == "7")


def test_history_counts_once_when_its_rollups_are_on_another_node(fleet):
    """As after a move, which takes a tenant's deliveries along and leaves its statistics."""
    sub = fleet.a.records.subscription().id
    fleet.catch_up()
    now = datetime.now(UTC)
    hour = now.replace(minute=0, second=0, microsecond=0) - timedelta(hours=5)
    fleet.a.rows("UPDATE webhook_rollup_progress SET begun_at = '2020-01-01'")
    for whose in (sub, ALL_SUBSCRIPTIONS_ID):
        for at in (hour, hour - timedelta(days=3)):
            fleet.a.rows(
                "INSERT INTO webhook_rollups"
                " VALUES (%s, 60, %s, 3, 2, 2, 0, 2, 2, 0, 0, 0, 0, 0, 0, '{}', '{}')",
                whose, at,
            )  # fmt: skip
    fleet.b.records.deliveries(sub)
    fleet.b.rows("ALTER TABLE webhook_deliveries DISABLE TRIGGER ALL")
    moved = "UPDATE webhook_deliveries SET id = fencepost_uuid7_floor(%s), created_at = %s"
    fleet.b.rows(moved, hour, hour)
    for node in fleet:
        roll(node.records.conn)
    fleet.b.rows("DELETE FROM webhook_rollups")
    both = sequential_node_reader(fleet.a.records.conn, fleet.b.records.conn)
    stats = figures.sum_stats_across_nodes(
        both, TimeWindow(now - timedelta(hours=12), now), None, None
    )
    assert (stats.received, stats.states[State.DELIVERED]) == (3, 2)
    assert outages.find_endpoint_outage_start(fleet.b.records.conn, sub, both) == hour


def test_tail_is_found_when_its_rollups_are_on_another_node(fleet, new_app, monkeypatch):
    monkeypatch.setattr("fencepost.store.history.deliveries.TRAIL_LOOKUP_SCAN_LIMIT", 1)
    sub = fleet.a.records.subscription().id
    client = new_app(fleet.a).test_client()
    client.set_cookie("fencepost_session", fleet.a.records.user())
    fleet.catch_up()
    fleet.b.rows("UPDATE webhook_rollup_progress SET begun_at = 'epoch'")
    pass_time(fleet.b.records.conn, -600)
    slow, *_ = fleet.b.records.deliveries(sub)
    pass_time(fleet.b.records.conn, 0)
    fleet.b.records.send(slow, 200)
    fleet.b.records.deliveries(sub, 3)
    roll(fleet.b.records.conn)
    for row in fleet.b.records.conn.execute("DELETE FROM webhook_rollups RETURNING *").fetchall():
        fleet.a.rows(f"INSERT INTO webhook_rollups VALUES ({', '.join(['%s'] * len(row))})", *row)
    page = client.get("/deliveries?counted=total&min_ms=500000").text
    assert re.findall(r'<tr id="row-([^"]+)"', page) == [str(slow)]
    assert "orders</bdi></b>: 1 of 1, waiting for a worker" in page


def test_the_causes_of_retries_are_added_up_across_nodes(fleet, new_app):
    sub = fleet.a.records.subscription().id
    client = new_app(fleet.a).test_client()
    client.set_cookie("fencepost_session", fleet.a.records.user())
    fleet.catch_up()
    for node, count in ((fleet.a, 1), (fleet.b, 2)):
        for delivery in node.records.deliveries(sub, count):
            for status in (503, 200):
                node.records.send(delivery, status)
        roll(node.records.conn)
    page = client.get("/overview").text
    assert "<bdi>orders</bdi></b>: 3" in page
    link = re.search(r'href="([^"]+)">\s*<b><bdi>503</bdi></b>: 3', page)[1]
    assert client.get(html.unescape(link)).text.count('<tr id="row-') == 3


def test_a_success_on_one_node_ends_only_the_failures_before_it():
    def at(minute):
        return datetime(2026, 1, 1, 0, minute, tzinfo=UTC)

    failing = endpoints.FailureStreak(uuid4(), at(10), at(5), last_failure_at=at(20))
    for success, since in ((None, at(10)), (at(7), at(10)), (at(15), at(15)), (at(25), None)):
        other = replace(failing, failing_since=None, last_success_at=success, last_failure_at=None)
        assert endpoints.FailureStreak.merge_from_nodes([failing, other]).failing_since == since
