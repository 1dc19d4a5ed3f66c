"""Every figure is computed straight from the trail, and compared with each place that shows it."""

import html
import re
from datetime import timedelta
from itertools import pairwise, product
from random import Random
from urllib.parse import parse_qs, urlencode, urlsplit
from uuid import UUID

import pytest

from fencepost.dashboard.ui import presentation
from fencepost.stats.figures import TimeWindow
from fencepost.stats.histograms import FIRST_BUCKET_MAX_MS, MAX_RELATIVE_ERROR
from fencepost.store.configuration.subscriptions import pause_subscription, resume_subscription
from fencepost.store.history.deliveries import read_trail
from support.commands import Commands
from support.dashboard import Api, portal_client, rows_of, tiles
from support.factories import stop_time
from support.stats import slow_down_whole_counts
from support.trails import ExpectedStats
from support.transitions import make_failing, roll

pytestmark = pytest.mark.slow

MINUTE = timedelta(minutes=1)
TENANTS = {"erp": "acme", "crm": "acme", "shop": "globex", "audit": None}


def count_from_the_past(records):
    records.conn.execute("UPDATE webhook_rollup_progress SET begun_at = now() - interval '2 days'")


class History:
    """An hour and a half of retries, replays, tests, pauses and lost leases."""

    def __init__(self, records, seed):
        self.records, self.chance = records, Random(seed)
        self.now = records.value("SELECT date_trunc('hour', now()) - interval '83 minutes'")
        self.wait(0)
        count_from_the_past(records)
        self.subs = {name: records.subscription(name, tenant=of).id for name, of in TENANTS.items()}
        self.began = self.now
        while self.now < self.began + 90 * MINUTE:
            self.step()
        self.wait(60 - self.now.second)
        records.beat()
        roll(records.conn)
        rows = records.conn.execute(
            "SELECT id, subscription_id, tenant FROM webhook_deliveries"
            " WHERE event_type NOT LIKE 'fencepost.%'"
        ).fetchall()
        self.trails = [
            (id_, sub, tenant, read_trail(records.conn, id_)) for id_, sub, tenant in rows
        ]

    def wait(self, seconds):
        self.now += timedelta(seconds=seconds)
        stop_time(self.records.conn, self.now)

    def pick(self, *states):
        found = self.records.conn.execute(
            "SELECT id FROM webhook_deliveries WHERE current_state = ANY (%s)"
            " AND discarded_at IS NULL ORDER BY created_at",
            (list(states),),
        ).fetchall()
        return self.chance.choice(found)[0] if found else None

    def attempt(self, id_):
        self.wait(self.chance.expovariate(1 / 3))
        lease = self.records.claim(id_)
        self.wait(self.chance.uniform(0.001, 0.05))
        self.records.attempt(lease)
        self.wait(self.chance.expovariate(1))
        status = self.chance.choices((200, 503, 404, None), (10, 5, 2, 1))[0]
        if status is None:
            self.records.expire(id_)
        self.records.settle(lease, status or 200, delay=self.chance.choice((5, 60, 600)))

    def step(self):
        records, chance = self.records, self.chance
        sub = chance.choice(list(self.subs.values()))
        self.wait(chance.expovariate(1 / 20))
        kind = chance.choices(
            ("new", "retry", "replay", "discard", "test", "pause"), (12, 6, 4, 1, 1, 1)
        )[0]
        if kind in {"new", "test"}:
            event_type = "fencepost.test" if kind == "test" else "invoice.paid"
            self.attempt(*records.deliveries(sub, event_type=event_type))
        elif kind == "retry" and (id_ := self.pick("RETRIED")):
            self.attempt(id_)
        elif kind == "replay" and (id_ := self.pick("DLQ", chance.choice(("DLQ", "DELIVERED")))):
            records.send_again(id_)
            self.attempt(id_)
        elif kind == "discard" and (id_ := self.pick("DLQ", "RETRIED")):
            records.discard(id_)
        elif kind == "pause":
            (id_,) = records.deliveries(sub)
            for act in (pause_subscription, resume_subscription):
                with records.conn.transaction():
                    act(records.conn, sub, actor="test")
                self.wait(30)
            self.attempt(id_)
        if chance.random() < 0.05:
            roll(records.conn)

    def expected_stats(self, window, sub=None, tenant=None):
        """Return the figures of all that match, and those of each delivery."""
        whole, each = ExpectedStats(), {}
        for id_, its_sub, its_tenant, trail in self.trails:
            if sub in {None, its_sub} and tenant in {None, its_tenant}:
                whole.add(trail, window)
                each[id_] = ExpectedStats()
                each[id_].add(trail, window)
                each[id_].counts["retried"] = count_retried(trail, window)
                whole.counts["retried"] += each[id_].counts["retried"]
        return whole, each


