"""The overview page: tiles, charts and alerts agree with the database and their linked lists."""

import html
import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from urllib.parse import parse_qs, urlsplit
from uuid import UUID

import pytest
from flask.testing import FlaskClient

from fencepost.dashboard.ui.presentation import format_precise_duration_ms
from fencepost.dashboard.ui.window import PRESET_RANGE_LABELS
from fencepost.stats.figures import BUCKETS_PER_DURATION_KIND, DurationKind
from fencepost.stats.histograms import bucket_of_duration, representative_ms_of_bucket
from fencepost.store.statistics.rollups import ALL_SUBSCRIPTIONS_ID
from support.dashboard import matches, rows_of, tiles
from support.factories import pass_time, stop_time
from support.records import Records, add_minute
from support.trails import Trail, write
from support.transitions import make_failing, roll

HX = {"HX-Request": "true"}
MINUTE = timedelta(minutes=1)


@pytest.fixture
def busy(records: Records) -> UUID:
    """A subscription with deliveries in every phase, and one fenced write."""
    sub = records.subscription("busy").id
    records.beat()
    records.deliveries(sub, 3)
    records.deliveries(sub, 2, due="fencepost_now() + interval '1 hour'")
    leased, out, well, again, late = records.deliveries(sub, 5)
    records.claim(leased)
    records.attempt(records.claim(out))
    records.send(well, 200)
    records.send(again, 503)
    records.send(again, 200)
    lease = records.claim(late)
    records.attempt(lease)
    records.expire(late)
    assert not records.settle(lease, 200)
    given_up, *_ = records.dead(sub, 3)
    records.discard(given_up)
    roll(records.conn)
    return sub


@pytest.mark.parametrize("narrowed", [False, True])
def test_each_tile_matches_the_sql_count_and_its_linked_list(
    viewer: FlaskClient, records: Records, busy: UUID, *, narrowed: bool
) -> None:
    other = records.subscription("other").id
    records.deliveries(other, 4)
    records.dead(other, 1)
    roll(records.conn)
    page = viewer.get(f"/overview?sub={busy}" if narrowed else "/overview").text
    found = tiles(page)
    expected = {
        "waiting": "worker_id IS NULL AND next_attempt_at <= fencepost_now()",
        "sleeping": "worker_id IS NULL AND next_attempt_at > fencepost_now()",
        "in-flight": "current_state IN ('LEASED', 'ATTEMPTED')",
        "dlq": "current_state = 'DLQ' AND discarded_at IS NULL",
    }
    for name, condition in expected.items():
        counted = records.value(
            f"SELECT count(*) FROM webhook_deliveries WHERE {condition}"
            " AND (subscription_id = %s OR NOT %s)",
            busy,
            narrowed,
        )
        value, url = found[name]
        assert value == str(counted), name
        assert matches(viewer, url) == value, url
    assert found["waiting"][0] == ("4" if narrowed else "8")
    # Of the first attempts that ended, one delivered; the others: 503, expired, dead letters.
    firsts, whole = (1, 6) if narrowed else (1, 7)
    assert found["first-try"][0] == f"{100 * firsts / whole:.1f}"
    assert int(found["backlog"][0]) == sum(int(found[name][0]) for name in list(expected)[:3])
    fenced = page.split('data-testid="fenced"')[1].split("</li>")[0]
    assert ">1 late write</a>" in fenced
    workers, timeline = (viewer.get(url).text for url in re.findall(r'href="(/[^"]*)"', fenced))
    assert re.findall(r'data-label="Fenced, 1 h" class="num">(\d+)<', workers) == ["1"]
    assert "DELIVERED refused" in timeline


def test_paused_subscriptions_backlog_is_labelled_paused(
    viewer: FlaskClient, records: Records
) -> None:
    records.beat()
    sub = records.subscription().id
    records.deliveries(sub, 2)
    records.conn.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'x',"
        " paused_at = fencepost_now()"
    )
    page = viewer.get("/overview").text
    assert (tiles(page)["waiting"][0], tiles(page)["paused"][0]) == ("0", "2")
    assert "2 paused" in page
    assert "Oldest waiting" not in page
    assert "The subscription is paused" in page
    assert "is not failing" not in page


