"""Links from charts and alerts to their deliveries, and comparisons with earlier periods."""

import html
import re
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from fencepost.dashboard.charts import lines_and_bars
from fencepost.stats.figures import (
    BUCKETS_PER_DURATION_KIND,
    DAY,
    HOUR,
    MINUTE,
    WEEK,
    DurationKind,
    TimeWindow,
)
from fencepost.stats.histograms import bucket_of_duration
from fencepost.stats.periods import Steps
from fencepost.store.statistics import rollups
from support.dashboard import matches, rows_of
from support.factories import stop_time
from support.records import add_minute
from support.transitions import roll


@pytest.fixture
def sub(records):
    found = records.subscription().id
    records.conn.execute("UPDATE webhook_subscriptions SET created_at = now() - interval '30 days'")
    return found


@pytest.fixture
def now(records):
    at = records.value("SELECT date_trunc('hour', fencepost_now())") - 30 * MINUTE
    stop_time(records.conn, at)
    return at


def listed(page):
    return re.findall(r'<tr id="row-([^"]+)"', page)


def compared(page):
    """Return the earlier period's end-to-end percentiles, maximum and count."""
    row = page.split('data-earlier="total"')[1].split("</tr>")[0]
    return re.findall(r"<td[^>]*>([^<]*)</td>", row)


@pytest.mark.slow
def test_points_of_the_lines_open_their_deliveries(viewer, records, sub, now):
    records.conn.execute("UPDATE webhook_rollup_progress SET begun_at = 'epoch'")
    stop_time(records.conn, now - 9 * MINUTE)
    fast, slow = records.deliveries(sub, 2)
    records.send(fast, 200)
    records.send(slow, 503)
    stop_time(records.conn, now - 5 * MINUTE)
    records.send(slow, 200)
    records.send(records.deliveries(sub)[0], 404)
    stop_time(records.conn, now)
    roll(records.conn)
    page = viewer.get("/overview?from=-15m").text

    def behind_points(chart):
        drawn = page.split(f'data-testid="chart-{chart}"')[1].split('class="xs"')[0]
        urls = re.findall(r'<a href="([^"]*)" tabindex="-1">', drawn)
        assert all(f'<a href="{url}">' in page for url in urls), "the table has them too"
        return [listed(viewer.get(html.unescape(url)).text) for url in urls]

    assert behind_points("retries") == [[str(slow)]]
    assert behind_points("backlog") == [[str(slow)]] * 4


@pytest.mark.slow
def test_a_bar_and_its_row_open_the_same_deliveries(viewer, records, sub, now):
    for minutes, count in ((9, 1), (5, 3)):
        stop_time(records.conn, now - minutes * MINUTE)
        for delivery in records.deliveries(sub, count):
            records.send(delivery, 200)
    records.dead(sub, 2)
    records.dead(records.subscription("other").id, 1)
    records.conn.execute("UPDATE webhook_rollup_progress SET begun_at = 'epoch'")
    stop_time(records.conn, now)
    roll(records.conn)
    figure = viewer.get(f"/overview?sub={sub}").text.split('id="outcomes"')[1].split("</figure>")[0]
    chart, table = figure.split("<details")
    bar = next(each for each in chart.split("<g>") if "3 delivered" in each)
    links = re.findall(r'<a href="([^"]*)" tabindex="-1">', bar)
    assert [matches(viewer, html.unescape(url)) for url in links] == ["3", "2"]
    assert all(f'<a href="{url}">' in table for url in links)


@pytest.mark.parametrize(("vs", "shift"), [("previous", 15 * MINUTE), ("day", DAY)])
def test_charts_and_tiles_compare_with_the_chosen_period(viewer, records, sub, now, vs, shift):
    records.deliveries(sub)
    add_minute(records, sub, now - 5 * MINUTE, ended=30, delivered=30, first_delivered=30)
    add_minute(records, sub, now - 5 * MINUTE - shift, ended=40, delivered=20, first_delivered=20)
    page = viewer.get(f"/overview?from=-15m&vs={vs}").text
    assert [row[1:] for row in rows_of(page, "outcomes-table")[:-1] if row[-1] != "0"] == [
        ["30", "0", "0", "20"]
    ]
    name = {"previous": "previous period", "day": "yesterday"}[vs]
    assert re.search(rf"{name.capitalize()}: 20\s*<[^>]*>\(now \+50 %\)", page)
    assert ">+50.0 pp<" in page
    assert '<path class="k-earlier"' in page
    assert "k-earlier" not in viewer.get("/overview?from=-15m").text


def test_an_hour_of_last_week_is_not_scaled_to_a_shorter_period(viewer, records, sub, now):
    records.deliveries(sub)
    assert "last week (no data)" in viewer.get("/overview?vs=week").text
    cells = {DurationKind.TOTAL * BUCKETS_PER_DURATION_KIND + bucket_of_duration(10): 600}
    add_minute(records, sub, now - WEEK + 20 * MINUTE, received=600, delivered=600, cells=cells)
    add_minute(records, sub, now - MINUTE, received=150, delivered=150, cells=cells)
    rollups.compact_minutes_to_hours(
        records.conn, before=now - 2 * DAY - 30 * MINUTE, keep=timedelta(days=30)
    )
    page = viewer.get("/overview?from=-15m&vs=week").text
    assert {row[-1] for row in rows_of(page, "outcomes-table")[:-1]} == {"\N{EN DASH}"}
    assert re.findall(r'"then-(\w+)">[^:]*: not comparable', page) == [
        "delivered", "backlog", "dead"
    ]  # fmt: skip
    assert "Counts are not compared" in page
    assert compared(page) == ["10 ms", "10 ms", "10 ms", "10 ms", "600"]


