"""Lists, search and single deliveries: a fleet answers as one database with the same rows does."""

import base64
import html
import random
import re
from contextlib import closing
from types import SimpleNamespace

import pytest

from fencepost.dashboard.ui import export
from fencepost.dashboard.ui.names import encode_ids_for_url
from fencepost.errors import NodeUnreachableError
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.fleet.moves import TenantMover
from fencepost.store.history import deliveries, events
from fencepost.store.history.audit import write_audit_entry
from fencepost.store.sending import fanout
from support.dashboard import Api, form_token, portal_client
from support.records import add_minute

HOMES = {"acme": "b", "globex": "c", "initech": "a"}
CONFIGURATION = (
    "webhook_subscriptions", "webhook_users", "webhook_sessions", "webhook_api_tokens",
    "webhook_tenant_tokens",
)  # fmt: skip
HISTORY = (
    "webhook_events", "webhook_payloads", "webhook_deliveries", "webhook_delivery_attempts",
    "webhook_tenant_idempotency_keys", "webhook_references", "webhook_reference_keys",
    "webhook_hashed_references", "webhook_workers",
)  # fmt: skip


def send(node, tenant, key):
    conn, keyring = node.records.conn, node.records._keyring  # noqa: SLF001
    with conn.transaction():
        id_ = publish(
            conn, f"paid.{tenant}", {"by": tenant}, tenant=tenant, idempotency_key=key,
            refs={"order": key[-1]}, producer=Producer(keyring=keyring),
        )  # fmt: skip
        fanout.fan_out(conn, [(row, None) for row in fanout.read_outbox(conn, 9)], worker_id="w")
        events.index_refs_for_search(conn, keyring, [id_])
    return node.value("SELECT id FROM webhook_deliveries WHERE event_id = %s", id_)


def copy(source, target, table):
    target.rows(f"ALTER TABLE {table} DISABLE TRIGGER ALL")
    with (
        source.records.conn.cursor().copy(f"COPY (TABLE {table}) TO STDOUT") as out,
        target.records.conn.cursor().copy(f"COPY {table} FROM STDIN") as into,
    ):
        for block in out:
            into.write(block)


@pytest.fixture(scope="module")
def simulation(new_servers):
    """Three nodes, and ``one``, a single database with the rows of them all."""
    with new_servers() as servers:
        servers.join("b", "c")
        owner, chance = servers.a.records, random.Random(21)
        for tenant, node in HOMES.items():
            servers.tenant(tenant, node)
        subs = {tenant: owner.subscription(f"to {tenant}", tenant=tenant).id for tenant in HOMES}
        cookie = owner.user()
        tokens = {"admin": owner.token("admin"), "viewer": owner.token(tenant="acme")}
        servers.catch_up()
        ids = {tenant: [] for tenant in HOMES}
        for n in range(60):
            tenant = chance.choice(list(HOMES))
            node = servers.nodes[HOMES[tenant]]
            ids[tenant].append(send(node, tenant, f"invoice-{n:02}"))
            write_audit_entry(
                node.records.conn, actor="user test", action="test.note", target=str(n)
            )
        for tenant, id_ in chance.sample([(t, id_) for t in ids for id_ in ids[t]], 24):
            records = servers.nodes[HOMES[tenant]].records
            records.attempt(lease := records.claim(id_))
            records.settle(lease, chance.choice((200, 404, 404, 503)), delay=7200)
        for name in "ab":
            servers.nodes[name].records.beat(f"worker-{name}")
        one = servers.start("one")
        for tenant in HOMES:
            one.rows("INSERT INTO webhook_tenants (id) VALUES (%s)", tenant)
        for table in CONFIGURATION:
            copy(servers.a, one, table)
        for name in "abc":
            for table in HISTORY:
                copy(servers.nodes[name], one, table)
        yield SimpleNamespace(servers=servers, cookie=cookie, tokens=tokens, ids=ids, subs=subs)


def visitor(app, cookie, tokens):
    browser = app.test_client()
    browser.set_cookie("fencepost_session", cookie)
    return SimpleNamespace(app=app, browser=browser, api=Api(app.test_client(), tokens))


@pytest.fixture
def many(simulation, new_app):
    return visitor(new_app(simulation.servers.b), simulation.cookie, simulation.tokens)


@pytest.fixture
def one(simulation, new_app):
    return visitor(new_app(simulation.servers.one), simulation.cookie, simulation.tokens)


