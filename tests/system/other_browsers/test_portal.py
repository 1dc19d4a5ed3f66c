"""A customer's main tasks in the portal, in a tab and in a frame, in Firefox and WebKit."""

from uuid import uuid4

import pytest

from support.dashboard import portal_link
from support.receiver import Receiver, in_turn
from support.waiting import eventually


@pytest.fixture
def tenant():
    return uuid4().hex


def test_the_portal_opens_in_a_tab_of_its_own(user, site, url, tenant):
    user.open(url + portal_link(site.records, tenant) + "?theme=dark")
    user.click("button", "Continue")
    user.sees("html[data-theme=dark][data-own-zone='Asia/Tokyo'] .who", tenant)
    user.click("#theme")
    user.open(f"{url}/portal/events")
    user.sees("html[data-theme=light] .who", tenant)
    user.click("button", "Log out")
    user.sees("[data-testid=entrance][data-state=out]")
    assert not [each for each in user.cookies() if "portal_session" in each["name"]]


def test_a_frame_on_the_same_site_renews_its_login_and_replays(user, site, embed, tenant):
    records = site.records
    embed("same-site", tenant)
    with Receiver(in_turn(422, 200)) as receiver:
        user.type("[name=url]", receiver.url)
        records.conn.execute("DELETE FROM webhook_tenant_sessions")
        user.click("button", "Add endpoint")
        user.sees("[data-testid=secret]", "whsec_")

        event = records.value("SELECT webhook_publish('invoice.paid', '{}', tenant => %s)", tenant)
        state = "SELECT current_state FROM webhook_deliveries WHERE event_id = %s"
        eventually(lambda: records.value(state, event) == "DLQ")
        user.click(".nav a", "Event log")
        user.click("[data-testid=line] summary", "invoice.paid")
        user.click("[data-testid=line] a", "All attempts")
        user.sees("[data-testid=explanation]", "422")
        user.click("button", "Replay")
        user.sees("[data-testid=delivery-state]", "Delivered")
    eventually(lambda: user.evaluate("Math.abs(document.body.offsetHeight - innerHeight) <= 1"))


def test_a_frame_on_another_site_leads_to_the_page_asked_for(user, engine, embed, tenant):
    driver = user.driver
    first = driver.current_window_handle
    for _ in range(2):  # the second visit comes with the cookies of the first
        driver.switch_to.window(first)
        embed("cross-site", tenant, "?next=/portal/events")
        if engine == "webkit":  # it stores no cookie in such a frame
            follow_to_new_tab(user, "[data-state=blocked] a")
            user.click("button", "Continue")
        user.sees(f"html[data-tenant='{tenant}'] .nav [aria-current]", "Event log")
        user.sees("html[data-own-zone='Asia/Tokyo']")


def follow_to_new_tab(user, link):
    before = set(user.driver.window_handles)
    user.click(link)
    (tab,) = eventually(lambda: set(user.driver.window_handles) - before)
    user.driver.switch_to.window(tab)
