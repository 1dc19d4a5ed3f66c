"""A figure is of the period that its page names, and its list repeats it.

The expected numbers are counted from the times at which the test made its events.
"""

import html
import re
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from random import Random
from urllib.parse import urlencode
from zoneinfo import ZoneInfo

import pytest

from fencepost.dashboard.ui import presentation
from fencepost.health.account import Account
from fencepost.stats.figures import DAY, HOUR, MINUTE, WEEK
from fencepost.stats.periods import divide_into_steps, resolve_period
from fencepost.store.history import deliveries
from fencepost.store.statistics import rollups
from support.commands import Commands
from support.dashboard import Api, portal_client, rows_of, tiles
from support.factories import stop_time
from support.stats import slow_down_whole_counts
from support.transitions import roll

LOS_ANGELES, INDIA = "America/Los_Angeles", "Asia/Kolkata"


def at(text):
    return datetime.fromisoformat(f"2025-{text}Z")


NOW = at("11-04 11:50:20")  # two days after the clocks went back in Los Angeles


class Traffic:
    """Deliveries at known times. Each third one is retried twice before it arrives."""

    def __init__(self, records):
        self.delivered, self.retried = [], []
        conn, chance = records.conn, Random(5)
        stop_time(conn, NOW - 40 * DAY)
        conn.execute("UPDATE webhook_rollup_progress SET begun_at = 'epoch'")
        self.sub = records.subscription("shop", tenant="acme").id
        hours = ("10-28 11", "11-02 07", "11-02 10", "11-02 11", "11-02 18", "11-03 07", "11-03 11")
        times = [at(hour) + n * MINUTE for hour in hours for n in (5, 25, 55)]
        times += [NOW - chance.randrange(1, 49) * MINUTE for _ in range(6)]
        for n, time in enumerate(sorted(times)):
            stop_time(conn, time)
            (id_,) = records.deliveries(self.sub)
            for _ in range(0 if n % 3 else 2):
                lease = records.claim(id_)
                records.attempt(lease)
                records.settle(lease, 503, delay=0)
            records.send(id_, 200)
            self.delivered.append(time)
            self.retried += [] if n % 3 else [time]
        stop_time(conn, NOW)
        roll(conn)
        with conn.transaction():
            rollups.compact_minutes_to_hours(conn, before=at("11-03 10"), keep=90 * DAY)
        while day := rollups.read_rollup_progress(conn).whole_day:
            with conn.transaction():
                rollups.write_sums_ending_with_day(conn, day)


def count(times, since, until):
    return sum(since <= time < until for time in times)


def text_of(page, name):
    found = re.search(rf'data-testid="{name}">(.*?)</(?:span|p)>', page, re.DOTALL)
    return " ".join(found[1].split()) if found else ""


def picker(page):
    return tuple(re.search(rf'name="{each}_at" value="([^"]*)', page)[1] for each in ("from", "to"))


@pytest.fixture
def traffic(records):
    return Traffic(records)


@pytest.mark.slow
def test_figures_lists_and_interfaces_are_of_the_period_that_they_name(
    traffic, app, viewer, records, environ, db_url
):
    api = Api(app.test_client(), {"admin": records.token("admin")})
    customer = portal_client(app, records)
    cases = [
        (LOS_ANGELES, "11-02 10:50", "11-02 11:10", at("11-02 10:00"), at("11-02 12:00")),
        (INDIA, "11-02 18:30", "11-03 11:20", at("11-02 18:00"), at("11-03 11:20")),
        ("UTC", "11-04 11:00", "11-04 23:59", at("11-04 11:00"), NOW),
    ]
    for zone, first, last, since, until in cases:
        asked = {"from": at(first).isoformat(), "to": at(last).isoformat()}
        query, headers = urlencode(asked), {"X-Time-Zone": zone}
        delivered = count(traffic.delivered, since, until)
        retried = count(traffic.retried, since, until)
        shown = [f"{each.astimezone(ZoneInfo(zone)):%Y-%m-%dT%H:%M}" for each in (since, until)]
        shown = (shown[0], "" if until == NOW else shown[1])
        retries = f"{2 * retried} retries in {retried} deliver"
        rate = presentation.format_rate(delivered / ((until - since) / MINUTE))

        for stats in (api.get(f"/stats?{query}"), api.get(f"/stats/steps?{query}")):
            assert [datetime.fromisoformat(stats[name]) for name in asked] == [since, until]
            steps = stats.get("data", [stats])
            assert [sum(each[name] for each in steps) for name in ("received", "delivered")] == [
                delivered, delivered,
            ]  # fmt: skip
        flags = [f"--{name}={value}" for name, value in asked.items()]
        assert Commands(environ, db_url).json("stats", *flags) == api.get(f"/stats?{query}")

        for path in (
            "/tenants/acme",
            "/subscriptions",
            f"/subscriptions/{traffic.sub}",
            "/overview",
        ):
            page = viewer.get(f"{path}?{query}", headers=headers).text
            assert shown[0].replace("T", " ") in text_of(page, "period-note"), path
            assert re.search(rf"counted=delivered[^>]*>{delivered}</a>", page), path
        assert rate in page
        assert picker(page) == shown
        figure, url = tiles(page)["delivered"]
        assert figure == str(delivered)
        assert f"{delivered} successes in {delivered} deliveries." in viewer.get(url).text
        url = re.search(rf'href="([^"]+)">All {2 * retried} retries', page)[1]
        assert retries in viewer.get(html.unescape(url)).text

        for client, path in ((viewer, "/deliveries"), (customer, "/portal/events")):
            page = client.get(f"{path}?counted=retried&{query}", headers=headers).text
            assert retries in text_of(page, "list-count"), path
            assert picker(page) == shown
            assert text_of(page, "period-note")


