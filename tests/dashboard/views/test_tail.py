"""A percentile leads to its deliveries however old they are, and says whose they are."""

import html
import re
from datetime import timedelta

import pytest

from fencepost.store.statistics import rollups
from support.factories import stop_time
from support.stats import slow_down_whole_counts
from support.transitions import roll

pytestmark = pytest.mark.slow


class Shop:
    """Three customers, whose history begins three days ago."""

    def __init__(self, records):
        self.records = records
        self.now = records.value("SELECT date_trunc('hour', now()) - interval '3 days'")
        self.wait(0)
        records.conn.execute("UPDATE webhook_rollup_progress SET begun_at = 'epoch'")
        self.subs = {
            tenant: records.subscription("hook", tenant=tenant).id
            for tenant in ("acme", "globex", "zeta")
        }

    def wait(self, seconds):
        self.now += timedelta(seconds=seconds)
        stop_time(self.records.conn, self.now)

    def retried(self, tenant, count, seconds=45):
        ids = self.records.deliveries(self.subs[tenant], count)
        for id_ in ids:
            lease = self.records.claim(id_)
            self.records.attempt(lease)
            self.records.settle(lease, 503, delay=seconds)
        self.wait(seconds)
        for id_ in ids:
            self.records.send(id_, 200)
        self.wait(120)
        return ids

    def answered_slowly(self, tenant):
        (id_,) = self.records.deliveries(self.subs[tenant])
        lease = self.records.claim(id_)
        self.records.attempt(lease)
        self.wait(45)
        self.records.settle(lease, 200)
        self.wait(120)
        return [id_]

    def fast(self, tenant, count):
        self.records.dead(self.subs[tenant], count)
        self.wait(120)

    def count(self):
        self.wait(1)
        roll(self.records.conn)


@pytest.fixture
def shop(records, monkeypatch):
    """A scan reaches ten rows, and a search of the statistics 250."""
    monkeypatch.setattr("fencepost.store.history.deliveries.TRAIL_LOOKUP_SCAN_LIMIT", 10)
    monkeypatch.setattr("fencepost.store.statistics.counted.MAX_STEPS", 10)
    slow_down_whole_counts(monkeypatch)
    return Shop(records)


def open_max(client, query="from=-7d"):
    row = client.get(f"/overview?{query}").text.split('data-seg="total"')[1]
    return client.get(html.unescape(re.search(r'"max"><a href="([^"]+)"', row)[1])).text


def rows(page):
    return re.findall(r'<tr id="row-([^"]+)"', page)


def newest_first(ids):
    return sorted(map(str, ids), reverse=True)


def causes(page):
    """Return each line above the list, and its link."""
    tail = page.split('data-testid="tail"')[1].split("</section>")[0]
    return {
        " ".join(re.sub(r"<[^>]*>", "", item.replace("<progress", " <progress")).split()): next(
            map(html.unescape, re.findall(r'href="([^"]+)"', item)), None
        )
        for item in re.findall(r"<li>(.*?)</li>", tail, re.DOTALL)
    }


@pytest.mark.parametrize("is_compacted", [False, True])
def test_tail_is_found_behind_and_between_many_fast_deliveries(viewer, shop, is_compacted):
    slow = shop.retried("acme", 2)
    shop.wait(3600)
    shop.fast("acme", 300)
    shop.wait(3600)
    slow += shop.retried("acme", 1) + shop.answered_slowly("globex")
    shop.fast("zeta", 20)
    shop.count()
    if is_compacted:
        shop.wait(2 * 86400)
        rollups.compact_minutes_to_hours(
            shop.records.conn, before=shop.now - timedelta(days=1), keep=timedelta(days=30)
        )
    page = open_max(viewer)
    assert rows(page) == newest_first(slow)
    assert ("4 match." in page, 'data-testid="looked"' in page) == (True, False)
    lines = causes(page)
    assert list(lines) == [
        "acme/hook: 3 of 4, waiting to retry 75.0 %",
        "globex/hook: 1 of 4, in flight 25.0 %",
    ]
    narrowed = [rows(viewer.get(url).text) for url in lines.values()]
    assert narrowed == [newest_first(slow[:3]), newest_first(slow[3:])]
    assert re.findall(r'class="took"[^>]*>· ([^<]*)', page) == ["45 s"] * 4


