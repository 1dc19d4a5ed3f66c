"""Logging in, display preferences and list filters in a browser."""

import re
from collections.abc import Callable
from typing import Any

import pytest
from playwright.sync_api import Page, expect

from support.browser import BETWEEN_REFRESHES, choose, log_out, open_menu
from support.dashboard import Site
from support.records import PASSWORD


@pytest.mark.quick
def test_login_returns_to_the_requested_page_and_logout_ends_the_session(
    site: Site, new_page: Callable[..., Page]
) -> None:
    site.records.user("grace", "viewer")
    page = new_page(None)
    page.allow("422")  # type: ignore[attr-defined]
    page.goto("/dlq?code=503")
    expect(page).to_have_title(re.compile("^Log in"))
    page.get_by_label("Name").fill("grace")
    page.get_by_label("Password").fill("wrong")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("The name or the password is wrong.")
    expect(page.get_by_label("Password")).to_be_focused()
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Log in").click()
    page.wait_for_url("**/dlq?code=503")
    log_out(page)
    page.wait_for_url("**/login")
    page.go_back()
    expect(page).to_have_title(re.compile("^Log in"))


def test_a_page_that_is_logging_out_refreshes_nothing(site, new_page):
    page = new_page(None)
    page.goto(f"/login/{site.records.link('leaving')}")
    page.get_by_role("button", name="Log in").click()
    page.wait_for_url("**/overview")
    asked = page.evaluate(
        "async () => {"
        + BETWEEN_REFRESHES
        + """
          addEventListener("submit", (event) => event.preventDefault());  // a slow logout
          document.querySelector('[action$="/logout"]').requestSubmit();
          const asked = [];
          window.fetch = (url) => asked.push(url) && new Promise(() => {});
          for (const region of document.querySelectorAll("[data-as-of]")) {
            region.dispatchEvent(new CustomEvent("retry"));
          }
          await new Promise(requestAnimationFrame);
          return asked;
        }"""
    )
    assert asked == []


def test_login_link_leads_to_the_overview(site: Site, new_page: Callable[..., Page]) -> None:
    page = new_page(None)
    page.goto(f"/login/{site.records.link('linked')}")
    page.get_by_role("button", name="Log in").click()
    page.wait_for_url("**/overview")


def test_the_theme_is_remembered_without_a_flash(page: Page) -> None:
    page.emulate_media(color_scheme="light")
    page.goto("/overview")
    open_menu(page, "Account").get_by_role("button", name="Light or dark theme").click()
    page.add_init_script(
        """new MutationObserver(() => {
          if (document.body) window.firstTheme ??= document.documentElement.dataset.theme ?? '';
        }).observe(document, {childList: true, subtree: true})"""
    )
    page.reload()
    assert page.evaluate("window.firstTheme") == "dark"


