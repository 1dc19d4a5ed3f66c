"""A list's filters are in its URL, so they survive sharing, Back, Forward and a reload."""

from collections.abc import Callable
from uuid import uuid4

import pytest
from playwright.sync_api import Page, expect

from support.browser import choose, open_menu
from support.dashboard import Site

pytestmark = pytest.mark.check(8)

STORED = "[...Object.values(localStorage), ...Object.values(sessionStorage)]"


def rows(page: Page) -> list[str]:
    found: list[str] = page.locator("#rows [data-testid^=row-]").evaluate_all(
        "(rows) => rows.map((row) => row.dataset.testid)"
    )
    return found


def view(page: Page) -> tuple[list[str], list[str], str]:
    """Return a list's rows, filter chips and title, once the whole page is there."""
    expect(page.locator("header.side")).to_have_count(1)
    expect(page.locator("#results")).to_have_count(1)
    return rows(page), page.locator(".chip").all_inner_texts(), page.title()


@pytest.fixture
def filtered(site: Site, page: Page) -> Page:
    """The deliveries list, with five filters set through its menus."""
    records = site.records
    sub, other = records.subscription(f"five {uuid4().hex}"), records.subscription("left out")
    once, twice, waiting, elsewhere = *records.deliveries(sub.id, 3), *records.deliveries(other.id)
    for delivery in (once, twice, elsewhere):
        records.send(delivery, 200)
    records.send_again(twice)
    records.send(twice, 200)
    page.goto("/deliveries")
    choose(page, "Subscription", sub.name)
    page.wait_for_url("**sub=**")
    expect(page.locator("#rows tr")).to_have_count(3)
    open_menu(page, "Filter").get_by_label("delivered").check()
    page.wait_for_url("**state=delivered**")
    for name, value in {"code": "2xx", "type": "invoice.*", "min_attempts": "2"}.items():
        page.locator(f"[name={name}]").fill(value)
        page.wait_for_url(f"**{name}=**")
    expect(page.locator("#rows tr")).to_have_count(1)
    expect(page.locator(".chip")).to_have_count(3)
    page.keyboard.press("Escape")
    assert rows(page) == [f"row-{twice}"]
    assert str(waiting) not in page.content()
    return page


def test_shared_url_shows_another_user_the_same_filtered_list(
    filtered: Page, new_page: Callable[..., Page]
) -> None:
    other = new_page("viewer")
    other.goto(filtered.url)
    assert view(other) == view(filtered)
    filled = "(form) => [...new FormData(form)].filter(([, value]) => value)"
    bar = "form[aria-label=Filters]"
    assert other.locator(bar).evaluate(filled) == filtered.locator(bar).evaluate(filled)


def test_going_back_shows_the_whole_filtered_page_again(filtered: Page) -> None:
    seen, address = view(filtered), filtered.url
    filtered.locator("#rows [data-main]").click()
    filtered.get_by_role("link", name="Full page").click()
    filtered.wait_for_url("**/deliveries/*-*")
    filtered.go_back()
    filtered.get_by_role("button", name="Close").click()
    filtered.wait_for_url(address)
    assert view(filtered) == seen
    filtered.reload()
    assert view(filtered) == seen
    filtered.go_back()
    expect(filtered.locator(".chip")).to_have_count(2)
    filtered.go_forward()
    filtered.wait_for_url(address)
    expect(filtered.locator(".chip")).to_have_count(3)
    assert view(filtered) == seen
    assert not [text for text in filtered.evaluate(STORED) if "<" in text]


def test_removing_a_filter_keeps_the_other_filters(filtered: Page) -> None:
    filtered.locator(".chip", has_text="2xx").get_by_role("link").click()
    expect(filtered.locator(".chip")).to_have_count(2)
    assert "code=" not in filtered.url
    filtered.get_by_role("link", name="Clear all").click()
    filtered.wait_for_url("**/deliveries")
    expect(filtered.locator(".chip")).to_have_count(0)