def test_each_figure_follows_the_period_or_says_now(viewer, records):
    now = records.value("SELECT fencepost_now()")
    records.conn.execute("UPDATE webhook_rollup_progress SET begun_at = 'epoch'")
    sub = records.subscription().id
    stop_time(records.conn, now - 120 * MINUTE)
    records.dead(sub, 3)
    (lost,) = records.deliveries(sub)
    records.attempt(records.claim(lost))
    records.expire(lost)
    stop_time(records.conn, now)
    records.dead(sub, 1)
    roll(records.conn)
    page = viewer.get("/overview?from=-3h&to=-1h").text
    found = tiles(page)
    assert [found[name][0] for name in ("dlq", "died", "expired")] == ["4", "3", "1"]
    assert [matches(viewer, found[name][1]) for name in ("died", "expired")] == ["3", "1"]
    for label in ("Now:", "Backlog now", "Dead letters now", "Needs attention now"):
        assert f">{label}<" in page
    page = viewer.get("/overview?from=-1h").text
    assert [tiles(page)[name][0] for name in ("dlq", "died", "expired")] == ["4", "1", "0"]
    assert "Now:" not in page


def test_delivered_tile_shows_a_rate_and_compares_with_the_previous_period(
    viewer: FlaskClient, records: Records
) -> None:
    now = records.value("SELECT fencepost_now()")
    stop_time(records.conn, now)
    sub = records.subscription().id
    records.conn.execute(
        "UPDATE webhook_subscriptions SET created_at = %s", (now - timedelta(days=1),)
    )
    records.deliveries(sub)
    add_minute(
        records, sub, now - 10 * MINUTE, ended=130, delivered=122, first_delivered=117, retries=0
    )
    add_minute(records, sub, now - 70 * MINUTE, ended=10, delivered=10, first_delivered=10)
    page = viewer.get("/overview?from=-1h").text
    minutes = (now - (now - 60 * MINUTE).replace(second=0, microsecond=0)) / MINUTE
    value = 122 / minutes
    assert tiles(page)["delivered"][0] == "122"
    assert f">{value:.2g} a minute" in page
    assert tiles(page)["first-try"][0] == "90.0"
    assert " pp" not in page, "no comparison was requested"
    assert "\N{MINUS SIGN}10.0 pp" in viewer.get("/overview?from=-1h&vs=previous").text
    records.conn.execute("UPDATE webhook_subscriptions SET created_at = %s", (now - 20 * MINUTE,))
    page = viewer.get("/overview?from=-1h").text
    assert ">6.1 a minute" in page, "the rate counts only the subscription's lifetime"
    table = viewer.get("/subscriptions?from=-1h").text
    assert re.findall(r'"Delivered" class="num">\s*<a [^>]*>([^<]*)', table) == ["122"]


def test_charts_and_their_tables_match_the_rollups(viewer: FlaskClient, records: Records) -> None:
    now = records.value("SELECT fencepost_now()")
    stop_time(records.conn, now)
    sub = records.subscription().id
    records.deliveries(sub)
    took = {
        DurationKind.TOTAL * BUCKETS_PER_DURATION_KIND + bucket_of_duration(ms): n
        for ms, n in ((10, 30), (1000, 10))
    }
    add_minute(records, sub, now - 5 * MINUTE, ended=40, delivered=35, failed=5, dead=2,
               cells={9: 2, **took})  # fmt: skip
    add_minute(
        records,
        sub,
        now - 3 * MINUTE,
        ended=3,
        delivered=3,
        cells={DurationKind.TOTAL * BUCKETS_PER_DURATION_KIND + bucket_of_duration(50): 3},
    )
    page = viewer.get("/overview?from=-15m").text
    *steps, together = rows_of(page, "outcomes-table")
    minute = (now - 5 * MINUTE).strftime("%Y-%m-%d %H:%MZ")
    assert [minute, "35", "3", "2"] in steps
    assert together == ["Total", "38", "3", "2"]
    drawn = re.findall(r'class="k-(\w+)"[^>]*data-n="(\d+)"', page)
    tabled = [(key, cell) for row in steps
              for key, cell in zip(("delivered", "failed", "dead"), row[1:], strict=True)
              if cell != "0"]  # fmt: skip
    assert drawn == tabled
    exact = rows_of(page, "durations-table")
    full = next(row for row in exact if row[0] == minute)
    second = format_precise_duration_ms(representative_ms_of_bucket(bucket_of_duration(1000)))
    assert full == [minute, "10 ms", second, second, "40"]
    few = next(row for row in exact if row[-1] == "3")
    slowest = format_precise_duration_ms(representative_ms_of_bucket(bucket_of_duration(50)))
    assert few[1:] == [slowest, slowest, slowest, "3"]
    assert len(steps) in {15, 16}


