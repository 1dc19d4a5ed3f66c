"""Follow and the live indicator say when they have stopped, and resume by themselves."""

from playwright.sync_api import Page, expect

from support.dashboard import Site
from support.live_site import watch


def test_follow_says_why_it_paused_and_resumes_at_the_top(site: Site, page: Page) -> None:
    sub = site.records.subscription().id
    site.records.deliveries(sub, 40)
    watch(page, f"/deliveries?sub={sub}")
    rows, status = page.locator("#rows tr"), page.locator("#follow-status")
    page.locator("#follow").check()
    page.mouse.move(0, 0)
    for count in (41, 42):
        site.records.deliveries(sub)
        expect(rows).to_have_count(count)
    assert page.evaluate("scrollY") == 0
    page.evaluate("scrollTo(0, 600)")
    expect(status).to_have_text("Follow paused: scroll to the top to resume.")
    expect(status).to_be_in_viewport()
    site.records.deliveries(sub)
    expect(page.locator("#new-rows")).to_have_text("1 new, show")
    expect(rows).to_have_count(42)
    page.evaluate("scrollTo(0, 0)")
    expect(rows).to_have_count(43)
    expect(status).to_be_empty()


def test_indicator_stops_showing_live_when_the_stream_is_silent(page: Page) -> None:
    page.add_init_script(  # like a proxy that passes the headers on and swallows the events
        """const listen = EventSource.prototype.addEventListener;
        window.opens = 0;
        EventSource.prototype.addEventListener = function (name, hear) {
          listen.call(this, name, (event) => {
            if (name === "open" || !window.isSwallowed) hear(event);
            if (name === "open") window.opens++;
          });
        };"""
    )
    watch(page, "/deliveries")
    pill = page.locator("#live-pill")
    page.evaluate("window.isSwallowed = true")
    expect(pill).not_to_have_text("live", timeout=12_000)
    page.wait_for_function("() => window.opens > 1")
    assert pill.text_content() != "live"
    page.evaluate("window.isSwallowed = false")
    expect(pill).to_have_text("live", timeout=20_000)
