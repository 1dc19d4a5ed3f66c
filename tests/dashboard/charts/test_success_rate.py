"""The success rate hides no outage, a comparison names what got worse, and gaps are named."""

import html
import re
from datetime import UTC, datetime

import pytest

from fencepost.stats.figures import DAY, HOUR, MINUTE
from fencepost.stats.outcomes import Outcomes
from support.dashboard import matches, rows_of, tiles
from support.factories import stop_time
from support.outcomes import add_outcomes
from support.records import add_minute
from support.transitions import roll

NOW = datetime(2025, 4, 5, 12, 30, tzinfo=UTC)


@pytest.fixture
def sub(records):
    stop_time(records.conn, NOW - 200 * DAY)
    records.conn.execute(
        "UPDATE webhook_rollup_progress SET begun_at = 'epoch', outcomes_since = 'epoch'"
    )
    found = records.subscription("shop", tenant="acme").id
    stop_time(records.conn, NOW - MINUTE / 2)
    return found


def catch_up(records):
    stop_time(records.conn, NOW)
    records.beat()
    roll(records.conn)


def arrive(records, sub, count=1):
    for each in records.deliveries(sub, count):
        records.send(each, 200)


def markup(page, name):
    return re.search(rf'<(\w+) [^>]*data-testid="{name}">(.*?)</\1>', page, re.DOTALL)[2]


def text(page, name):
    return " ".join(html.unescape(re.sub(r"<[^>]*>", "", markup(page, name))).split())


def warns(page):
    return "#g-degraded" in markup(page, "tile-success")


@pytest.mark.slow
def test_the_rate_leads_the_tiles_and_opens_what_it_counts(viewer, records, sub):
    arrive(records, sub, 2)
    replayed, discarded, _ = records.dead(sub, 3)
    records.send_again(replayed)
    records.send(replayed, 200)
    records.discard(discarded)
    retrying, unsent = records.deliveries(sub, 2)
    lease = records.claim(retrying)
    records.attempt(lease)
    records.settle(lease, 503, delay=600)
    records.discard(unsent)
    catch_up(records)
    for path in ("/overview", "/overview?tenant=acme", f"/subscriptions/{sub}"):
        page = viewer.get(path).text
        found = tiles(page)
        assert next(iter(found)) == "success"
        assert [found[name][0] for name in ("success", "failed", "open")] == ["60.0", "2", "1"]
        assert [matches(viewer, found[name][1]) for name in ("success", "open")] == ["2", "1"]
        assert warns(page)
    assert f'href="/dlq?sub={sub}"' in viewer.get(found["success"][1]).text, "without its period"


def test_requests_under_way_are_no_warning_until_they_are_late(viewer, records, sub):
    arrive(records, sub)
    records.claim(records.deliveries(sub, 5)[0])
    catch_up(records)
    page = viewer.get("/overview").text
    assert (tiles(page)["open"][0], warns(page)) == ("5", False)
    assert "tone-" not in markup(page, "tile-success")
    stop_time(records.conn, NOW + 2 * MINUTE)
    records.beat()
    roll(records.conn)
    assert warns(viewer.get("/overview").text)


def test_what_waits_from_before_the_period_is_a_warning(viewer, records, sub):
    other = records.subscription("other").id
    arrive(records, other)
    stop_time(records.conn, NOW - 3 * HOUR)
    records.deliveries(sub, 3)
    records.conn.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'x',"
        " paused_at = fencepost_now() WHERE id = %s",
        (sub,),
    )
    catch_up(records)
    page = viewer.get("/overview?from=-1h").text
    count, url = tiles(page)["earlier"]
    assert (count, matches(viewer, url), warns(page)) == ("3", "3", True)
    page = viewer.get(f"/overview?from=-6h&sub={sub}").text
    assert "None has ended 3 still retrying or waiting" in text(page, "tile-success")
    assert warns(page)
    assert not warns(viewer.get(f"/overview?from=-1h&sub={other}").text)


def test_without_a_worker_the_rate_and_the_comparison_are_not_known(viewer, records, sub):
    arrive(records, sub)
    catch_up(records)
    stop_time(records.conn, NOW + 5 * MINUTE)
    records.value("SELECT webhook_publish('invoice.paid', '{}', tenant => 'acme')")
    page = viewer.get("/overview?from=-1h&vs=day").text
    assert (tiles(page)["unsent"][0], warns(page)) == ("1", True)
    assert text(page, "stale") == "Not known since 2025-04-05 12:30Z"
    assert "is not known" in text(page, "comparison")


@pytest.mark.parametrize(("vs", "label"), [("day", "last 24 hours"), ("week", "last 7 days")])
def test_an_automatic_period_suits_the_comparison(viewer, records, sub, vs, label):
    arrive(records, sub)
    page = viewer.get(f"/overview?vs={vs}").text
    assert text(page, "automatic") == label
    assert "Attempts per 30 minutes" not in page