def test_percentiles_are_shown_with_few_samples(viewer: FlaskClient, records: Records) -> None:
    now = records.value("SELECT fencepost_now()")
    sub = records.subscription().id
    records.deliveries(sub)
    cell = DurationKind.IN_FLIGHT * BUCKETS_PER_DURATION_KIND + bucket_of_duration(100)
    add_minute(records, sub, now - 2 * MINUTE, ended=7, cells={cell: 7})
    page = viewer.get("/overview?seg=in_flight").text
    row = page.split('data-seg="in_flight"')[1].split("</tr>")[0]
    assert ("too few" in row, ">7</a>" in row, '"p99"' in row) == (False, True, True)
    assert 'aria-current="true">In flight' in row


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("from=lately", "from"), ("to=never", "to"), ("from=-1h&to=-2h", "from"),
        ("seg=everything", "seg"), ("sub=7", "sub"), ("from=2030-01-01", "from"),
    ],
)  # fmt: skip
def test_invalid_parameter_gets_422_naming_the_field(
    viewer: FlaskClient, query: str, field: str
) -> None:
    for path in ("/overview", "/_f/overview/tiles", "/_f/overview/charts", "/_f/overview/tables"):
        answer = viewer.get(f"{path}?{query}", headers={"Accept": "text/html"})
        assert answer.status_code == 422, path
        assert f'data-field="{field}"' in answer.text


@pytest.mark.parametrize(
    "query", ["from=-15m", "from=-30d", "from=-3650d", "from=2026-01-01&to=2026-02-01", "from=-1s"]
)
def test_any_time_window_gives_a_bounded_number_of_chart_steps(
    viewer: FlaskClient, records: Records, query: str
) -> None:
    records.deliveries(records.subscription().id)
    page = viewer.get(f"/overview?{query}").text
    assert 1 <= len(rows_of(page, "outcomes-table")) <= 62


@pytest.mark.parametrize(
    ("ages", "start"),
    [
        ([2], "-15m"),
        ([2, 20], "-1h"),
        ([90, 2], "-6h"),
        ([2] * 49 + [600], "-1d"),
        ([2] * 50 + [600], "-15m"),
        ([1000, 3000, 5000], "-7d"),
        ([100_000], "-30d"),
    ],
)
def test_the_automatic_period_is_the_shortest_with_fifty_deliveries(viewer, records, ages, start):
    now = records.value("SELECT fencepost_now()")
    sub, other = records.subscription().id, records.subscription("other").id
    for minutes in ages:
        at = now - minutes * MINUTE
        id_ = records.value("SELECT fencepost_uuid7(%s)", at)
        write(records.conn, sub, Trail().add(0, "RECEIVED").add(1, "ENCRYPTED"), begins=at, id=id_)
    records.deliveries(other, 50)

    def period_of(url):
        region = re.search(r'hx-get="(/_f/overview/tiles[^"]*)', viewer.get(url).text)[1]
        query = parse_qs(urlsplit(html.unescape(region)).query)
        return query.get("auto"), query.get("from")

    assert period_of(f"/overview?sub={sub}") == ([start], None)
    assert period_of(f"/overview?sub={sub}&from=-1h") == (None, ["-1h"])
    assert f'"automatic">{PRESET_RANGE_LABELS[start]}<' in viewer.get(f"/overview?sub={sub}").text


def test_empty_overview_shows_the_steps_to_a_first_delivery(
    as_role: Callable[[str], FlaskClient], records: Records
) -> None:
    admin, viewer = as_role("admin"), as_role("viewer")
    page = admin.get("/overview").text
    assert "No worker has been started yet" in page
    assert 'href="/subscriptions/new"' in page
    assert "curl 'http://localhost/api/v1/events/invoice.paid'" in page
    assert "Publish one here" not in page
    assert "practice" not in page
    sub = records.subscription(tenant="acme", event_types=["order.*"]).id
    for client, may in ((as_role("operator"), True), (viewer, False)):
        page = client.get("/overview").text
        assert ("Publish one here" in page) is may
    (url,) = re.findall(r"curl '([^']+)'", html.unescape(page))
    headers = {"Authorization": f"Bearer {records.token('operator')}"}
    assert admin.application.test_client().post(url, json={}, headers=headers).status_code == 202
    (event,) = records.conn.execute("SELECT tenant, event_type FROM webhook_events")
    assert (event[0], event[1].split(".")[0]) == ("acme", "order")
    records.deliveries(sub)
    assert "Publish an event" not in viewer.get("/overview").text