def walk(api, path, way="next", cursor=None, **options):
    name = {"next": "after", "prev": "before"}[way]
    pages = [api.get(path + (f"&{name}={cursor}" if cursor else ""), **options)]
    while pages[-1][way]:
        pages.append(api.get(f"{path}&{name}={pages[-1][way]}", **options))
    return pages


def rows_of(pages):
    return [row for page in pages for row in page["data"]]


def results(who, path):
    """Return the text and links of a page's results, without the times that keep changing."""
    answer = who.browser.get(path)
    assert answer.status_code == 200
    page = answer.text.partition('id="results"')[2].partition("</main>")[0] or answer.text
    page = re.sub(
        r'(?s)<time.*?</time>|data-as-of="[^"]*"|loaded=[^&"]*|value="[^"]{40,}"', "", page
    )
    page = re.sub(r"(?s)<svg [^>]*data-received=.*?</td>|<span data-since=.*?</span>", "", page)
    return html.unescape(page)


def test_api_pagination_matches_a_single_database_in_both_directions(simulation, many, one):
    subs = "&".join(f"sub={id_}" for id_ in list(simulation.subs.values())[:2])
    for query in (
        "",
        "sort=oldest",
        "state=dlq",
        "state=dlq&sort=oldest",
        "tenant=globex",
        subs,
        "tenant=acme&tenant=initech",
        "code=4xx",
        "type=paid.g*",
        "q=order:7",
    ):
        path = f"/deliveries?limit=5&{query}"
        pages = walk(one.api, path)
        assert len(rows_of(pages)) > 5
        assert walk(many.api, path) == pages
        back = pages[-1]["prev"]
        assert walk(many.api, path, "prev", back) == walk(one.api, path, "prev", back)
    assert many.api.get("/dlq") == one.api.get("/dlq")
    bound = walk(many.api, "/deliveries?limit=7", role="viewer")
    assert {row["id"] for row in rows_of(bound)} == set(map(str, simulation.ids["acme"]))


def test_per_node_scan_limit_shortens_pages_without_losing_rows(many, one, monkeypatch):
    path = "/deliveries?limit=50&min_attempts=1"
    everything = rows_of(walk(one.api, path))
    monkeypatch.setattr(deliveries, "DEFAULT_PAGE_SCAN_LIMIT", 4)
    pages = walk(many.api, path)
    assert len(pages) > 4
    assert rows_of(pages) == everything
    assert "At least" in results(many, "/deliveries?min_attempts=1")


def test_delivery_list_and_export_match_a_single_database(simulation, many, one, monkeypatch):
    monkeypatch.setattr(export, "EXPORT_BATCH_ROWS", 7)
    last = results(one, "/deliveries?from=&before=end")
    top = re.search(r"before=([\w-]{20,})", last)[1]
    shown = encode_ids_for_url(ids[0] for ids in simulation.ids.values())
    for path, text in {
        "/deliveries?from=": "60 match",
        "/deliveries?from=&before=end": "invoice-00",
        "/deliveries?q=order:3": "6 match",
        f"/_f/deliveries/new?top={top}": "10 new",
        f"/_f/deliveries/rows?ids={shown}&tenant=acme&tenant=globex": "No longer matches",
        "/deliveries/export.csv": "to globex",
    }.items():
        assert text in results(one, path)
        assert results(many, path) == results(one, path)
    monkeypatch.setattr(export, "MAX_EXPORT_ROWS", 10)
    name = many.browser.get("/deliveries/export.csv").headers["Content-Disposition"]
    assert "deliveries-first-10-of-60.csv" in name


def test_search_results_match_a_single_database(simulation, many, one):
    id_ = str(simulation.ids["globex"][0])
    for text in (id_, id_[:8], "invoice-07", "invoice-", "order:4", "to glob", "worker-b"):
        found = one.api.get("/search", query_string={"q": text})
        assert found["data"]
        assert many.api.get("/search", query_string={"q": text}) == found
    for text in ("voice-", "voice-1", "paid", "nothing"):
        assert results(many, f"/deliveries?q={text}") == results(one, f"/deliveries?q={text}")
    assert many.browser.get(f"/search?q={id_}").location == f"/deliveries/{id_}"
    assert not many.api.get(f"/search?q={id_}", role="viewer")["data"]


def test_paged_search_finds_every_event_of_every_node_once(many, monkeypatch):
    monkeypatch.setattr(deliveries, "MAX_EVENTS_SEARCHED", 6)
    path, keys = "/deliveries?q=voice-", []
    while path:
        page = results(many, path)
        keys += re.findall(r"invoice-\d\d", page)
        path = next(iter(re.findall(r'href="([^"]+)">Search older', page)), None)
    assert sorted(keys) == [f"invoice-{n:02}" for n in range(60)]


