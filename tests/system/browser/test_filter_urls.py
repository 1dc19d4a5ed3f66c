"""A list's filters are in its URL, and each chip removes its own."""

import pytest
from playwright.sync_api import expect

pytestmark = pytest.mark.check(8)


def test_removing_a_filter_keeps_the_other_filters(page):
    page.goto("/deliveries?code=2xx&type=invoice.*&min_attempts=2")
    page.locator(".chip", has_text="2xx").get_by_role("link").click()
    expect(page.locator(".chip")).to_have_count(2)
    assert "code=" not in page.url
    page.get_by_role("link", name="Clear all").click()
    page.wait_for_url("**/deliveries")
    expect(page.locator(".chip")).to_have_count(0)