@pytest.mark.slow
def test_charts_and_comparisons_follow_the_readers_calendar(traffic, viewer):
    for zone, day_start in ((LOS_ANGELES, "00:00"), (INDIA, "00:30")):
        page = viewer.get("/overview?from=-30d", headers={"X-Time-Zone": zone}).text
        *rows, _ = rows_of(page, "outcomes-table")
        assert {row[0][-5:] for row in rows[1:]} == {day_start}
        assert (day_start in text_of(page, "period-note")) == (zone == INDIA)
        starts = [datetime.fromisoformat(row[0]).replace(tzinfo=ZoneInfo(zone)) for row in rows]
        expected = [count(traffic.delivered, *each) for each in pairwise([*starts, NOW])]
        assert [int(row[1]) for row in rows] == expected
        assert sum(expected) == len(traffic.delivered)

    since = at("11-04 11:00")
    delivered = count(traffic.delivered, since, NOW)
    for vs in ("day", "week"):
        page = viewer.get(f"/overview?from=2025-11-04T11:00Z&to=2025-11-04T23:59Z&vs={vs}").text
        before = count(traffic.delivered, since - DAY, since - DAY + 51 * MINUTE)
        change = presentation.format_percent_change(100 * (delivered / before - 1))
        assert (f"(now {change})" if vs == "day" else "Last week: not comparable") in page
        assert ("2025-10-28 12:00" in text_of(page, "period-note")) == (vs == "week")
    # A week before 04:00 in Los Angeles is 169 hours earlier.
    url = "/overview?from=2025-11-03T12:00Z&to=2025-11-03T12:30Z&vs=week"
    page = viewer.get(url, headers={"X-Time-Zone": LOS_ANGELES}).text
    assert "2025-10-27 04:00 to 2025-10-27 05:00" in text_of(page, "period-note")

    export = viewer.get("/deliveries/export.csv", headers={"X-Time-Zone": INDIA}).text
    assert "2025-11-03 00:25:00.000+05:30" in export


@pytest.mark.parametrize(
    ("zone", "now"),
    [
        (LOS_ANGELES, "03-09 15:00"), (LOS_ANGELES, "11-02 15:00"),
        ("Asia/Kathmandu", "06-01 12:07"), ("America/Santiago", "09-07 12:00"),
        ("Australia/Lord_Howe", "10-04 20:00"),
    ],
)  # fmt: skip
def test_steps_cover_their_period_in_whole_rollups(zone, now):
    lengths = (10 * MINUTE, HOUR, 2 * HOUR, 6 * HOUR, DAY, WEEK)
    for ago, length in zip(
        (10 * HOUR, DAY, 3 * DAY, WEEK, 30 * DAY, 365 * DAY), lengths, strict=True
    ):
        window = resolve_period(ago, None, at(now))
        parts = divide_into_steps(window, length, at(now), ZoneInfo(zone)).windows
        assert (parts[0].since, parts[-1].until) == (window.since, at(now))
        assert all(timedelta() < each.length <= length + HOUR for each in parts)
        assert ago <= DAY or not any(each.since.minute for each in parts)
        if length >= DAY:
            days = [each.since.astimezone(ZoneInfo(zone)) for each in parts[1:]]
            assert {(b.date() - a.date()) for a, b in pairwise(days)} == {length}
            assert {each.hour for each in days} <= {0, 1}  # Santiago skips a midnight


def test_an_older_dead_letter_has_the_readers_date():
    older = Account(kind="older", dead=1, dated=datetime(2025, 11, 2, 20, tzinfo=UTC))
    assert Account(apart=(older,)).apart_in_words(zone=ZoneInfo(INDIA)).endswith("2025-11-03")


@pytest.mark.slow
def test_a_list_repeats_its_figure_however_far_it_counts(viewer, records, monkeypatch):
    for id_ in records.dead(records.subscription().id, 5):
        records.send_again(id_)
        records.send(id_, 404)
    roll(records.conn)
    for name in ("TRAIL_LOOKUP", "SCATTERED_ROWS"):
        monkeypatch.setattr(deliveries, f"{name}_SCAN_LIMIT", 2)
    page = viewer.get("/overview").text
    url = tiles(page)["died"][1]
    assert "10 entries in 5 deliveries." in viewer.get(url).text
    assert "10 entries in 5 deliveries." in viewer.get(f"{url}&type=invoice.*").text
    stages = re.findall(r'"stages">\s*<a href="([^"]+)">(\d+)', page)
    assert len(stages) > 4
    for href, figure in stages:
        said = text_of(viewer.get(html.unescape(href)).text, "list-count")
        assert re.search(rf"\b{figure} (match|stages in 5 deliveries)\.", said), href

    slow_down_whole_counts(monkeypatch)
    monkeypatch.setattr("fencepost.operations.counted.MAX_DELIVERIES_LOOKED_UP", 1)
    assert "10 entries in at least 2 deliveries. The count stopped early." in viewer.get(url).text
