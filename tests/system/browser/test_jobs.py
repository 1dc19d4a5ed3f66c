"""An operator's jobs, each from the overview and within its number of clicks."""

import re
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect

from support.browser import choose, open_menu
from support.factories import fan_out, pass_time
from support.transitions import roll

MINUTE = 60


@pytest.fixture(scope="session")
def shop(make_site):
    """Two days of fast deliveries. Half an hour ago, three of acme's needed a retry."""
    site = make_site("jobs")
    records = site.records
    records.conn.execute("UPDATE webhook_rollup_progress SET begun_at = 'epoch'")
    acme, zeta = (
        records.subscription("billing", tenant=each, event_types=["invoice.*"]).id
        for each in ("acme", "zeta")
    )
    for minutes_ago in (24 * 60 + 10, 10):
        pass_time(records.conn, -minutes_ago * MINUTE)
        for id_ in records.deliveries(zeta, 20):
            records.send(id_, 200)
    pass_time(records.conn, -30 * MINUTE)
    slow = records.deliveries(acme, 3)
    for id_ in slow:
        lease = records.claim(id_)
        records.attempt(lease)
        records.settle(lease, 503, delay=600)
    pass_time(records.conn, -20 * MINUTE)
    for id_ in slow:
        records.send(id_, 200)
        records.give_payload(id_, b'{"total": 4711}')
        records.answer(id_, 1, b"back in ten minutes", status=503)
        records.answer(id_, 2, b"thank you", status=200)
    pass_time(records.conn, 0)
    records.dead(zeta, 1)
    records.value(
        "SELECT webhook_publish('a.b', '{}', tenant => 'zeta', idempotency_key => '4711')"
    )
    fan_out(records.conn)
    roll(records.conn)
    records.beat()
    records.conn.execute("UPDATE webhook_workers SET beat_at = '2100-01-01'")
    return site


@pytest.fixture
def overview(new_page, shop):
    page = new_page(
        at=shop,
        viewport={"width": 1440, "height": 900},
        permissions=["clipboard-read", "clipboard-write"],
    )
    page.goto("/overview")
    return page


def test_first_screen_has_verdict_outcomes_time_in_state_and_who_retries_most(overview):
    for part in ("[data-testid=verdict]", "#outcomes", "#percentiles", "#retries", ".shares"):
        box = overview.locator(part).bounding_box()
        assert 0 < box["y"] < box["y"] + box["height"] <= 900, part
    expect(overview.get_by_test_id("retrying").get_by_role("listitem").first).to_contain_text(
        "acme"
    )


def test_p99_is_compared_with_yesterday_in_two_clicks(overview):
    choose(overview, "Compare with", "yesterday")
    expect(overview.locator("[data-earlier=total] [data-label=p99]")).to_have_text(
        re.compile(r"\d.* m?s")
    )
    expect(overview.locator("[data-seg=total] [data-label=p99]")).to_contain_text("min")


def test_one_click_on_p99_names_the_endpoint_and_the_state(overview):
    overview.locator("[data-seg=total] [data-label=p99] a").click()
    expect(overview.get_by_test_id("tail").get_by_role("link")).to_have_text(
        "acme/billing: 3 of 3, waiting to retry"
    )
    expect(overview.locator("#rows tr")).to_have_count(3)


@pytest.mark.parametrize(("chart", "unit"), [("#durations", " min"), ("#retries", "%")])
def test_one_click_on_a_spike_opens_its_deliveries(overview, chart, unit):
    overview.locator(f"{chart} .hits g", has_text=unit).locator("a").first.click()
    expect(overview.locator("#rows tr").first).to_contain_text("200 on attempt 2")


@pytest.fixture
def opened(overview):
    """The panel after one click on the row of a slow delivery."""
    overview.goto("/deliveries?tenant=acme")
    overview.locator("#rows [data-main]").first.click()
    return overview.locator("#panel")


def test_one_click_on_its_row_says_why_a_delivery_was_slow(opened):
    expect(opened.locator(".wf li", has_text="Waiting to retry").locator(".took")).to_have_text(
        re.compile("10 min")
    )
    expect(opened.locator(".wf li")).to_have_count(4)


def test_three_clicks_show_request_and_response_and_copy_them_as_curl(overview, opened):
    opened.get_by_text("Attempt 1", exact=True).click()
    expect(opened.get_by_test_id("answer")).to_contain_text("back in ten minutes")
    opened.get_by_role("button", name="Copy as curl").click()
    expect(opened.get_by_role("button", name="Copied")).to_be_focused()
    expect(opened.get_by_test_id("payload")).to_contain_text('"total": 4711')
    assert """BODY='{"total": 4711}'""" in overview.evaluate("navigator.clipboard.readText()")