def test_times_are_shown_in_the_form_that_was_chosen(
    site: Site, new_page: Callable[..., Page]
) -> None:
    (delivery,) = site.records.deliveries(site.records.subscription().id)
    page = new_page(timezone_id="Asia/Kathmandu")
    page.goto("/login")  # where the browser reports its zone
    page.goto(f"/deliveries?q={delivery}")
    received = page.get_by_test_id(f"row-{delivery}").locator("time").last
    expect(received).to_contain_text("ago")
    open_menu(page, "Account").get_by_role("button", name="Times: relative").click()
    expect(received).to_contain_text("+05:45")
    page.keyboard.press("u")
    expect(received).to_have_text(re.compile(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\dZ$"))


@pytest.mark.check(8)
def test_c114_displayed_local_time_works_as_a_filter_value(
    site: Site, new_page: Callable[..., Page]
) -> None:
    (delivery,) = site.records.deliveries(site.records.subscription().id)
    page = new_page(timezone_id="Asia/Kathmandu")
    page.goto("/login")  # where the browser reports its zone
    page.goto(f"/deliveries?q={delivery}")
    row = page.get_by_test_id(f"row-{delivery}")
    open_menu(page, "Account").get_by_role("button", name="Times: relative").click()
    expect(row.locator("time").last).to_contain_text("+05:45")
    shown = row.locator("time").last.inner_text()
    page.goto(f"/deliveries?q={delivery}&from={shown}")
    expect(row).to_be_visible()
    page.goto(f"/deliveries?q={delivery}")
    open_menu(page, "Created").get_by_label("To", exact=True).fill(shown[:16].replace(" ", "T"))
    page.get_by_role("button", name="Apply").click()
    expect(row).to_have_count(0)


def test_all_navigation_links_fit_on_a_phone_screen(new_page: Callable[..., Page]) -> None:
    page = new_page(viewport={"width": 375, "height": 800})
    page.goto("/overview")
    for link in page.get_by_role("navigation", name="Main").get_by_role("link").all():
        expect(link).to_be_in_viewport(ratio=1)


def test_state_badge_aligns_with_the_text_in_its_row(site: Site, page: Page) -> None:
    site.records.dead(site.records.subscription().id, 1)
    page.goto("/audit")
    bottoms = page.locator("tbody tr").first.evaluate(
        """(row) => ['.state', '[data-label="Actor"]'].map((selector) => {
          const range = document.createRange();
          range.selectNodeContents(row.querySelector(selector));
          return range.getBoundingClientRect().bottom;
        })"""
    )
    assert abs(bottoms[0] - bottoms[1]) <= 1


def filter_rows(page: Page) -> int:
    return page.locator("#rows tr").count()


@pytest.mark.check(8)
def test_deliveries_are_filtered_by_subscription_and_state(site: Site, page: Page) -> None:
    records = site.records
    sub, other = records.subscription("filtered one"), records.subscription("filtered other")
    records.deliveries(sub.id, 3)
    (sent,) = records.deliveries(sub.id)
    records.send(sent, 200)
    records.deliveries(other.id, 2)
    page.goto("/deliveries")
    choose(page, "Subscription", "filtered one")
    expect(page.get_by_test_id("list-count")).to_contain_text("4 match.")
    page.wait_for_url(f"**/deliveries?sub={sub.id}")
    expect(page.locator("#announce")).to_contain_text("4 shown")
    expect(page.locator("[data-shows=sub] summary")).to_have_text("Subscription filtered one")
    page.get_by_role("link", name="Delivered", exact=True).click()
    expect(page.get_by_test_id("list-count")).to_contain_text("1 matches.")
    page.wait_for_url(f"**/deliveries?sub={sub.id}&state=delivered")
    expect(page.locator("[data-shows=sub] summary")).to_have_text("Subscription filtered one")
    assert page.locator("html").count() == 1
    page.get_by_test_id(f"row-{sent}").get_by_role("link").first.click()
    page.get_by_role("link", name="Full page").click()
    expect(page.get_by_test_id("delivery-state")).to_contain_text("Delivered")
    assert page.evaluate("Object.keys(sessionStorage).length") == 0


def test_typing_in_a_filter_is_debounced_and_keeps_the_focus(site: Site, page: Page) -> None:
    site.records.deliveries(site.records.subscription().id)
    page.goto("/deliveries")
    open_menu(page, "Filter")
    asked: list[Any] = []
    page.on("request", lambda one: asked.append(one) if "/deliveries?" in one.url else None)
    box = page.get_by_role("combobox", name="Event type")
    box.press_sequentially("order", delay=20)
    expect(page.get_by_test_id("list-count")).to_contain_text("0 match.")
    box.press_sequentially(".x", delay=20)
    page.wait_for_url("**/deliveries?type=order.x")
    expect(box).to_be_focused()
    # Each is redirected once, to the URL with its instants.
    assert len([one for one in asked if "/_f/" not in one.url and not one.redirected_from]) <= 3


def test_invalid_filter_shows_an_error_and_keeps_the_list(site: Site, page: Page) -> None:
    page.allow("422")  # type: ignore[attr-defined]
    site.records.deliveries(site.records.subscription().id)
    page.goto("/deliveries")
    open_menu(page, "Filter")
    box = page.get_by_role("combobox", name="Event type")
    box.fill("order.")
    expect(page.locator("#alerts")).to_contain_text("type: each must be an event type")
    expect(page.get_by_test_id("list-count")).to_contain_text("shown")
    box.fill("order.unknown")
    expect(page.get_by_test_id("list-count")).to_contain_text("0 match.")
    expect(page.locator("#alerts")).to_be_empty()