def count_retried(trail, window):
    return sum(
        (before.state, after.state) == ("FAILED", "RETRIED")
        for before, after in pairwise(trail)
        if window.since <= after.created_at < window.until
    )


def percent(part, whole):
    return presentation.format_percent(part / whole) if whole else None


def first_try(counts):
    return percent(counts["first_delivered"], counts["ended"] - counts["retries"])


def retry_rate(counts):
    return percent(counts["retries"], max(counts["ended"], counts["delivered"] + counts["failed"]))


def find(pattern, page):
    found = re.search(pattern, page, re.DOTALL)
    return found and found[1]


def listed(api, url):
    """Return the deliveries of the list behind a link."""
    query = parse_qs(urlsplit(html.unescape(url)).query)
    query.pop("picked", None)  # only pages pass it on
    ids, cursor = set(), {}
    while True:
        page = api.get(f"/deliveries?{urlencode(query | cursor, doseq=True)}&limit=100")
        ids |= {UUID(row["id"]) for row in page["data"]}
        if not page["next"]:
            return ids
        cursor = {"after": page["next"]}


def check_stats(stats, told):
    counts = told.counts
    names = {name: name for name in ("attempts", "delivered", "failed", "replayed", "discarded")}
    names |= {"lease_expiries": "lease_expiries", "dead_lettered": "dead"}
    assert {name: stats[name] for name in names} == {name: counts[of] for name, of in names.items()}
    assert percent(stats["retry_rate"] or 0, stats["retry_rate"] is not None) == retry_rate(counts)
    for kind, shown in stats["segments"].items():
        assert shown["count"] == len(told.durations[kind]), kind
        exact = max(FIRST_BUCKET_MAX_MS, told.nearest_rank(kind, 0.95))
        assert shown["p95_ms"] == pytest.approx(
            exact, rel=MAX_RELATIVE_ERROR * 1.1, abs=FIRST_BUCKET_MAX_MS
        )


def check_charts(page, told):
    counts = told.counts
    total = [str(counts[name]) for name in ("delivered", "retried", "dead")]
    assert rows_of(page, "outcomes-table")[-1] == ["Total", *total]
    assert find(r"<strong>([^<]+)</strong> of attempts", page) == retry_rate(counts)
    for kind, row in re.findall(r'<tr data-seg="(\w+)">(.*?)</tr>', page, re.DOTALL):
        assert find(r'data-label="stages"><a [^>]*>(\d+)', row) == str(len(told.durations[kind]))


def check_links(api, page, whole, each):
    for name, figure in (("delivered", "delivered"), ("replayed", "replayed")):
        if whole.counts[figure]:
            count, url = tiles(page)[name]
            assert count == str(whole.counts[figure])
            assert listed(api, url) == {id_ for id_ in each if each[id_].counts[figure]}
    for kind, row in re.findall(r'<tr data-seg="(\w+)">(.*?)</tr>', page, re.DOTALL):
        slow = listed(api, find(r'data-label="p95"><a href="([^"]+)"', row))
        longest = {id_: max(told.durations[kind], default=-2) for id_, told in each.items()}
        exact = whole.nearest_rank(kind, 0.95)
        assert {id_ for id_, ms in longest.items() if ms >= exact} <= slow, kind
        assert all(longest[id_] >= exact * (1 - 2 * MAX_RELATIVE_ERROR) - 1 for id_ in slow), kind


