"""The pages of tenants, the tenant filter, and what a bound session is shown."""

import csv
import html
import re

import pytest

from fencepost.dashboard.ui import subscription_table
from fencepost.store.configuration.tenants import create_tenant
from support.dashboard import matches, tiles
from support.transitions import make_failing, roll

pytestmark = pytest.mark.slow


@pytest.fixture
def customers(records):
    """Two failing tenants, and a subscription to everyone's events."""
    for tenant, count in (("acme", 2), ("globex", 3), ("*", 4)):
        sub = records.subscription(f"hook of {tenant}", tenant=tenant)
        records.dead(sub.id, count)
        records.deliveries(sub.id, count + 3)
    roll(records.conn)


def links(page):
    return [html.unescape(url) for url in re.findall(r'(?:href|hx-get)="(/[^"#]*)', page)]


def part(page, name):
    return re.search(rf'data-testid="{name}"[^>]*>(.*?)</(p|dd|tr)>', page, re.DOTALL)[1]


def test_without_tenants_no_list_mentions_them(viewer, records):
    records.dead(records.subscription().id, 1)
    for path in ("/overview", "/deliveries", "/dlq", "/subscriptions", "/dlq/export.csv"):
        assert "tenant" not in viewer.get(path).text.lower(), path


@pytest.mark.usefixtures("customers")
def test_tenant_filter_applies_to_lists_regions_and_bulk_forms(operator):
    for path in ("/overview?", "/deliveries?", "/dlq?", "/dlq?group=none&", "/dlq/export.csv?",
                 "/subscriptions?", "/subscriptions?sort=newest&"):  # fmt: skip
        page = operator.get(f"{path}tenant=acme").text
        assert "hook of acme" in page, path
        page += "".join(operator.get(url).text for url in links(page) if url.startswith("/_f/"))
        assert set(re.findall(r"hook of ([\w*]+)", page)) == {"acme"}, path
        assert all("tenant=acme" in each for each in re.findall(r'name="filter"[^>]*', page))
        unknown = operator.get(f"{path}tenant=nobody")
        assert (unknown.status_code, "hook of" in unknown.text) == (200, False), path
        assert 'data-field="tenant"' in operator.get(f"{path}tenant=%00").text, path
    assert "hook of *" in operator.get("/subscriptions?tenant=*").text


@pytest.mark.usefixtures("customers")
def test_tenant_tiles_match_their_lists_and_overview_names_affected_tenants(viewer, monkeypatch):
    for path in ("/overview?tenant=acme", "/tenants/acme"):
        shown = tiles(viewer.get(path).text)
        for name, count in (("waiting", "5"), ("dlq", "2")):
            assert shown[name][0] == matches(viewer, shown[name][1]) == count
    monkeypatch.setattr(subscription_table, "_MAX_METRIC_SORT_CANDIDATES", 1)
    page = viewer.get("/overview").text
    assert all(f"{tenant}/" in part(page, "verdict") for tenant in ("globex", "acme"))
    page = viewer.get("/subscriptions?sort=failing").text
    assert page.count('data-testid="row-') == 3  # failing ones are listed whatever their name


@pytest.mark.usefixtures("customers")
def test_a_tenant_is_replayed_paused_and_limited_from_its_page(admin, post, records):
    scope = re.search(r'name="filter" value="([^"]*)', admin.get("/tenants/acme").text)[1]
    choice = post(admin, "/replays", all="1", filter=html.unescape(scope)).location
    assert 'data-testid="count-dead">2<' in admin.get(choice).text
    post(admin, "/tenants/acme/pause", reason="unpaid")
    assert "5 due" in part(admin.get("/tenants/acme").text, "paused")
    assert links(part(admin.get("/overview").text, "paused-tenants")) == ["/tenants/acme"]
    post(admin, "/tenants/acme/resume")
    post(admin, "/tenants/acme/update", rate_limit_per_second="2.5", max_in_flight="7")
    refused = post(admin, "/tenants/acme/update", max_in_flight="many")
    assert (refused.status_code, 'id="fault-max_in_flight"' in refused.text) == (422, True)
    page = admin.get("/tenants/acme").text
    assert part(page, "limits") == "2.5 per second, 7 in flight"
    assert 'data-testid="paused"' not in page
    assert admin.get("/tenants/nobody").status_code == 404
    records.value("SELECT webhook_publish('invoice.paid', '{}', tenant => 'nobody')")
    assert admin.get("/tenants/nobody").status_code == 200


def test_unusual_tenant_ids_are_escaped_in_urls_pages_and_csv(operator, records):
    ids = ["..", "a/pause", "a/confirm/pause", " <img> \"&' %2F?#ü ", "=cmd"]
    records.conn.execute("INSERT INTO webhook_tenants (id) SELECT unnest(%s::text[])", (ids,))
    for id_ in ids:
        records.dead(records.subscription(tenant=id_).id, 1)
    urls = [url for url in links(operator.get("/tenants").text) if url.startswith("/tenants/")]
    pages = [operator.get(url).data.decode() for url in urls]  # with the spaces of the id
    assert {html.unescape(re.search("<h1>(.*?)</h1>", page)[1]) for page in pages} == set(ids)
    for page in pages:
        assert "<img" not in page
        assert matches(operator, tiles(page)["dlq"][1]) == "1"
    rows = csv.DictReader(operator.get("/dlq/export.csv").text.splitlines())
    assert {row["tenant"] for row in rows} == {*ids[:-1], "'=cmd"}


