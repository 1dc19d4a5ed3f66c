"""The subscription table and a subscription's page: sorting, statistics and banners."""

import html
import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from flask.testing import FlaskClient

from fencepost.dashboard.views.subscription import compute_retry_schedule
from fencepost.stats.figures import BUCKETS_PER_DURATION_KIND, DurationKind
from fencepost.stats.histograms import bucket_of_duration
from support.dashboard import matches, tiles
from support.factories import stop_time
from support.records import Records, add_minute
from support.transitions import make_failing, roll, track
from support.world import forms_of

MINUTE = timedelta(minutes=1)
ROW = re.compile(r'<tr id="row-([^"]*)" data-testid')


def names(page: str) -> list[str]:
    return re.findall(r'<a data-main href="/subscriptions/[^"]*">([^<]*)<', page)


def cell(row: str, label: str) -> str:
    text = row.split(f'data-label="{label}"')[1].split("</td>", maxsplit=1)[0].split(">", 1)[1]
    return " ".join(re.sub(r"<[^>]*>", "", text).split())


@pytest.fixture
def three(records: Records) -> Any:
    """Three subscriptions: ``calm`` is healthy, ``slow`` is slow, and ``torn`` is failing."""
    now = records.value("SELECT fencepost_now()")
    stop_time(records.conn, now)
    took = {"calm": 10, "slow": 60_000, "torn": 100}
    counts = {
        "calm": {"ended": 100, "retries": 1, "delivered": 99, "first_delivered": 99},
        "slow": {"ended": 40, "retries": 10, "delivered": 30, "first_delivered": 30},
        "torn": {
            "attempts": 50,
            "ended": 50,
            "retries": 30,
            "delivered": 10,
            "first_delivered": 8,
            "dead": 2,
        },
    }
    subs = {name: records.subscription(name).id for name in took}
    for name, sub in subs.items():
        cells = {
            DurationKind.TOTAL * BUCKETS_PER_DURATION_KIND + bucket_of_duration(took[name]): 30
        }
        add_minute(records, sub, now - 4 * MINUTE, cells=cells, **counts[name])
    make_failing(records, subs["torn"])
    records.dead(subs["torn"], 2)
    for delivery in records.deliveries(subs["slow"], 3):
        records.send(delivery, 503)
    track(records.conn)
    return subs


@pytest.mark.parametrize(
    ("sort", "order"),
    [
        ("failing", ["torn", "slow", "calm"]),
        ("name", ["calm", "slow", "torn"]),
        ("retry_rate", ["torn", "slow", "calm"]),
        ("p95", ["slow", "torn", "calm"]),
        ("dlq", ["torn", "calm", "slow"]),
    ],
)
def test_table_is_ordered_by_the_sort_parameter(
    viewer: FlaskClient, three: Any, sort: str, order: list[str]
) -> None:
    page = viewer.get(f"/subscriptions?sort={sort}").text
    assert names(page) == order
    assert len(three) == 3
    marked = re.findall(r'<th[^>]*aria-sort="(\w+)"[^>]*><a href="[^"]*sort=(\w+)', page)
    direction = "ascending" if sort == "name" else "descending"
    assert marked == ([(direction, sort)] if sort != "failing" else [])


def test_row_shows_health_rates_latency_and_counts(
    viewer: FlaskClient, three: Any, records: Records
) -> None:
    records.deliveries(three["torn"], 2)
    page = viewer.get("/subscriptions").text
    row = page.split(f'<tr id="row-{three["torn"]}"')[1].split("</tr>")[0]
    assert "Failing</span>" in row
    assert cell(row, "Retry rate") == "60.0 %"
    assert cell(row, "End to end, p95").startswith(("99 ms", "100 ms", "101 ms"))
    assert cell(row, "Current failure").startswith("HTTP 404, ")
    for label, expected in (("Backlog now", "2"), ("Dead letters", "2")):
        assert cell(row, label).split()[0] == expected
        link = re.search(r'href="([^"]*)"', row.split(f'data-label="{label}"')[1])
        assert link is not None
        assert matches(viewer, html.unescape(link[1])) == expected


