"""Pages update live, without a reload and without moving the focus or the scroll position."""

import re
from collections.abc import Callable

import pytest
from playwright.sync_api import Page, Route, expect

from support.dashboard import Site, stop
from support.waiting import eventually


def live(page: Page) -> None:
    expect(page.locator("#live-pill")).to_have_text("live")


def watch(page: Page, path: str) -> None:
    """Open a page, and wait until its stream is open and its first refresh is over."""
    with page.expect_response(lambda answer: "/_f/" in answer.url and "/nav" not in answer.url):
        page.goto(path)
    live(page)


@pytest.mark.quick
@pytest.mark.check(2)
def test_a_timeline_grows_without_a_reload(site: Site, page: Page) -> None:
    records = site.records
    (delivery,) = records.deliveries(records.subscription().id)
    watch(page, f"/deliveries/{delivery}")
    page.evaluate("window.same = true")
    rows = page.locator("#lines [data-testid^=row-]")
    expect(rows).to_have_count(2)
    lease = records.claim(delivery)
    expect(rows).to_have_count(3)
    records.attempt(lease)
    expect(rows).to_have_count(4)
    expect(page.locator("#attempt-1 .open-bar")).to_be_visible()
    records.settle(lease, 503)
    expect(rows).to_have_count(6)
    expect(page.get_by_test_id("delivery-state")).to_contain_text("Waiting to retry")
    records.send(delivery, 200, "worker-b")
    expect(rows).to_have_count(9)
    expect(page.get_by_test_id("delivery-state")).to_contain_text("Delivered")
    expect(page.locator("#lines li").last).to_contain_text("HTTP 200 OK")
    assert page.evaluate("window.same") is True
    segments = page.locator("#timeline [data-seg]").evaluate_all(
        "all => all.map(e => e.dataset.seg)"
    )
    assert segments[:4] == ["ingest", "waiting", "preparing", "in_flight"]