def test_overview_warns_when_worker_heartbeats_stop(viewer: FlaskClient, records: Records) -> None:
    records.deliveries(records.subscription().id)
    for worker, age in (("w-1", 41), ("w-2", 50), ("w-3", 4000)):
        records.beat(worker)
        records.conn.execute(
            "UPDATE webhook_workers SET beat_at = fencepost_now() - %s * interval '1 s'"
            " WHERE worker_id = %s",
            (age, worker),
        )
    page = viewer.get("/overview").text
    alarm = page.split('tone-bad" role="alert">')[-1].split("</p>")[0]
    assert "The last worker heartbeat was" in alarm
    assert "Not delivering: no worker is running</h1>" in page
    assert "0 of 2 workers alive" in page
    records.beat("w-1")
    page = viewer.get("/overview").text
    assert "The last worker heartbeat" not in page
    assert "w-2 is silent" in page


@pytest.mark.parametrize(
    ("statuses", "fails"),
    [
        ([503] * 10, True),
        ([503] * 9, False),
        ([200, 503] * 10, True),
        ([200, 200, 503] * 10, False),
    ],
)
def test_subscription_is_marked_failing_by_the_rule_shown_on_the_page(
    viewer, records, statuses, fails
):
    records.beat()
    sub = records.subscription("under test").id
    records.subscription("a quiet one")
    for delivery, status in zip(records.deliveries(sub, len(statuses)), statuses, strict=True):
        records.send(delivery, status)
    roll(records.conn)
    page = viewer.get("/overview").text
    assert bool(re.search("1 of 2 subscriptions is failing|That subscription", page)) is fails
    first = (
        viewer.get("/subscriptions").text.split('class="table subs"')[1].split('<tr id="row-')[1]
    )
    assert ("Failing</span>" in first) is fails
    assert "10 attempts in a row have failed, or all for 60 s, or 50% of those" in page


@pytest.mark.slow
def test_subscription_stops_failing_when_its_replays_succeed(
    viewer: FlaskClient, records: Records
) -> None:
    records.beat()
    sub, other = (records.subscription(name).id for name in ("it was down", "it is down"))
    first, second = records.dead(sub, 2)
    records.dead(other, 2)
    roll(records.conn)
    page = viewer.get("/overview").text
    assert "2 of 2 subscriptions are failing" in page
    for id_, name in ((sub, "it was down"), (other, "it is down")):
        assert f'<a href="/subscriptions/{id_}">{name}</a>' in page.split('id="charts"')[0]
    records.send_again(first)
    assert "2 of 2 subscriptions are failing" in viewer.get("/overview").text
    records.send_again(second)
    for id_ in (first, second):
        records.send(id_, 200)
    pass_time(records.conn, 20)
    records.beat()
    roll(records.conn)
    page = viewer.get("/overview").text
    assert 'everyone except <span class="toned tone-bad">it is down<' in page
    assert "it was down" not in page.split('data-testid="sentence"')[1].split("</p>")[0]


@pytest.mark.slow
def test_regions_return_304_until_their_data_changes(
    viewer: FlaskClient, records: Records, busy: UUID
) -> None:
    stop_time(records.conn, records.value("SELECT fencepost_now()"))
    paths = [f"/_f/overview/{name}" for name in ("tiles", "charts", "tables")]
    tags = {path: viewer.get(path).headers["ETag"] for path in paths}

    def again(path: str) -> Any:
        return viewer.get(path, headers={**HX, "If-None-Match": tags[path]}).status_code

    records.beat()
    assert [again(path) for path in paths] == [304, 304, 304]
    (new,) = records.deliveries(busy)
    records.send(new, 200)
    roll(records.conn)
    assert [again(path) for path in paths] == [200, 200, 200]