def test_table_is_filtered_by_state(viewer: FlaskClient, three: Any, records: Records) -> None:
    assert names(viewer.get("/subscriptions?state=failing").text) == ["torn"]
    assert "No paused subscriptions." in viewer.get("/subscriptions?state=paused").text
    records.conn.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'x',"
        " paused_at = fencepost_now() WHERE id = %s",
        (three["calm"],),
    )
    assert names(viewer.get("/subscriptions?state=paused").text) == ["calm"]
    for query, field in (("state=sad", "state"), ("sort=id;drop", "sort"), ("from=x", "from")):
        answer = viewer.get(f"/subscriptions?{query}")
        assert answer.status_code == 422
        assert f'data-field="{field}"' in answer.text


@pytest.mark.slow
def test_long_table_is_paginated_when_sorted_by_newest(
    viewer: FlaskClient, records: Records
) -> None:
    for n in range(103):
        records.subscription(f"number {n:03}")
    page = viewer.get("/subscriptions").text
    assert "100 of 103." in page
    url: str | None = "/subscriptions?sort=newest"
    seen: list[str] = []
    while url is not None:
        page = viewer.get(url).text
        seen += names(page)
        found = re.search(r'rel="next" href="([^"]*)"', page)
        url = html.unescape(found[1]) if found else None
    rows = records.conn.execute("SELECT name FROM webhook_subscriptions ORDER BY id DESC")
    assert seen == [row[0] for row in rows]


@pytest.mark.slow
def test_subscription_page_counts_match_their_linked_lists(
    viewer: FlaskClient, records: Records
) -> None:
    sub = records.subscription("one").id
    records.deliveries(records.subscription("another").id, 5)
    records.deliveries(sub, 3)
    records.deliveries(sub, 2, due="fencepost_now() + interval '1 hour'")
    well, again = records.deliveries(sub, 2)
    records.send(well, 200)
    records.send(again, 503)
    records.dead(sub, 4)
    roll(records.conn)
    page = viewer.get(f"/subscriptions/{sub}").text
    found = tiles(page)
    assert found == tiles(viewer.get(f"/overview?sub={sub}").text)
    found = {name: found[name] for name in ("waiting", "sleeping", "in-flight", "dlq")}
    assert {name: value for name, (value, _) in found.items()} == {
        "waiting": "3", "sleeping": "3", "in-flight": "0", "dlq": "4",
    }  # fmt: skip
    for value, url in found.values():
        assert matches(viewer, url) == value
    answers = page.split('id="answers"')[1].split("</table>")[0]
    links = re.findall(r'href="([^"]*)">(\d+)</a>', answers)
    assert [count for _, count in links] == ["5", "4", "1", "1"]
    for url, count in links:
        assert matches(viewer, html.unescape(url)) == count
    assert "Nothing was retried in this period." in page


@pytest.mark.slow
def test_subscription_page_shows_the_last_failure_until_a_success(
    operator: FlaskClient, viewer: FlaskClient, records: Records
) -> None:
    sub = records.subscription().id
    assert 'data-testid="complaint"' not in operator.get(f"/subscriptions/{sub}").text
    first, second = records.deliveries(sub, 2)
    records.send(first, 503)
    records.answer(first, 1, b"the disk is full")
    said = [
        client.get(f"/subscriptions/{sub}")
        .text.split('data-testid="complaint">')[1]
        .split("</p>")[0]
        for client in (operator, viewer)
    ]
    assert f'href="/deliveries/{first}/attempts/1">503</a> <q>the disk is full</q>' in said[0]
    assert "503</a>" in said[1]
    assert "disk" not in said[1]
    records.conn.execute("UPDATE webhook_responses SET sealed = 'spoilt'")
    assert "503</a></p>" in operator.get(f"/subscriptions/{sub}").text
    for delivery in (first, second):
        records.send(delivery, 200)
    assert 'data-testid="complaint"' not in operator.get(f"/subscriptions/{sub}").text


