"""The deliveries and success rates on Tenants, in its CSV, and on a tenant's page."""

import csv
import html
import re
from datetime import timedelta

import pytest

from fencepost.stats.outcomes import Outcomes, start_of_month
from fencepost.store.configuration.subscriptions import pause_subscription
from support.dashboard import matches
from support.outcomes import add_outcomes
from support.transitions import roll

pytestmark = pytest.mark.slow


def cell(page, name):
    return re.search(rf'data-testid="{name}"[^>]*>(.*?)</(td|figcaption)>', page, re.DOTALL)[1]


def find_links(page):
    found = re.findall(r'<a[^>]* href="([^"]+)"[^>]*>([^<]+)</a>', page)
    return {text.strip(): html.unescape(url) for url, text in found}


def list_ids(page):
    return re.findall(r'data-main href="/tenants/(\w+)', page)


def export(client, page):
    text = client.get(find_links(page)["Export CSV"]).data.decode("utf-8-sig")
    return list(csv.DictReader(text.splitlines()))


def test_sorting_spans_all_pages_and_the_csv_has_them_all(viewer, records):
    yesterday = records.value("SELECT fencepost_now() - interval '1 day'")
    ids = [f"t{n:02}" for n in range(30)]
    subs = [records.subscription(tenant=id_).id for id_ in ids]
    add_outcomes(records.conn, [(sub, yesterday, Outcomes(n, 1)) for n, sub in enumerate(subs)])
    records.conn.execute("UPDATE webhook_tenants SET name = '=Zoë' WHERE id = 't29'")
    records.value("SELECT webhook_publish('invoice.paid', '{}', tenant => 'a_new_one')")
    viewer.set_cookie("fencepost_rows", "25")
    for query, expected in {
        "sort=deliveries": [*ids[::-1], "a_new_one"],
        "sort=success_rate": [*ids, "a_new_one"],
        "sort=name": ["t29", *ids[:-1], "a_new_one"],
        "sort=deliveries&find=t&from=-7d": ids[::-1],
    }.items():
        first = viewer.get(f"/tenants?{query}").text
        second = viewer.get(find_links(first)["Next"]).text
        assert list_ids(first) + list_ids(second) == expected, query
        assert [row["tenant"] for row in export(viewer, second)] == expected, query
    busiest = export(viewer, first)[0]
    assert (busiest["name"], busiest["deliveries"], busiest["failed"]) == ("'=Zoë", "30", "1")


def test_each_figure_opens_its_deliveries(viewer, records):
    for tenant in ("acme", "globex"):
        sub = records.subscription(tenant=tenant).id
        records.dead(sub, 1)
        for each in records.deliveries(sub, 3):
            records.send(each, 200)
        records.deliveries(sub, 2)
    roll(records.conn)
    listed = viewer.get("/tenants").text
    own = cell(viewer.get("/tenants/acme").text, "outcomes")
    for part in (cell(listed, "deliveries") + cell(listed, "success-rate"), own):
        assert "75.0 %" in part
        opened = {text[0]: matches(viewer, url) for text, url in find_links(part).items()}
        assert opened == {"6": "6", "1": "1", "2": "2"}


def test_a_month_is_one_click_away_and_what_is_not_known_is_not_zero(viewer, records):
    month = start_of_month(records.value("SELECT fencepost_now()"), -2)
    sub = records.subscription(tenant="acme").id
    add_outcomes(records.conn, [(sub, month + timedelta(days=n), Outcomes(7)) for n in (0, 20, 40)])
    known = "UPDATE webhook_rollup_progress SET outcomes_since = %s"
    url = find_links(viewer.get("/tenants").text)[f"{month:%B %Y}"]
    for days, shown, exported in ((0, "14", "14"), (9, "7", "7"), (35, "not known", "")):
        records.conn.execute(known, (month + timedelta(days=days),))
        page = viewer.get(url).text
        assert f">{shown}<" in cell(page, "deliveries")
        (row,) = export(viewer, page)
        assert (row["deliveries"], bool(row["note"])) == (exported, days > 0)
        own = viewer.get(url.replace("/tenants", "/tenants/acme")).text
        assert f">{shown}" in cell(own, "traffic")
        assert ["not known before" in each for each in (page, own)] == [days > 0] * 2