def test_every_page_of_a_delivery_is_served_by_its_node(simulation, many, one):
    for tenant, name in HOMES.items():
        id_, event = simulation.servers.nodes[name].rows(
            "SELECT id, event_id FROM webhook_deliveries WHERE current_state = 'DLQ'"
        )[0]
        at = f"/deliveries/{id_}"
        for path in (at, f"{at}/attempts/1", f"/events/{event}"):
            assert many.api.get(path) == one.api.get(path)
        assert many.api.get(f"{at}/timeline")["rows"] == one.api.get(f"{at}/timeline")["rows"]
        many.api.call("GET", at, role="viewer", status=200 if tenant == "acme" else 404)
        for path in (
            at,
            f"{at}?tab=attempts",
            f"{at}?tab=payload",
            f"{at}?tab=audit",
            f"{at}/attempts/1",
            f"/_f{at}/panel",
            f"/_f{at}/timeline",
            f"/events/{event}",
        ):
            assert f'data-testid="node">{name}<' in many.browser.get(path).text
            assert 'data-testid="node"' not in one.browser.get(path).text
        for path in (
            f"{at}/timeline.json",
            f"{at}/trail.csv",
            f"{at}/confirm/replay",
            f"/_f/events/{event}/deliveries",
        ):
            assert many.browser.get(path).status_code == 200
    assert many.browser.get(f"/deliveries/{event}").status_code == 404


def test_the_audit_log_is_merged_by_time(many):
    path = "/audit?limit=7&action=test"
    pages = walk(many.api, path)
    assert [row["target"] for row in rows_of(pages)] == [str(n) for n in range(60)][::-1]
    assert {row["fleet_node"] for row in rows_of(pages)} == set("abc")
    back = walk(many.api, path, "prev", pages[-1]["prev"])
    assert [page["data"] for page in back] == [page["data"] for page in pages[-2::-1]]
    assert many.api.get(f"{path}&after={back[-1]['next']}")["data"] == pages[1]["data"]
    assert set(re.findall(r'"Node">(\w)<', results(many, "/audit"))) == set("abc")


def test_fleets_audit_cursor_is_rejected_by_a_single_database(many, one):
    cursor = many.api.get("/audit?limit=1")["next"]
    assert "leave after out" in one.api.call("GET", f"/audit?after={cursor}", status=422).text


def test_workers_are_listed_with_their_nodes(simulation, many, one):
    for name in "ab":
        simulation.servers.nodes[name].records.beat(f"worker-{name}")
    found = {row["worker_id"]: row["fleet_node"] for row in many.api.get("/workers")["data"]}
    assert list(found.items()) == [("worker-b", "b"), ("worker-a", "a")]
    assert not any("fleet_node" in row for row in one.api.get("/workers")["data"])
    page = many.browser.get("/workers").text
    assert re.findall(r'"Node" class="clip">(\w)<', page) == ["b", "a"]
    assert re.findall(r"No worker is running for node <strong>(\w)", page) == ["c"]


def test_expression_trial_uses_the_newest_events_of_all_nodes(many, one):
    asked = {"tenant": "*", "filter": "true", "limit": 9}
    tried = one.api.post("/subscriptions/try", json=asked)
    assert len(tried["data"]) == 9
    assert many.api.post("/subscriptions/try", json=asked) == tried


@pytest.fixture
def pair(fleet, new_app):
    """A dead letter of initech on ``a`` and one of acme on ``b``."""
    owner, ids = fleet.a.records, {}
    for tenant, node in (("initech", fleet.a), ("acme", fleet.b)):
        fleet.tenant(tenant, node.name)
        sub = owner.subscription(tenant=tenant).id
        fleet.catch_up()
        (ids[node.name],) = node.records.dead(sub, 1)
        node.records.give_payload(ids[node.name], b'{"paid": "in full"}')
    tokens = {"admin": owner.token("admin"), "operator": owner.token("operator", tenant="acme")}
    who = visitor(new_app(fleet.a, tenant_replays_per_hour=1), owner.user(), tokens)
    fleet.catch_up()
    return SimpleNamespace(**vars(who), **ids, sub=sub)


