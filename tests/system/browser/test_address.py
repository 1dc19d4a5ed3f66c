"""A page and its address change together or not at all, and what was opened stays."""

from uuid import uuid4

import pytest
from playwright.sync_api import expect

from fencepost.store.history.events import erase_event
from support.browser import choose
from support.live_site import watch
from support.waiting import eventually

pytestmark = pytest.mark.check(8)


def refuse(route):
    route.fulfill(status=503, body="The database is restarting.")


def test_back_and_failed_requests_leave_picker_rows_and_panel_as_the_address_says(site, page):
    page.allow("503")
    first, second = (site.records.subscription(uuid4().hex) for _ in range(2))
    one, other = site.records.dead(first.id, 2)
    site.records.dead(second.id, 1)
    picker, panel = page.locator("#menu-sub [data-value]"), page.locator("#panel #delivery-id")
    watch(page, f"/deliveries?sub={first.id}&open={one}")
    address = page.url
    choose(page, "Subscription", second.name)
    expect(page.locator("#rows tr")).to_have_count(1)
    expect(page.locator("#panel")).to_be_hidden()
    page.go_back()
    expect(picker).to_have_text(first.name)
    expect(panel).to_have_text(str(one))

    page.route("**/panel*", refuse)
    page.route("**/deliveries?*", refuse)
    page.locator(f"#row-{other} .outcome").click()
    expect(page.locator("#alerts")).not_to_be_empty()
    with page.expect_response("**/deliveries?*"):
        choose(page, "Subscription", second.name)
    expect(page.locator("[name=sub]:checked")).to_have_value(str(first.id))
    expect(picker).to_have_text(first.name)
    expect(panel).to_have_text(str(one))
    expect(page.locator("tr[aria-current]")).to_have_id(f"row-{one}")
    assert page.url == address

    page.unroute_all()
    page.locator(f"#row-{other} .outcome").click()
    expect(panel).to_have_text(str(other))


def test_typing_goes_on_while_answers_arrive_and_the_last_wins(page):
    page.goto("/deliveries")
    search, held = page.locator("#q"), []
    search.press_sequentially("order ")
    page.wait_for_url("**q=order*")
    page.route("**q=order+1&*", lambda route: held.append(route))  # noqa: PLW0108
    page.keyboard.type("1")
    eventually(lambda: page.title() and held)
    page.keyboard.type("2")
    page.wait_for_url("**q=order+12")
    held[0].continue_()
    expect(search).to_be_focused()
    expect(search).to_have_value("order 12")
    page.go_back()
    expect(search).to_have_value("order")


def test_a_failed_request_opens_no_earlier_dialog(site, page):
    page.allow("503")
    sub = site.records.subscription(uuid4().hex).id
    site.records.dead(sub, 3)
    page.goto(f"/dlq?sub={sub}&group=none")
    page.get_by_role("button", name="Discard all").click()
    expect(page.locator("#modal")).to_be_visible()
    page.keyboard.press("Escape")
    page.route("**/replays**", refuse)
    page.get_by_role("button", name="Replay all").click()
    expect(page.locator("#alerts")).to_have_text("The database is restarting.")
    expect(page.locator(".htmx-request")).to_have_count(0)
    expect(page.locator("#modal")).to_be_hidden()


def test_an_empty_list_fills_and_a_revealed_payload_stays_until_it_is_erased(site, page):
    records = site.records
    sub = records.subscription(uuid4().hex).id
    watch(page, f"/deliveries?sub={sub}")
    (delivery,) = records.deliveries(sub)
    records.give_payload(delivery, b'{"total": 7}')
    page.locator(f"#row-{delivery} .outcome").click()
    page.locator("#attempt-1 summary").first.click()
    page.get_by_role("button", name="Reveal").click()
    revealed = page.get_by_test_id("payload").get_by_text("SHA-256")
    expect(revealed).to_be_visible()
    records.attempt(lease := records.claim(delivery))
    expect(page.get_by_test_id("answer")).to_contain_text("Waiting for the response")
    records.settle(lease, 200)
    expect(page.get_by_test_id("answer")).to_contain_text("200")
    expect(revealed).to_be_visible()
    event = records.value("SELECT event_id FROM webhook_deliveries WHERE id = %s", delivery)
    with records.conn.transaction():
        erase_event(records.conn, event, actor="test")
    page.evaluate("document.body.dispatchEvent(new CustomEvent('live:tick'))")
    expect(page.get_by_test_id("unreadable")).to_be_visible()
    expect(revealed).to_have_count(0)


def test_a_revealed_payload_goes_with_its_event(site, page):
    (delivery,) = site.records.deliveries(site.records.subscription(uuid4().hex).id)
    site.records.give_payload(delivery, b'{"total": 7}')
    event = site.records.value("SELECT event_id FROM webhook_deliveries WHERE id = %s", delivery)
    page.allow("404")
    watch(page, f"/events/{event}")
    page.get_by_role("button", name="Reveal").click()
    revealed = page.get_by_test_id("payload").get_by_text("SHA-256")
    expect(revealed).to_be_visible()
    page.route("**/readable*", lambda route: route.fulfill(status=404))
    page.evaluate("document.body.dispatchEvent(new CustomEvent('live:tick'))")
    expect(revealed).to_have_count(0)