@pytest.mark.slow
def test_a_comparison_leads_with_what_got_worse_and_names_who(viewer, app, records, sub):
    stop_time(records.conn, NOW - 100 * DAY)
    always = records.subscription("erp", tenant="globex").id
    own = records.subscription("<own>").id
    records.conn.execute("UPDATE webhook_tenants SET name = 'Acme <Tools>' WHERE id = 'acme'")
    for ago, dead in ((10 * DAY, {always: 8}), (2 * DAY, {always: 8, sub: 15, own: 6})):
        stop_time(records.conn, NOW - ago)
        arrive(records, sub)
        for whose, count in dead.items():
            records.dead(whose, count)
        add_outcomes(records.conn, [(sub, NOW - ago, Outcomes(arrived=499))])
    catch_up(records)
    page = viewer.get("/overview?vs=week").text
    assert text(page, "comparison").startswith(
        "Worse than last week: the success rate fell from 98.4 % to 94.5 %, led by Acme <Tools>"
        " and <own>; dead letters rose from 8 to 29, led by Acme <Tools> and <own>"
    )
    assert text(page, "then-dead") == "Worse."
    compared = re.findall(r'"then-(\w+)">[^:]*Last week: [±\d]', page)
    assert compared == ["success", "delivered", "total", "backlog", "dead"]
    url = re.search(r'href="([^"]*)"', markup(page, "comparison"))[1]
    assert "from 0 to 15, led by shop" in text(viewer.get(html.unescape(url)).text, "comparison")
    page = viewer.get("/overview?from=-7d&vs=week&tenant=globex").text
    assert text(page, "comparison") == "Nothing is noticeably worse than last week."

    bound = {"Authorization": f"Bearer {records.token(tenant='acme')}"}
    page = app.test_client().get("/overview?from=-7d&vs=week", headers=bound).text
    said = text(page, "comparison")
    assert "to 97.1 %, led by shop; dead letters rose from 0 to 15, led by shop" in said


def test_a_comparison_blames_no_customer_who_has_improved(viewer, records, sub):
    stop_time(records.conn, NOW - 100 * DAY)
    broke, quiet = (records.subscription(each, tenant=each).id for each in ("broke", "quiet"))
    then, now = NOW - 30 * HOUR, NOW - 6 * HOUR
    add_outcomes(records.conn, [
        (sub, then, Outcomes(40, 60)), (sub, now, Outcomes(50, 50)),
        (broke, then, Outcomes(5)), (broke, now, Outcomes(0, 5)),
        (quiet, then, Outcomes(600)), (quiet, now, Outcomes(100)),
    ])  # fmt: skip
    catch_up(records)
    said = text(viewer.get("/overview?vs=day").text, "comparison")
    assert said.endswith("fell from 91.5 % to 73.2 %, led by broke.")


@pytest.mark.slow
@pytest.mark.usefixtures("sub")
def test_the_second_day_of_an_outage_is_worse_than_its_first(viewer, records):
    stop_time(records.conn, NOW - 100 * DAY)
    down = records.subscription("erp", tenant="globex").id
    for ago in (30 * HOUR, 6 * HOUR):
        stop_time(records.conn, NOW - ago)
        records.deliveries(down, 20)
    catch_up(records)
    said = text(viewer.get("/overview?vs=day").text, "comparison")
    assert said == "Worse than yesterday: the backlog grew by 20, led by globex."


@pytest.mark.slow
def test_a_period_past_what_is_kept_says_what_is_not_known(viewer, records, sub):
    arrive(records, sub)
    catch_up(records)
    add_minute(records, sub, NOW - DAY, delivered=299)
    add_outcomes(records.conn, [(sub, NOW - 50 * DAY, Outcomes(8, 1))])
    records.conn.execute(
        "UPDATE webhook_rollup_progress SET expired_upto = '2025-03-06 12:00Z',"
        " outcomes_since = '2025-01-01 00:00Z'"
    )
    for path in ("/subscriptions", "/tenants/acme", f"/subscriptions/{sub}", "/overview"):
        page = viewer.get(f"{path}?from=-90d&vs=previous").text
        assert "not known before 2025-03-06 12:00Z" in page, path
        if path != "/subscriptions":
            assert rows_of(page, "outcomes-table")[-1] == ["Total", "9", "0", "1"], path
    assert text(page, "since-delivered") == "since 2025-03-06"
    assert "since-success" not in page
    assert rows_of(page, "attempts-table")[0][0] == "2025-03-06 12:00Z"
    assert ">10 a day<" in page
    assert tiles(page)["success"][0] == "90.0"
    assert "no longer kept" in text(viewer.get(tiles(page)["failed"][1]).text, "period-note")
    assert text(page, "comparison").startswith("The previous period is not known")

    page = viewer.get("/overview?from=2025-02-10T06:00Z&to=2025-02-20&vs=week").text
    assert tiles(page)["success"][0] == "88.9"
    assert "it is of 2025-02-10 00:00Z to" in text(page, "period-note")
    assert text(page, "tile-delivered").endswith("Not known Last week: not known")
    assert "attempts-table" not in page
    assert "not known</span>" in viewer.get("/subscriptions?from=-60d&to=-40d").text
    page = viewer.get("/overview?from=2024-11-01&to=2024-12-01").text
    assert text(page, "tile-success").endswith("Not known")


def test_a_few_failures_among_many_show_their_trend(viewer, records, sub):
    days = [(sub, NOW - ago * DAY, Outcomes(9000, failed)) for ago, failed in ((60, 1), (50, 3))]
    add_outcomes(records.conn, days)
    records.conn.execute("UPDATE webhook_rollup_progress SET expired_upto = '2025-03-06 12:00Z'")
    chart = markup(viewer.get("/overview?from=-90d").text, "traffic")
    assert re.findall(r'<rect class="k-dead"[^>]* height="([\d.]+)%"', chart) == ["10.0", "30.0"]


def test_the_rate_outlasts_the_last_delivery(viewer, records, sub):
    add_outcomes(records.conn, [(sub, NOW - 50 * DAY, Outcomes(3, 1))])
    records.conn.execute("UPDATE webhook_rollup_progress SET expired_upto = '2025-03-06 12:00Z'")
    page = viewer.get("/overview?from=-90d").text
    assert tiles(page)["success"][0] == "75.0"
    assert rows_of(page, "outcomes-table")[-1] == ["Total", "3", "0", "1"]
    assert "outcomes-table" not in viewer.get("/overview?from=-90d&tenant=globex").text
    assert "is still kept" in text(page, "latest")
