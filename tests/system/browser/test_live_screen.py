"""A real worker's transitions reach the screen quickly, and do not disturb the user."""

import re
from collections.abc import Callable

import pytest
from playwright.sync_api import Page, expect

from support.live_site import LiveSite, is_live, watch
from support.waiting import eventually

TRIES = 20
SECONDS = 2.0

# Notes when a row is first seen delivered, and each number that the tile shows.
NOTE = """() => {
  window.rows = {}; window.tile = [];
  const note = () => {
    for (const row of document.querySelectorAll('#rows tr')) {
      if (row.textContent.includes('Delivered')) window.rows[row.id] ??= Date.now();
    }
    const tile = document.querySelector('[data-testid=tile-dlq] .value')?.textContent;
    if (tile) window.tile.push([Date.now(), Number(tile.replace(/[^0-9]/g, ''))]);
  };
  note();
  new MutationObserver(note).observe(
    document.body, {subtree: true, childList: true, characterData: true});
}"""


@pytest.mark.check(2)
def test_transitions_appear_on_screen_within_two_seconds(
    live_site: LiveSite, new_page: Callable[..., Page]
) -> None:
    records = live_site.site.records
    sub = live_site.subscribe("soon").id
    live_site.publish("soon", TRIES)
    live_site.wait(sub, "DLQ", TRIES)
    rows, overview = new_page(at=live_site.site), new_page(at=live_site.site)
    watch(rows, f"/deliveries?sub={sub}", "/_f/deliveries/rows")
    watch(overview, "/overview", "/_f/overview")
    for page in (rows, overview):
        page.evaluate(NOTE)
    for delivery in live_site.ids(sub):
        records.send_again(delivery)
        live_site.wait_for(delivery, "DELIVERED")
    moved = {
        name: [
            row[0]
            for row in records.conn.execute(
                "SELECT (extract(epoch FROM a.created_at) * 1000)::float8"
                "  FROM webhook_delivery_attempts a JOIN webhook_deliveries d ON d.id = delivery_id"
                " WHERE subscription_id = %s AND state = %s ORDER BY delivery_id",
                (sub, name),
            )
        ]
        for name in ("DELIVERED", "REPLAYED")
    }
    expect(rows.locator("#rows tr", has_text="Delivered")).to_have_count(TRIES)
    seen = rows.evaluate("window.rows")
    late = [
        seen[f"row-{delivery}"] - at
        for delivery, at in zip(live_site.ids(sub), moved["DELIVERED"], strict=True)
    ]
    assert sorted(late)[TRIES * 95 // 100 - 1] <= SECONDS * 1000, late
    before = overview.evaluate("window.tile[0][1]")
    eventually(lambda: overview.evaluate("window.tile.at(-1)[1]") <= before - TRIES)
    shown = overview.evaluate("window.tile")
    late = [
        next(at for at, number in shown if number <= before - count) - moment
        for count, moment in enumerate(moved["REPLAYED"], start=1)
    ]
    assert sorted(late)[TRIES * 95 // 100 - 1] <= SECONDS * 1000, late


@pytest.mark.check(3)
def test_live_updates_keep_focus_scroll_selection_and_open_menu(
    live_site: LiveSite, new_page: Callable[..., Page]
) -> None:
    sub = live_site.subscribe("calm").id
    live_site.publish("calm", 40)
    live_site.wait(sub, "DLQ", 40)
    page = new_page(at=live_site.site)
    watch(page, f"/deliveries?sub={sub}", "/_f/deliveries/rows")
    picked = page.locator("input[name=pick]")
    for place in (1, 12, 39):  # the last one is delivered meanwhile
        picked.nth(place).check()
    page.evaluate("scrollTo(0, 400)")
    held = page.locator("#rows [data-main]").nth(12)
    held.focus(timeout=15_000)
    page.evaluate("scrollTo(0, 400)")
    held.hover()
    eventually(lambda: page.evaluate("scrollY") == 400)
    box = held.bounding_box()
    page.evaluate("window.same = document.activeElement")
    page.locator(".range").evaluate("e => e.open = true")
    live_site.publish("calm", 50)
    live_site.wait(sub, "DLQ", 90)
    live_site.site.records.send_again(live_site.ids(sub)[0])  # a row that is shown
    expect(page.locator("#new-rows")).to_have_text("50 new, show")
    expect(page.locator("#rows tr").last).to_contain_text("Delivered")
    assert page.evaluate("document.activeElement === window.same && scrollY") == 400
    assert page.locator(".range").evaluate("e => e.open") is True
    assert [place for place in range(40) if picked.nth(place).is_checked()] == [1, 12, 39]
    expect(page.get_by_test_id("replay-selected")).to_have_text("Replay 3…")
    assert held.bounding_box() == box
    page.keyboard.press(".")
    expect(page.locator("#rows tr")).to_have_count(50)


@pytest.mark.check(3)
def test_follow_adds_new_rows_unless_a_row_has_the_focus(
    live_site: LiveSite, new_page: Callable[..., Page]
) -> None:
    sub = live_site.subscribe("follow").id
    live_site.publish("follow", 2)
    live_site.wait(sub, "DLQ", 2)
    page = new_page(at=live_site.site)
    watch(page, f"/deliveries?sub={sub}", "/_f/deliveries/rows")
    page.locator("#follow").check()
    live_site.publish("follow", 1)
    expect(page.locator("#rows tr")).to_have_count(3)
    page.locator("#rows [data-main]").first.focus()
    live_site.publish("follow", 1)
    expect(page.locator("#new-rows")).to_have_text("1 new, show")
    expect(page.locator("#rows tr")).to_have_count(3)
    page.reload()
    expect(page.locator("#follow")).to_be_checked()


@pytest.mark.check(2)
def test_wrong_browser_clock_shows_a_warning(
    live_site: LiveSite, new_page: Callable[..., Page]
) -> None:
    page = new_page(at=live_site.site)
    page.add_init_script("const now = Date.now; Date.now = () => now() - 7000")
    page.goto("/overview")
    is_live(page)
    expect(page.locator("#clock-drift")).to_have_text(
        re.compile(r"Your clock is [67] s behind; times are the server's\.")
    )


@pytest.mark.check(2)
def test_one_late_heartbeat_is_not_taken_for_a_wrong_clock(page):
    page.goto("/settings")
    warnings = """(delays) => delays.map((delay) => {
      const detail = {now: new Date(Date.now() - delay).toISOString()};
      document.body.dispatchEvent(new CustomEvent("live:hb", {detail}));
      return !document.getElementById("clock-drift").hidden;
    })"""
    assert page.evaluate(warnings, [0, 9000, 9000, 9000]) == [False, False, False, True]
