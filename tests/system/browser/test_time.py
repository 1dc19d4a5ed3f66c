"""The From and To filters, the clock, and layout shifts while scripts load."""

import re
from collections.abc import Callable

import pytest
from playwright.sync_api import Page, Route, expect

from support.browser import choose, open_menu
from support.dashboard import Site
from support.example_pages import PagePaths

MAIN = (
    "overview.index", "deliveries.index", "deliveries.show", "dlq.index", "subscriptions.index",
    "subscriptions.show", "tenants.show", "audit.index",
)  # fmt: skip
PAINTED = "new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))"
SHIFTS = """() => {
  const observer = new PerformanceObserver(() => {});
  observer.observe({type: 'layout-shift', buffered: true});
  const late = observer.takeRecords().filter((shift) => shift.startTime > window.painted);
  return late.map((shift) => ({
    value: shift.value, moved: shift.sources.map(({node}) => node?.outerHTML?.slice(0, 80)),
  }));
}"""


def test_typed_times_wait_for_apply_and_a_quick_choice_clears_them(
    new_page: Callable[..., Page],
) -> None:
    page = new_page(timezone_id="Europe/Berlin")
    page.allow("422")  # type: ignore[attr-defined]
    page.goto("/settings")
    clock = page.locator("#clock")
    expect(clock).not_to_have_text(clock.inner_text())
    page.goto("/deliveries")
    expect(page.get_by_test_id("zone")).to_have_text("Europe/Berlin")
    since, until = (page.get_by_label(name, exact=True) for name in ("From", "To"))
    menu = open_menu(page, "Created")
    since.fill("2026-07-01T04:00")
    until.fill("2026-07-01T02:00")
    page.get_by_role("button", name="Apply").click()
    expect(page.locator("#alerts")).to_contain_text("must be earlier than To")
    open_menu(page, "Created")
    until.fill("2026-07-01T06:00")
    until.press("Enter")
    page.wait_for_url("**/deliveries?from=2026-07-01T02:00:00Z&to=2026-07-01T04:00:00Z")
    expect(page.locator("#alerts")).to_be_empty()
    expect(menu.locator("[data-value]")).to_have_text("2026-07-01 04:00 to 2026-07-01 06:00")
    choose(page, "Created", "Last hour")
    expect(menu.locator("[data-value]")).to_have_text("Last hour")
    page.wait_for_url("**/deliveries?from=-1h")
    expect(until).to_have_value("")


def test_without_scripts_the_controls_that_need_them_are_hidden(
    new_page: Callable[..., Page],
) -> None:
    page = new_page(java_script_enabled=False)
    page.goto("/audit")
    expect(page.get_by_test_id("live-pill")).to_be_hidden()
    menu = open_menu(page, "When")
    menu.get_by_label("From", exact=True).fill("2026-07-01T04:00")
    menu.get_by_role("button", name="Apply").click()
    page.wait_for_url("**/audit?from=2026-07-01T04:00:00Z")


@pytest.mark.parametrize(("width", "times"), [(1280, "local"), (375, "relative")])
def test_loading_scripts_causes_no_layout_shift(
    site: Site, places: PagePaths, new_page: Callable[..., Page], width: int, times: str
) -> None:
    page = new_page(timezone_id="America/St_Johns", viewport={"width": width, "height": 900})
    page.context.add_cookies([{"name": "fencepost_times", "value": times, "url": site.url}])
    page.goto("/settings")
    held: list[Route] = []  # deferred scripts run in order, so holding the first holds them all
    page.route("**/htmx-*.js", lambda route: held.append(route))  # noqa: PLW0108
    for name in MAIN:
        page.goto(places[name][0], wait_until="commit")
        page.wait_for_function("() => document.readyState === 'interactive'")
        page.evaluate(f"{PAINTED}.then(() => window.painted = performance.now())")
        held.pop().continue_()
        expect(page.locator("html")).to_have_attribute("data-live", re.compile("live|still"))
        page.evaluate(PAINTED)
        shifts = page.evaluate(SHIFTS)
        # A text that changes, such as "9 s ago", moves its neighbours by a few pixels.
        assert sum(shift["value"] for shift in shifts) < 0.001, (name, shifts)