@pytest.mark.parametrize(
    ("count", "cells"),
    [(0, ["no data"]), (19, ["10 ms", "10 ms", "10 ms", "10 ms", "19"])],
)
def test_comparison_says_when_yesterday_has_no_data(viewer, records, sub, now, count, cells):
    records.deliveries(sub)
    cell = DurationKind.TOTAL * BUCKETS_PER_DURATION_KIND + bucket_of_duration(10)
    add_minute(records, sub, now - MINUTE, delivered=150, cells={cell: 150})
    if count:
        add_minute(records, sub, now - DAY - MINUTE, delivered=count, cells={cell: count})
    page = viewer.get("/overview?from=-15m&vs=day").text
    assert compared(page) == cells
    assert ("Yesterday: none finished" in page) == (not count)


def test_backlog_chart_shows_the_window_and_the_previous_period(viewer, records, sub, now):
    records.deliveries(sub, 12)
    records.conn.execute("UPDATE webhook_rollup_progress SET as_of = %s", (now,))
    add_minute(records, sub, now - 7 * MINUTE, received=40, delivered=3)
    add_minute(records, sub, now - 4 * MINUTE, delivered=20)
    add_minute(records, sub, now - 1 * MINUTE, dead=5)
    page = viewer.get("/overview?from=-8m").text
    sizes = [row[1] for row in rows_of(page, "backlog-table")]
    assert sizes == ["0", "37", "37", "37", "17", "17", "17", "12"]
    assert "12</strong> now; last 5 minutes: shrinking by 5 a minute, empty in about 2 min" in page
    page = viewer.get("/overview?from=-5m&to=-2m&vs=previous").text
    rows = [row[1:] for row in rows_of(page, "backlog-table")]
    assert rows == [["37", "0"], ["17", "37"], ["17", "37"]]


@pytest.mark.slow
@pytest.mark.parametrize("vs", ["previous", "day", "week"])
def test_any_window_can_be_compared(viewer, records, sub, now, vs):
    records.deliveries(sub)
    for ago in (MINUTE, 2 * HOUR, DAY + MINUTE, WEEK + MINUTE, 40 * DAY):
        add_minute(records, sub, now - ago, received=1, delivered=1)
    for window in ("-1s", "-100m", "-1d", "-30d", "-3650d", "-49h&to=-2939m", "-1h&to=2099-01-01"):
        assert viewer.get(f"/overview?from={window}&vs={vs}").status_code == 200, window


def test_ticks_and_titles_use_local_time_across_a_dst_change():
    berlin, begins = ZoneInfo("Europe/Berlin"), datetime(2026, 3, 28, 22, 30, tzinfo=UTC)
    edges = tuple(begins + n * HOUR for n in range(6))
    steps = Steps(TimeWindow(begins, edges[-1]), HOUR, edges, berlin)
    ticks = lines_and_bars.time_axis_ticks(steps)
    assert [(tick.at, tick.label) for tick in ticks] == [
        (10, "00:00"), (30, "01:00"), (50, "03:00"), (70, "04:00"), (90, "05:00"),
    ]  # fmt: skip
    assert (
        lines_and_bars.format_step_time_range(steps.windows[2], steps)
        == "29 Mar 01:30\N{EN DASH}03:30"
    )


def test_queue_alert_lists_the_most_overdue_first_and_omits_paused_deliveries(viewer, records, sub):
    def late(subscription, days):
        due = f"fencepost_now() - interval '{days} days'"
        return str(records.deliveries(subscription, due=due)[0])

    paused = records.subscription("paused").id
    ours, theirs = (records.subscription(name, tenant=name).id for name in ("acme", "globex"))
    second, first, replayed, third = late(sub, 2), late(ours, 40), late(sub, 50), late(ours, 1)
    late(paused, 60), late(theirs, 70), late(sub, -1)
    records.conn.execute("UPDATE webhook_deliveries SET lane = 1 WHERE id = %s", (replayed,))
    records.conn.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'x', paused_at = now()"
        " WHERE name = 'paused';"
        "UPDATE webhook_tenants SET paused_reason = 'x', paused_at = now() WHERE id = 'globex'"
    )
    records.conn.execute(
        "INSERT INTO webhook_alerts VALUES (gen_random_uuid(), 'queue.old', %s, 99, NULL,"
        " now(), now(), now())",
        (rollups.ALL_SUBSCRIPTIONS_ID,),
    )
    page = viewer.get("/overview").text
    alert = re.search(r'data-testid="alert">.*?<a [^>]*href="([^"]*)"', page, re.DOTALL)[1]
    assert listed(viewer.get(alert).text) == [first, second, third]
    tile = re.search(r'href="([^"]*)">\s*Oldest<', page)[1]
    assert listed(viewer.get(tile).text) == [replayed, first, second, third]
    assert listed(viewer.get(f"{tile}?sub={sub}").text) == [replayed, second]
    assert listed(viewer.get(f"{tile}?tenant=acme").text) == [first, third]


def test_a_tenant_sees_only_its_own_backlog(app, records):
    ours, theirs = (records.subscription(name, tenant=name).id for name in ("acme", "globex"))
    (own,) = records.deliveries(ours)
    records.deliveries(theirs, 4)
    headers = {"Authorization": f"Bearer {records.token('viewer', tenant='acme')}"}
    client = app.test_client()
    assert listed(client.get("/overview/waiting", headers=headers).text) == [str(own)]
    assert "<strong>1</strong> now" in client.get("/overview?vs=week", headers=headers).text