def test_three_clicks_compare_two_attempts_and_a_refresh_keeps_them(opened):
    answers = opened.get_by_test_id("answer")
    for number in (1, 2):
        opened.get_by_text(f"Attempt {number}", exact=True).click()
        # An answer loads once it is in view, and the first pushes the second below the fold.
        opened.locator(f"#attempt-{number} .opened").scroll_into_view_if_needed()
        expect(answers).to_have_count(number)
    expect(answers).to_contain_text(["back in ten minutes", "thank you"])
    with opened.page.expect_response("**/panel*"):
        opened.get_by_test_id("panel").dispatch_event("retry")
    for each in answers.all():
        expect(each).to_be_visible()


def test_one_search_says_what_became_of_an_order_at_each_endpoint(overview):
    overview.keyboard.press("/")
    overview.keyboard.type("zeta #4711")
    overview.keyboard.press("Enter")
    expect(overview.locator("#rows tr")).to_have_count(1)
    expect(overview.locator("#rows tr")).to_contain_text(re.compile("chosen this type.*Not sent"))


@pytest.mark.parametrize("has_exact_hours", [False, True])
def test_three_clicks_replay_dead_letters_and_five_those_of_exact_hours(
    shop, overview, has_exact_hours
):
    page, records = overview, shop.records
    sub = records.subscription(f"night {has_exact_hours}", tenant="zeta").id
    for hours_ago, count in ((9, 2), (2, 5 * has_exact_hours)):
        pass_time(records.conn, -hours_ago * 60 * MINUTE)
        records.dead(sub, count)
    pass_time(records.conn, 0)
    page.get_by_role("navigation", name="Main").get_by_role("link", name="Dead letters").click()
    if has_exact_hours:
        menu, now = open_menu(page, "Any time"), datetime.now(UTC)
        for label, hours_ago in (("From", 10), ("To", 8)):
            at = now - timedelta(hours=hours_ago)
            menu.get_by_label(label, exact=True).fill(f"{at:%Y-%m-%dT%H:%M}")
        menu.get_by_role("button", name="Apply").click()
    row = page.get_by_test_id("group").filter(has_text=f"night {has_exact_hours}")
    row.get_by_role("button", name="Replay 2…").click()
    page.get_by_role("button", name="Replay 2", exact=True).click()
    expect(page.get_by_test_id("replay-state")).to_contain_text("Running")


def test_ticking_a_kind_changes_the_button(shop, overview):
    page, records = overview, shop.records
    sub = records.subscription("both", tenant="zeta").id
    records.dead(sub, 2)
    records.send(records.deliveries(sub)[0], 503)
    page.goto(f"/subscriptions/{sub}")
    page.locator(".head").get_by_role("button", name="Replay…").click()
    page.get_by_label("Reason").fill("repaired")
    page.get_by_label("Try 1 of them now").check()
    page.get_by_role("button", name="Replay 3", exact=True).click()
    page.wait_for_url("**/replays")
    assert records.value("SELECT sum(eligible) FROM webhook_replays WHERE reason = 'repaired'") == 3


def test_scope_follows_by_mouse_and_keys_until_one_click_clears_it(overview):
    page, clear = overview, overview.get_by_role("link", name="Clear", exact=True)
    expect(clear).to_be_hidden()
    choose(page, "Tenant", "zeta")
    page.wait_for_url("**tenant=zeta")
    choose(page, "Period", "Last 7 days")
    page.wait_for_url("**from=-7d")
    expect(clear).to_be_visible()
    page.get_by_role("navigation", name="Main").get_by_role("link", name="Dead letters").click()
    page.wait_for_url("**/dlq?tenant=zeta&from=-7d")
    for key, path in (("i", "incidents"), ("d", "deliveries")):
        page.keyboard.type(f"g{key}")
        page.wait_for_url(f"**/{path}?tenant=zeta&from=-7d")
        expect(page.locator("[data-shows=tenant] summary")).to_contain_text("zeta")
        expect(page.locator("[data-shows=from] summary")).to_contain_text("Last 7 days")
    clear.click()
    page.wait_for_url("**/deliveries")


def test_one_click_copies_a_link_with_the_scope_and_the_open_delivery(overview):
    page = overview
    page.goto("/deliveries?tenant=acme")
    page.locator("#rows [data-main]").first.click()
    opened = page.locator("#panel #delivery-id").text_content()
    page.locator("#results").get_by_role("button", name="Copy link").click()
    expect(page.get_by_role("button", name="Copied")).to_be_visible()
    copied = page.evaluate("navigator.clipboard.readText()")
    assert copied.endswith(f"/deliveries?tenant=acme&open={opened}")