def test_slow_delivery_that_is_not_counted_yet_hides_no_older_one(viewer, shop):
    slow = shop.retried("acme", 1)
    (counted,) = shop.records.deliveries(shop.subs["acme"])
    shop.wait(1)
    (uncounted,) = shop.records.deliveries(shop.subs["acme"])
    shop.records.dead(shop.subs["zeta"], 20)
    shop.wait(45)
    shop.records.send(counted, 200)
    shop.count()
    shop.wait(1)
    shop.records.send(uncounted, 200)
    page = viewer.get("/deliveries?counted=total&min_ms=40000").text
    assert rows(page) == newest_first([*slow, counted, uncounted])


def test_large_tail_says_that_only_its_latest_deliveries_were_looked_up(viewer, shop, monkeypatch):
    monkeypatch.setattr("fencepost.operations.counted.MAX_DELIVERIES_LOOKED_UP", 2)
    older, latest = shop.retried("acme", 3), shop.retried("globex", 2)
    shop.fast("zeta", 20)
    shop.count()
    page = open_max(viewer)
    assert rows(page) == newest_first(latest)
    assert 'data-testid="gaps"' in page
    assert next(iter(causes(page))).startswith("acme/hook: 3 of 5")
    onward = html.unescape(re.search(r'rel="next"\s+href="([^"]+)"', page)[1])
    assert rows(viewer.get(onward).text) == newest_first(older)


def test_causes_are_counted_exactly_although_only_the_worst_times_are_searched(
    viewer, shop, monkeypatch
):
    monkeypatch.setattr("fencepost.store.statistics.counted.MAX_ROLLUPS_SEARCHED", 1)
    for tenant, count in (("acme", 1), ("acme", 2), ("globex", 1)):
        shop.retried(tenant, count)
    shop.count()
    assert list(causes(open_max(viewer))) == [
        "acme/hook: 3 of 4, waiting to retry 75.0 %",
        "All others: 1 25.0 %",
    ]


@pytest.mark.parametrize("scope", ["", "&tenant=acme"])
def test_a_year_is_searched_through_its_weeks_and_days(viewer, shop, monkeypatch, scope):
    monkeypatch.setattr("fencepost.operations.counted.MAX_DAYS_SEARCHED", 1)
    conn, slow = shop.records.conn, []
    shop.wait(-100 * 86400)
    for count in (1, 2, 1):
        slow += shop.retried("acme", count)
        shop.fast("acme", 20)
        shop.count()
        shop.wait(33 * 86400)
    shop.count()
    while not rollups.compact_minutes_to_hours(conn, before=shop.now, keep=timedelta(days=400)):
        pass
    while day := rollups.read_rollup_progress(conn).whole_day:
        rollups.write_sums_ending_with_day(conn, day)
    assert shop.records.value("SELECT max(minutes) FROM webhook_rollup_sums") == 28 * 1440
    page = open_max(viewer, f"from=-365d{scope}")
    assert rows(page) == newest_first(slow)
    assert list(causes(page)) == ["acme/hook: 4 of 4, waiting to retry 100.0 %"]


def test_causes_are_left_out_where_a_filter_would_make_their_counts_untrue(viewer, shop):
    shop.retried("acme", 1)
    shop.count()
    url = "/deliveries?counted=sleeping&min_ms=40000"
    assert list(causes(viewer.get(url).text)) == ["acme/hook: 1 of 1, waiting to retry 100.0 %"]
    assert 'data-testid="tail"' not in viewer.get(f"{url}&state=dlq").text


@pytest.mark.parametrize(
    "period", ["to=9999-12-31T23:59:59Z", "from=9999-12-31T23:59:59Z", "to=1970-01-01"]
)
def test_period_at_the_end_of_time_is_no_error(viewer, period):
    assert viewer.get(f"/deliveries?counted=total&min_ms=2147483647&{period}").status_code == 200


def test_tenant_finds_only_its_own_part_of_a_tail(app, shop):
    own = shop.retried("acme", 1)
    shop.retried("globex", 2)
    shop.fast("acme", 20)
    shop.count()
    client = app.test_client()
    client.environ_base["HTTP_AUTHORIZATION"] = f"Bearer {shop.records.token(tenant='acme')}"
    page = open_max(client)
    assert (rows(page), "globex" in page) == (newest_first(own), False)
    assert list(causes(page)) == ["hook: 1 of 1, waiting to retry 100.0 %"]
    for other in ("tenant=globex", f"sub={shop.subs['globex']}"):
        page = client.get(f"/deliveries?counted=total&min_ms=40000&{other}").text
        assert (rows(page), 'data-testid="tail"' in page) == ([], False)