@pytest.mark.slow
def test_open_alerts_are_listed_with_working_links(viewer: FlaskClient, records: Records) -> None:
    sub = records.subscription("shop").id
    records.dead(sub, 2)
    kinds = {
        "dlq.growing": (ALL_SUBSCRIPTIONS_ID, 120, "120 deliveries became dead letters"),
        "transaction.old": (ALL_SUBSCRIPTIONS_ID, 2400, "has been open for 40 min"),
        "subscription.failing": (sub, 0.9, "90% of the latest attempts for shop fail"),
    }
    for kind, (whose, value, _) in kinds.items():
        records.conn.execute(
            "INSERT INTO webhook_alerts VALUES (gen_random_uuid(), %s, %s, %s, NULL,"
            " fencepost_now(), fencepost_now(), fencepost_now())",
            (kind, whose, value),
        )
    page = viewer.get("/overview").text
    notes = re.findall(r'data-testid="alert">.*?<p>(.*?)</li>', page, re.DOTALL)
    assert len(notes) == len(kinds)
    for note, (_, _, said) in zip(notes, kinds.values(), strict=True):
        assert said in note
        for url in re.findall(r'href="([^"]*)"', note):
            assert viewer.get(html.unescape(url)).status_code == 200
    assert matches(viewer, "/dlq?from=-1h") == "2"
    records.conn.execute("UPDATE webhook_alerts SET closed_at = fencepost_now()")
    assert 'data-testid="alert"' not in viewer.get("/overview").text


def test_ongoing_alert_is_listed_before_an_older_stale_alert(viewer, records):
    def note():
        page = " ".join(viewer.get("/overview").text.split())
        return re.findall(r'testid="alert">.*?<p>(.*?)[.]', page)

    add = """
        INSERT INTO webhook_alerts
        SELECT gen_random_uuid(), 'subscription.failing', %s, 1, NULL, at, at, at
          FROM (SELECT fencepost_now() - %s AS at) t"""
    records.conn.execute(add, (records.subscription("fixed", tenant="acme").id, 3 * MINUTE))
    assert note()[0].startswith("Not seen lately: 100% of the latest attempts for acme/fixed")
    records.conn.execute(add, (records.subscription("broken", tenant="zeta").id, 0 * MINUTE))
    assert note()[0].startswith("100% of the latest attempts for zeta/broken fail (began")


@pytest.mark.parametrize(
    ("failing", "verdict", "whose"),
    [
        (0, "Delivering", "None of 4 subscriptions"),
        (1, "Delivering to everyone except t0/hook", "It is likely their side"),
        (3, "Delivering to everyone except 3 subscriptions", "Is it us or them?"),
        (4, "Deliveries are failing", "Is it us or them?"),
    ],
)
def test_headline_names_the_affected_subscriptions_and_the_side_at_fault(
    viewer, records, failing, verdict, whose
):
    records.beat()
    for number in range(4):
        sub = records.subscription("hook", tenant=f"t{number}").id
        for delivery in records.deliveries(sub, 5):
            for status in (503, 503) if number < failing else (200,):
                records.send(delivery, status)
    roll(records.conn)
    page = viewer.get("/overview").text
    assert re.sub(r"<[^>]*>", "", re.search(r"<h1[^>]*>(.*?)</h1>", page)[1]) == verdict
    assert whose in page
    assert page.count('data-testid="unhealthy"') == min(failing, 3)
    assert ("Nothing right now" in page) == (not failing)
    assert page.split('data-testid="retrying"')[1].split("</div>")[0].count("<progress") == (
        min(failing, 3) + (failing > 3)  # and all others
    )


def test_the_chart_marks_when_an_outage_began_and_an_alert_does_not_repeat_it(viewer, records):
    now = records.value("SELECT fencepost_now()")
    records.beat()
    sub = records.subscription("shop").id
    pass_time(records.conn, -1800)
    incident = make_failing(records, sub)
    pass_time(records.conn, 0)
    add_minute(records, sub, now - 2 * MINUTE, fenced=1)
    records.conn.execute(
        "INSERT INTO webhook_alerts VALUES (gen_random_uuid(), 'subscription.failing', %s, 1, NULL,"
        " now(), now(), now())",
        (sub,),
    )
    for path in ("/overview", "/_f/overview/charts"):
        page = viewer.get(f"{path}?from=-1h").text
        mark = rf'/incidents/{incident}[^>]*"began">\s*<title>shop starts failing.*?x1="([\d.]+)%'
        x = re.search(mark, page, re.DOTALL)[1]
        assert float(x) == pytest.approx(50, abs=2)
        assert 'data-testid="fenced-mark"' in page
        assert 'data-testid="alert"' not in page
        assert "starts failing" not in viewer.get(f"{path}?from=-15m").text