@pytest.mark.check(3)
def test_columns_stay_where_they_are_while_states_change(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription("in columns")
    (delivery,) = records.deliveries(sub.id)
    watch(page, f"/deliveries?sub={sub.id}")
    columns = "all => all.map(e => Math.round(e.getBoundingClientRect().x))"
    before = page.locator("main thead th").evaluate_all(columns)
    lease = records.claim(delivery)
    records.attempt(lease)
    expect(page.locator("#rows")).to_contain_text("In flight")
    assert page.locator("main thead th").evaluate_all(columns) == before
    records.settle(lease, 200)
    expect(page.locator("#rows")).to_contain_text("Delivered")
    assert page.locator("main thead th").evaluate_all(columns) == before


@pytest.mark.check(2)
def test_duration_of_an_unfinished_stage_keeps_counting(site: Site, page: Page) -> None:
    records = site.records
    (delivery,) = records.deliveries(records.subscription().id)
    records.attempt(records.claim(delivery))
    page.goto(f"/deliveries/{delivery}")
    counter = page.locator("[data-since]")
    before = counter.inner_text()
    eventually(lambda: counter.inner_text() != before)


@pytest.mark.quick
@pytest.mark.check(2)
def test_fenced_write_appears_live_in_the_timeline(site: Site, page: Page) -> None:
    records = site.records
    (delivery,) = records.deliveries(records.subscription().id)
    lease = records.claim(delivery)
    records.attempt(lease)
    watch(page, f"/deliveries/{delivery}")
    records.expire(delivery)
    expect(page.get_by_test_id("row-5")).to_contain_text("lease expired")
    records.settle(lease, 200)
    fenced = page.locator("#lines li", has_text="fenced out")
    expect(fenced).to_contain_text("worker-a")
    expect(fenced).to_contain_text("token 1")


@pytest.mark.check(2)
def test_overview_dlq_counts_update_live(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription()
    records.deliveries(sub.id)
    watch(page, "/overview")
    tile = page.get_by_test_id("tile-dlq").locator(".value")
    badge = page.locator("#nav-dlq")
    before = int(tile.inner_text().replace(",", ""))
    records.dead(sub.id, 2)
    expect(tile).to_have_text(f"{before + 2:,}")
    expect(badge).to_contain_text(str(before + 2))


@pytest.mark.check(2)
def test_tiles_update_even_when_refreshes_are_slower_than_changes(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription()
    records.deliveries(sub.id)
    watch(page, "/overview")
    tile = page.get_by_test_id("tile-dlq").locator(".value")
    before = tile.inner_text()

    def slowly(route: Route) -> None:
        page.wait_for_timeout(1500)  # the next signal comes earlier
        route.continue_()

    page.route("**/_f/overview/tiles*", slowly)
    eventually(lambda: records.dead(sub.id, 1) and tile.inner_text() != before)
    page.unroute_all(behavior="ignoreErrors")


@pytest.mark.check(3)
def test_list_keeps_scroll_and_focus_and_shows_a_count_of_new_rows(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription("stays in place")
    first, *_ = records.deliveries(sub.id, 30)
    watch(page, f"/deliveries?sub={sub.id}")
    link = page.get_by_test_id(f"row-{first}").locator("[data-main]")
    link.focus()
    page.evaluate("scrollBy({top: 300, behavior: 'instant'})")
    assert page.evaluate("scrollY") > 100
    top = link.bounding_box()["y"]
    page.locator(".range").evaluate("e => e.open = true")
    records.send(first, 503)
    expect(page.get_by_test_id(f"row-{first}")).to_contain_text("Waiting to retry")
    records.deliveries(sub.id, 2)
    expect(page.locator("#new-rows")).to_contain_text("2 new, show")
    assert page.locator("#rows tr").count() == 30
    expect(link).to_be_focused()
    assert link.bounding_box()["y"] == pytest.approx(top, abs=2)
    assert page.locator(".range").evaluate("e => e.open") is True
    page.keyboard.press(".")
    expect(page.locator("#rows tr")).to_have_count(32)
    expect(page.locator("#new-rows")).to_have_text("")


@pytest.mark.check(4)
def test_pausing_live_updates_stops_requests_even_after_a_reload(site: Site, page: Page) -> None:
    records = site.records
    (delivery,) = records.deliveries(records.subscription().id)
    watch(page, f"/deliveries/{delivery}")
    page.keyboard.press("p")
    expect(page.locator("#live-pill")).to_have_text("paused")
    eventually(lambda: page.evaluate("!document.querySelector('.htmx-request')"))
    asked: list[str] = []
    page.on("request", lambda one: asked.append(one.url))
    records.send(delivery, 200)
    page.evaluate("dispatchEvent(new Event('blur')); dispatchEvent(new Event('focus'))")
    page.reload()
    expect(page.locator("#live-pill")).to_have_text("paused")
    records.send_again(delivery)
    assert not [url for url in asked if "/live?" in url or "/_f/" in url]
    page.keyboard.press("p")
    live(page)
    expect(page.get_by_test_id("delivery-state")).to_contain_text("Queued")


@pytest.mark.check(5)
def test_page_reconnects_after_a_server_restart(site: Site, new_page: Callable[..., Page]) -> None:
    page = new_page()
    for known in ("ERR_", "Failed to load", "Failed to fetch", "status 50", "warning"):
        page.allow(known)  # type: ignore[attr-defined]
    records = site.records
    (delivery,) = records.deliveries(records.subscription().id)
    watch(page, f"/deliveries/{delivery}")
    stop(site.process)
    expect(page.locator("#live-pill")).to_have_text(re.compile("reconnecting|polling"))
    records.send(delivery, 200)
    site.start_again()
    expect(page.locator("#live-pill")).to_have_text("live", timeout=40_000)
    expect(page.get_by_test_id("delivery-state")).to_contain_text("Delivered")


@pytest.mark.check(5)
def test_a_region_that_cannot_be_refreshed_says_how_old_it_is(
    site: Site, new_page: Callable[..., Page]
) -> None:
    page = new_page()
    page.allow("503")  # type: ignore[attr-defined]
    records = site.records
    (delivery,) = records.deliveries(records.subscription().id)
    watch(page, f"/deliveries/{delivery}")
    page.route("**/_f/deliveries/**", lambda route: route.fulfill(status=503, body="away"))
    records.send(delivery, 200)
    banner = page.locator("#alerts")
    expect(banner).to_contain_text(
        re.compile(r"Could not refresh \(503\). Showing data as of \d\d:")
    )
    expect(page.get_by_test_id("delivery-state")).to_contain_text("Queued")
    page.unroute("**/_f/deliveries/**")
    expect(page.get_by_test_id("delivery-state")).to_contain_text("Delivered")
    expect(banner).to_be_empty()


def test_ended_session_redirects_to_login_with_a_return_url(
    site: Site, new_page: Callable[..., Page]
) -> None:
    page = new_page()
    page.allow("401")  # type: ignore[attr-defined]
    records = site.records
    (delivery,) = records.deliveries(records.subscription().id)
    watch(page, f"/deliveries/{delivery}")
    records.conn.execute("DELETE FROM webhook_sessions")
    records.send(delivery, 200)
    page.wait_for_url(f"**/login?next=/deliveries/{delivery}")


@pytest.mark.check(2)
def test_event_page_updates_after_fan_out(site: Site, page: Page) -> None:
    records = site.records
    event_id = records.value("SELECT webhook_publish('order.paid', '{}')")
    watch(page, f"/events/{event_id}")
    expect(page.locator("#deliveries")).to_contain_text("Not fanned out yet.")
    records.conn.execute("DELETE FROM webhook_tenant_outbox WHERE event_id = %s", (event_id,))
    records.deliveries(records.subscription().id)
    expect(page.locator("#deliveries")).to_contain_text("No subscription received this event.")