def check_lists_repeat_figures(viewer, page):
    """Follow each count of stages and of retries, and the tail of each p95."""
    counts = r'href="([^"]+counted=[^"]+)">\s*(?:All )?(\d+)(?: retr| replay| expired|</a>)'
    for url, figure in dict(re.findall(counts, page)).items():
        if "min_ms" not in url:
            assert find(r"first\.\s+(\d+) ", viewer.get(html.unescape(url)).text) == figure, url
    for url in re.findall(r'data-label="p95"><a href="([^"]+)"', page):
        tail = viewer.get(html.unescape(url)).text
        assert find(r"first\.\s+(\d+) ", tail) == find(r"</b>: \d+ of (\d+)", tail), url


def shown(viewer, url):
    """Return the deliveries on all pages of a list."""
    ids = []
    while url:
        page = viewer.get(html.unescape(url)).text
        ids += map(UUID, re.findall(r'<tr id="row-([^"]+)"', page))
        assert 'data-testid="looked"' not in page, url
        url = find(r'rel="next"\s+href="([^"]+)"', page)
    assert ids == sorted(set(ids), reverse=True)
    return set(ids)


def check_bars(api, history, page, sub, tenant):
    """Follow the last link of each outcome in the chart's table."""
    table = page.split('id="outcomes-table"')[1].split("</table>")[0]
    for name, figure in (("delivered", "delivered"), ("failed", "retried"), ("dead", "dead")):
        for url, count in re.findall(rf'href="([^"]+counted={name})">(\d+)<', table)[-1:]:
            query = parse_qs(urlsplit(html.unescape(url)).query)
            bounds = (type(history.now).fromisoformat(query[key][0]) for key in ("from", "to"))
            whole, each = history.expected_stats(TimeWindow(*bounds), sub, tenant)
            assert int(count) == whole.counts[figure]
            assert listed(api, url) == {id_ for id_ in each if each[id_].counts[figure]}


@pytest.mark.parametrize("seed", [1, 2])
def test_every_page_and_interface_agrees_with_the_trail(
    app, viewer, records, environ, db_url, seed
):
    history = History(records, seed)
    api, command = (
        Api(app.test_client(), {"admin": records.token("admin")}),
        Commands(environ, db_url),
    )
    now, erp, audit = history.now.replace(microsecond=0), history.subs["erp"], history.subs["audit"]
    past = TimeWindow(now - 77 * MINUTE, now - 14 * MINUTE)  # its first bar is incomplete
    periods = [
        ({"from": "-6h"}, TimeWindow(now - 360 * MINUTE, now + MINUTE)),
        ({"from": "-15m"}, TimeWindow(now - 15 * MINUTE, now + MINUTE)),
        ({"from": past.since.isoformat(), "to": past.until.isoformat()}, past),
    ]
    filters = [(None, None), (None, "acme"), (erp, None), (erp, "acme"), (audit, None)]
    for (times, window), (sub, tenant) in product(periods, filters):
        whole, each = history.expected_stats(window, sub, tenant)
        chosen = {name: value for name, value in (("sub", sub), ("tenant", tenant)) if value}
        query = urlencode(times | chosen)

        stats = api.get(f"/stats?{query}")
        check_stats(stats, whole)
        steps = api.get(f"/stats/steps?{query}")["data"]
        assert sum(step["delivered"] for step in steps) == stats["delivered"]
        flags = [
            f"--{name.replace('sub', 'subscription')}={value}"
            for name, value in (times | chosen).items()
        ]
        assert command.json("stats", *flags) == stats

        page = viewer.get(f"/overview?{query}").text
        assert find(r'"tile-first-try">\s*<a [^>]*>([^<]+)', page) == first_try(whole.counts)
        check_charts(page, whole)
        check_links(api, page, whole, each)
        check_bars(api, history, page, sub, tenant)
        if sub:
            check_charts(viewer.get(f"/subscriptions/{sub}?{query}").text, whole)
            for path in ("/subscriptions", "/tenants/acme")[: 1 + bool(tenant)]:
                row = find(rf'id="row-{sub}"(.*?)</tr>', viewer.get(f"{path}?{query}").text)
                assert find(
                    r'"Retry rate" class="num"><a [^>]*>([\d. \u202f%]+)', row
                ) == retry_rate(whole.counts)

    page = viewer.get("/overview?from=-6h").text
    check_lists_repeat_figures(viewer, re.sub(r"(?s)<details.*?</details>", "", page))
    counts = history.expected_stats(TimeWindow(history.began, now + MINUTE), erp)[0].counts
    page = portal_client(app, records).get(f"/portal/subscriptions/{erp}").text
    expected = percent(counts["delivered"], counts["delivered"] + counts["failed"])
    assert find(r'data-testid="success">.*?<b>([^<]+)', page) == expected