def test_tenant_list_is_paginated_and_searchable(viewer, records):
    records.conn.execute("INSERT INTO webhook_tenants (id) SELECT generate_series(1, 60)")
    (following,) = (url for url in links(viewer.get("/tenants").text) if "page=" in url)
    for url, count in ((following, 10), ("/tenants?find=7", 6), ("/tenants?find=x", 0)):
        assert viewer.get(url).text.count('data-testid="tenant"') == count


def test_subscriptions_tenant_cannot_be_changed_once_set(admin, post, records):
    sub = records.subscription()
    path, fields = f"/subscriptions/{sub.id}", {"name": "n", "url": sub.endpoint_masked}
    for tenant, status in ((" ", 422), ("acme", 303), ("globex", 422), ("", 303)):
        answer = post(admin, f"{path}/update", **fields, tenant=tenant, new_tenant=tenant)
        assert answer.status_code == status
    assert part(admin.get(f"{path}/edit").text, "fixed-tenant") == "acme"


@pytest.mark.usefixtures("customers")
def test_bound_token_sees_only_its_tenants_figures_and_no_dead_links(app, records):
    client = app.test_client()
    client.environ_base["HTTP_AUTHORIZATION"] = f"Bearer {records.token('admin', tenant='acme')}"
    page = client.get("/overview").text
    assert tiles(page)["waiting"][0] == "5"
    assert "2 dead letters" in page
    assert 'role="alert">N' not in page
    assert "Not delivering" not in page
    for path in {url.partition("?")[0] for url in links(page + client.get("/tenants/acme").text)}:
        with client.get(path) as answer:
            assert (answer.status_code, b"globex" in answer.data) == (200, False), path
    for query, dead in (("", 2), ("?tenant=globex", 0)):
        stats = client.get(f"/api/v1/stats{query}").json
        steps = client.get(f"/api/v1/stats/steps{query}").json
        assert stats["states"]["DLQ"] == sum(step["attempts"] for step in steps["data"]) == dead
    for query in ("tenant=", "tenant=a&tenant=b"):
        assert client.get(f"/api/v1/stats?{query}").status_code == 422


def test_a_removed_tenant_names_the_source_that_its_erasure_waits_for(viewer, records):
    records.conn.execute(
        "INSERT INTO webhook_sources (id, name, url_sealed, address, outbox_schema, keep_seconds)"
        " VALUES (gen_random_uuid(), 'billing', '', '', 'public', 0)"
    )
    records.subscription(tenant="acme")
    records.conn.execute("UPDATE webhook_tenants SET removed_at = now(), erased_at = now()")
    note = part(viewer.get("/tenants/acme").text, "removed")
    assert ("billing" in note, "was erased" in note) == (True, False)


@pytest.mark.parametrize(("tenant", "is_marked"), [("acme ", True), ("Café du Nord", False)])
def test_tenant_that_only_looks_like_another_is_marked(viewer, records, tenant, is_marked):
    records.conn.execute("INSERT INTO webhook_tenants (id) VALUES (%s)", (tenant,))
    records.dead(records.subscription(tenant=tenant).id, 1)
    event = records.value("SELECT id FROM webhook_events")
    for path in ("/tenants", f"/tenants/{tenant}", f"/events/{event}", "/deliveries"):
        assert ('data-testid="lookalike"' in viewer.get(path).text) == is_marked, path


@pytest.mark.parametrize("others", [3, 30])
def test_a_failing_tenant_comes_first_whatever_its_name(viewer, records, others):
    for number in range(others):
        records.subscription(tenant=f"a{number:02}")
    make_failing(records, records.subscription(tenant="zeta").id)
    viewer.set_cookie("fencepost_rows", "25")
    for query, first in (("", "zeta"), ("?sort=name", "a00")):
        names = re.findall(r'data-main href="/tenants/(\w+)', viewer.get(f"/tenants{query}").text)
        assert names[0] == first
    assert len(names) == min(others + 1, 25)


def read_removal_form(client):
    page = client.get("/tenants/acme/confirm/remove").text
    return page, {"added": re.search(r'name="added" value="([^"]*)', page)[1], "confirm": "acme"}


@pytest.mark.usefixtures("customers")
def test_only_an_admin_who_types_the_id_removes_a_tenant(admin, operator, post, records):
    removed = "SELECT array_agg(id) FROM webhook_tenants WHERE removed_at IS NOT NULL"
    assert "/tenants/acme/confirm/remove" in links(admin.get("/tenants/acme").text)
    assert "/tenants/acme/confirm/remove" not in links(operator.get("/tenants/acme").text)
    page, form = read_removal_form(admin)
    assert "5 waiting deliveries and 2 dead letters" in part(page, "loss")
    assert post(operator, "/tenants/acme/remove", **form).status_code == 403
    assert post(admin, "/tenants/acme/remove", **form | {"confirm": "globex"}).status_code == 422
    assert records.value(removed) is None
    assert post(admin, "/tenants/acme/remove", **form).location == "/tenants/acme"
    assert records.value(removed) == ["acme"]


def test_a_removal_that_is_sent_again_spares_a_new_tenant_with_the_same_id(admin, post, records):
    records.subscription(tenant="acme")
    _, form = read_removal_form(admin)
    assert [post(admin, "/tenants/acme/remove", **form).status_code for _ in "12"] == [303, 303]
    audited = "SELECT count(*) FROM webhook_operator_actions WHERE action = 'tenant.remove'"
    assert records.value(audited) == 1
    assert 'data-testid="removed"' in admin.get("/tenants/acme/confirm/remove").text
    with records.conn.transaction():
        create_tenant(records.conn, "acme", {}, actor="test")
    assert post(admin, "/tenants/acme/remove", **form).status_code == 422
    assert records.value("SELECT removed_at FROM webhook_tenants") is None