def test_a_tenants_page_names_the_cause_of_what_is_still_retried(viewer, records):
    for tenant, status in (("acme", 503), ("globex", 429)):
        records.send(records.deliveries(records.subscription(tenant=tenant).id)[0], status)
    page = viewer.get("/tenants/acme").text
    assert re.findall(r'data-testid="cause-\w+-(\d+)"', page) == ["503"]


def test_a_tenants_page_opens_with_the_period_of_tenants(viewer, records):
    sub = records.subscription(tenant="acme").id
    earlier = records.value("SELECT fencepost_now() - interval '20 days'")
    add_outcomes(records.conn, [(sub, earlier, Outcomes(3, 1))])
    records.deliveries(sub, 1)
    assert "75.0 %" in cell(viewer.get("/tenants").text, "success-rate")
    for path in ("/tenants/acme", "/_f/tenants/acme/activity"):
        assert "75.0 %" in cell(viewer.get(path).text, "outcomes")


def test_the_causes_are_those_of_the_periods_failures(viewer, records, monkeypatch):
    def causes(query=""):
        page = viewer.get(f"/tenants/acme{query}").text
        return "".join(re.findall(r'data-testid="failures">(.*?)</ul>', page, re.DOTALL))

    def counts(part):
        return re.findall(r"</b>: ([\w ]+)", part)

    sub = records.subscription(tenant="acme").id
    ids = records.deliveries(sub, 4)
    for each, status in zip(ids, (404, 404, 301, 503), strict=True):
        records.send(each, status)
    records.discard(ids[0])
    records.dead(records.subscription(tenant="globex").id, 1)
    earlier = records.value("SELECT fencepost_now() - interval '20 days'")
    add_outcomes(records.conn, [(sub, earlier, Outcomes(0, 4))])
    roll(records.conn)
    assert counts(causes()) == ["2", "1", "4"]
    urls = re.findall(r'href="([^"]+)"', causes())
    assert [matches(viewer, html.unescape(url)) for url in urls] == ["2", "1"]
    assert counts(causes("?from=-1d")) == ["2", "1"]
    assert counts(causes("?from=-30d&to=-10d")) == ["4"]
    assert "no longer kept" in causes()
    assert not causes("?from=-9d&to=-2d")
    monkeypatch.setattr("fencepost.store.statistics.outcomes.MAX_ROWS_SAMPLED", 3)
    assert counts(causes()) == ["at least 1", "at least 1", "5"]
    assert "no longer kept" not in causes()


def test_no_replay_is_offered_for_a_removed_endpoint(admin, records, post):
    sub = records.subscription(tenant="acme").id
    records.dead(sub, 2)
    page = admin.get("/tenants/acme").text
    assert 'data-testid="replay-all"' in page
    assert "with its 2 dead" in page
    assert post(admin, f"/subscriptions/{sub}/remove").status_code == 303
    for path in ("/tenants/acme", f"/subscriptions/{sub}"):
        assert not re.search(r"Replay\b", admin.get(path).text), path
    assert 'href="#groups"' not in admin.get("/tenants/acme").text
    records.dead(records.subscription(tenant="acme").id, 1)
    assert "with its 1 dead" in admin.get("/tenants/acme").text


def test_the_rate_warns_while_deliveries_are_stuck_however_few(viewer, records):
    def warnings():
        roll(records.conn)
        paths = ("/tenants", "/tenants/acme", "/overview?from=-30d&tenant=acme")
        return ["while deliveries still wait" in viewer.get(path).text for path in paths]

    sub = records.subscription(tenant="acme").id
    records.subscription("other", tenant="acme")
    yesterday = records.value("SELECT fencepost_now() - interval '1 day'")
    add_outcomes(records.conn, [(sub, yesterday, Outcomes(600))])
    records.deliveries(sub, 5)
    records.beat()
    assert warnings() == [False] * 3
    with records.conn.transaction():
        pause_subscription(records.conn, sub, reason="moving", actor="test")
    assert warnings() == [True] * 3