def test_delivery_actions_run_and_are_audited_on_the_deliverys_node(fleet, pair):
    at, guest = f"/deliveries/{pair.b}", portal_client(pair.app, fleet.a.records)
    fleet.catch_up()
    form = {"csrf_token": form_token(pair.browser.get(f"{at}/confirm/discard").text)}
    event = pair.api.get(at)["event_id"]
    assert b"in full" in base64.b64decode(pair.api.post(f"{at}/payload/reveal")["payload_base64"])
    for path in (at, f"/events/{event}"):
        assert "in full" in pair.browser.post(f"{path}/payload/reveal", data=form).text
    assert str(pair.b) in guest.get("/portal/events").text
    page = guest.get(f"/portal{at}").text
    assert "in full" in page
    assert "Node" not in page
    assert (
        guest.post(f"/portal{at}/replay", data={"csrf_token": form_token(page)}).status_code == 303
    )
    assert pair.browser.post(f"{at}/discard", data=form).status_code == 303
    pair.api.call("POST", f"{at}/replay", role="operator", status=429)
    assert pair.api.post(f"{at}/replay")["state"] == "RETRIED"
    assert pair.api.post(f"/events/{event}/erase")["erased_at"]
    logged = "SELECT action FROM webhook_operator_actions WHERE target = ANY (%s) ORDER BY id"
    assert not fleet.a.rows(logged, [str(pair.b), event])
    assert [action for (action,) in fleet.b.rows(logged, [str(pair.b), event])] == [
        *["payload.reveal"] * 4, "delivery.replay", "delivery.discard", "delivery.replay",
        "event.erase",
    ]  # fmt: skip


def test_after_a_move_everything_is_found_on_the_new_node(fleet, pair):
    send(fleet.a, "initech", "invoice-7")
    moved = send(fleet.b, "acme", "invoice-7")
    pair.api.post(f"/deliveries/{pair.b}/replay", role="operator")
    pair.api.post(f"/subscriptions/{pair.sub}/pause", role="operator")  # logged on the owner

    def read():
        paths = ("/deliveries", "/deliveries?q=order:7", "/search?q=order:7", "/audit")
        roles = {"admin": paths[:-1], "operator": paths}
        return [pair.api.get(path, role=role)["data"] for role in roles for path in roles[role]]

    before = read()
    assert [len(rows) for rows in before] == [4, 2, 2, 2, 1, 1, 2]
    assert not any("fleet_node" in row for row in before[-1])
    with closing(TenantMover(fleet.a.superuser_url, in_schema="public", actor="test")) as mover:
        list(mover.move_tenant("acme", "a"))
    assert [[row["id"] for row in rows] for rows in read()] == [
        [row["id"] for row in rows] for rows in before
    ]
    assert 'data-testid="node">a<' in pair.browser.get(f"/deliveries/{moved}").text


def test_from_last_success_filter_reads_the_tenants_node(fleet, pair):
    success = fleet.b.value("SELECT date_trunc('minute', fencepost_now() - interval '1 hour')")
    add_minute(fleet.b.records, pair.sub, success, delivered=1)
    for query in (f"sub={pair.sub}", "tenant=acme"):
        url = pair.browser.get(f"/deliveries?{query}&from=last-success").location
        assert f"from={success:%Y-%m-%dT%H:%M}" in url


def test_lists_are_marked_incomplete_while_a_node_is_unreachable(fleet, pair, monkeypatch):
    fleet.a.records.deliveries(fleet.a.value("SELECT subscription_id FROM webhook_deliveries"), 2)
    monkeypatch.setattr(export, "EXPORT_BATCH_ROWS", 1)
    download = pair.browser.get("/deliveries/export.csv", buffered=False)
    fleet.b.crash()
    with pytest.raises(NodeUnreachableError):
        download.get_data()
    assert "At least 3 match" in results(pair, "/deliveries")
    assert "At least" not in results(pair, "/deliveries?tenant=initech")
    download = pair.browser.get("/deliveries/export.csv")
    assert "deliveries-without-node-b.csv" in download.headers["Content-Disposition"]
    assert download.text.count("initech") == 3
    for path in (f"/deliveries/{pair.a}", "/audit", "/workers", "/deliveries?q=ini"):
        assert pair.browser.get(path).status_code == 200
    assert pair.api.post(f"/deliveries/{pair.a}/replay")["state"] == "RETRIED"
    assert "Node b" in pair.api.call("GET", f"/deliveries/{pair.b}", status=503).text
    assert "Node b" not in pair.api.call("GET", "/deliveries", role="operator", status=503).text