def test_pause_banner_shows_actor_time_and_reason(
    as_role: Callable[[str], FlaskClient], post: Callable[..., Any], records: Records
) -> None:
    sub = records.subscription().id
    records.deliveries(sub, 2)
    records.deliveries(sub, due="fencepost_now() + interval '1 hour'")
    operator = as_role("operator")
    question = operator.get(f"/subscriptions/{sub}/confirm/pause").text
    assert "2 deliveries are waiting, 1 is not due yet." in question
    post(operator, f"/subscriptions/{sub}/pause", reason="they move house")
    bar = operator.get(f"/subscriptions/{sub}").text.split('data-testid="paused">')[1]
    said = " ".join(re.sub(r"<[^>]*>", "", bar.split("</p>")[0]).split())
    assert re.search(r"Paused \S+( \w+)* by user operator person: they move house\. 2 due", said)
    post(operator, f"/subscriptions/{sub}/resume")
    records.conn.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'HTTP 410',"
        " paused_at = fencepost_now() + interval '1 second'"
    )
    bar = operator.get(f"/subscriptions/{sub}").text.split('data-testid="paused">')[1]
    assert "by a worker: HTTP 410." in bar


def test_empty_deliveries_tab_names_the_subscribed_event_types(
    viewer: FlaskClient, records: Records
) -> None:
    sub = records.subscription(event_types=["orders.*", "invoice.paid"]).id
    page = viewer.get(f"/subscriptions/{sub}?tab=deliveries").text
    assert "no event of type invoice.paid or orders.*" in page or (
        "no event of type orders.* or invoice.paid" in page
    )


@pytest.mark.parametrize(
    ("fields", "waits", "left_out", "ends"),
    [
        ({"max_attempts": 4, "backoff_base_seconds": 10, "backoff_cap_seconds": 25},
         [10, 20, 25], 0, 55),
        ({"max_attempts": 1}, [], 0, 0),
        ({"retry_preset": "standard-webhooks"},
         [5, 300, 1800, *(3600 * hours for hours in (2, 5, 10, 14, 20, 24))], 0, 299_315.5),
        ({"retry_preset": "three-days"}, [15 * 2**n for n in range(11)], 12, 72 * 3600),
    ],
)  # fmt: skip
def test_retry_schedule_lists_the_wait_before_each_attempt(
    records: Records, fields: dict[str, Any], waits: list[int], left_out: int, ends: int
) -> None:
    strip = compute_retry_schedule(records.subscription(**fields))
    shown = [each.after.total_seconds() for each in strip.tries if each.after is not None]
    assert shown == waits
    assert strip.left_out == left_out
    assert strip.ends_after.total_seconds() == ends
    assert [each.number for each in strip.tries] == list(range(1, len(waits) + 2))


def test_the_replay_dialog_counts_the_selected_window(operator, post, records):
    path = f"/subscriptions/{records.subscription().id}"
    page = operator.get(f"{path}?from=2020-03-01T10:00:00Z&to=2020-03-01T12:00:00Z").text
    (form,) = (each for each in forms_of(page) if each.label == "Replay…")
    dialog = operator.get(post(operator, form.action, choose="dead", **form.fields).location).text
    assert 'value="2020-03-01T10:00' in dialog
    assert 'value="2020-03-01T12:00' in dialog


def test_one_banner_gives_the_cause_and_the_next_step(operator, viewer, records):
    def banner(client=operator):
        page = client.get(f"/subscriptions/{sub}").text
        assert page.count('data-testid="banner"') <= 1
        return page.partition('data-testid="banner"')[2].partition("<nav")[0]

    sub = records.subscription().id
    assert banner() == ""
    records.dead(sub, 1)
    roll(records.conn)
    assert "1 dead letter</a>" in banner()
    assert "Last failure" in banner(viewer)
    assert "Next step" not in banner(viewer)
    incident = make_failing(records, sub)
    assert f"/incidents/{incident}" in banner(viewer)
    assert "so that its deliveries keep their attempts" in banner()
    records.conn.execute("DELETE FROM webhook_incidents")
    records.conn.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'x', paused_at = now()"
    )
    assert "confirm/resume" in banner()


def test_max_attempts_gets_422_while_a_retry_preset_is_selected(admin, post, records):
    sub = records.subscription(retry_preset="three-days")
    fields = {"name": "n", "url": sub.endpoint_masked, "max_attempts": "12"}
    path = f"/subscriptions/{sub.id}/update"
    refused = post(admin, path, **fields, retry_preset="three-days")
    assert (refused.status_code, 'id="fault-max_attempts"' in refused.text) == (422, True)
    assert post(admin, path, **fields, retry_preset="").status_code == 303
    assert records.value("SELECT max_attempts FROM webhook_subscriptions") == 12