def test_statistics_find_the_deliveries_that_a_scan_does_not_reach(
    app, viewer, records, monkeypatch
):
    history = History(records, 3)
    api = Api(app.test_client(), {"admin": records.token("admin")})
    window = TimeWindow(history.began, history.now + MINUTE)
    counts = {"failed": "retried", "retried": "retries", "expired": "lease_expiries"}
    counts |= {name: name for name in ("delivered", "dead", "replayed")}
    expected = {}
    for sub, tenant in ((None, None), (history.subs["erp"], None), (None, "acme")):
        query = urlencode({"from": "-6h", "sub": sub or "", "tenant": tenant or ""})
        _, each = history.expected_stats(window, sub, tenant)
        for name, figure in counts.items():
            url = f"/deliveries?{query}&counted={name}"
            expected[url] = {id_ for id_ in each if each[id_].counts[figure]}
            assert listed(api, url) == expected[url], url
        page = viewer.get(f"/overview?{query}").text
        for url in re.findall(r'data-label="max"><a href="([^"]+)"', page):
            expected[url] = listed(api, url)
    assert sum(map(bool, expected.values())) > 35
    for name in ("TRAIL_LOOKUP", "SCATTERED_ROWS", "SINGLE_TENANT"):
        monkeypatch.setattr(f"fencepost.store.history.deliveries.{name}_SCAN_LIMIT", 1)
    slow_down_whole_counts(monkeypatch)
    for url, ids in expected.items():
        assert not ids or shown(viewer, url) == ids, url


def test_successful_replay_does_not_count_as_a_retry(viewer, records):
    count_from_the_past(records)
    sub = records.subscription().id
    start = records.value("SELECT fencepost_now()")
    stop_time(records.conn, start - timedelta(hours=17))
    dead = records.dead(sub, 5)
    stop_time(records.conn, start - MINUTE)
    for id_ in dead:
        records.send_again(id_)
        records.send(id_, 200)
    stop_time(records.conn, start)
    roll(records.conn)
    page = viewer.get("/overview?from=-15m").text
    assert (tiles(page)["delivered"][0], tiles(page)["replayed"][0]) == ("5", "5")
    assert find(r"<strong>([^<]+)</strong> of attempts", page) == presentation.format_percent(0)
    assert "at first try" not in page


def test_every_overview_region_applies_the_subscription_filter(viewer, records):
    well, down = (records.subscription(name, tenant="acme").id for name in ("well", "broken"))
    records.beat()
    records.send(records.deliveries(well)[0], 200)
    records.dead(down, 3)
    make_failing(records, down)
    records.conn.execute(
        "INSERT INTO webhook_alerts VALUES (gen_random_uuid(), 'dlq.growing', %s, 100, NULL,"
        " now(), now(), now())",
        (UUID(int=0),),
    )
    roll(records.conn)
    assert "broken" in viewer.get("/overview").text
    for query in (f"sub={well}", f"sub={well}&tenant=acme"):
        for path in (
            "/overview",
            *(f"/_f/overview/{part}" for part in ("tiles", "charts", "tables")),
        ):
            page = viewer.get(f"{path}?{query}").text
            assert "broken" not in page, path
            assert str(down) not in page, path
        page = viewer.get(f"/overview?{query}").text
        assert find(r'"verdict">([^<]+)', page) == "Delivering"
        assert "Nothing right now." in page
