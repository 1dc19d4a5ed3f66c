"""An operator's main tasks on the dashboard, in Firefox and WebKit."""

import pytest
from selenium.webdriver import ActionChains, Keys

from support.live_site import LiveSite
from support.receiver import Answer, Receiver, in_turn
from support.records import PASSWORD
from support.waiting import eventually


def log_in(user, url):
    user.open(url)
    user.type("#name", "dana")
    user.type("#password", PASSWORD + Keys.ENTER)
    user.sees(".account", "dana")


@pytest.fixture
def live(site):
    with Receiver() as receiver:
        yield LiveSite(site, receiver)


def test_theme_cookie_persists_and_logout_deletes_the_session_cookie(user, url, scheme):
    log_in(user, f"{url}/settings")
    user.sees("html[data-own-zone='Asia/Tokyo']")
    user.click("[name=theme] [value=dark]")
    user.click("form:has([name=theme]) button")
    user.sees("html[data-theme=dark]")

    user.click(".account summary")
    user.click("#theme")  # a script overwrites the server's cookie
    user.driver.refresh()
    user.sees("html[data-theme=light]")
    assert {cookie["secure"] for cookie in user.cookies()} == {scheme == "https"}

    user.click("[name=theme] [value=system]")  # the server deletes the script's cookie
    user.click("form:has([name=theme]) button")
    user.sees("html:not([data-theme])")

    user.click(".account summary")
    user.click("button", "Log out")
    user.sees(".gate #password")
    purposes = {cookie["name"].rpartition("_")[2] for cookie in user.cookies()}
    assert "device" in purposes
    assert "session" not in purposes


def test_single_sign_on_leads_to_the_page_asked_for(user, url):
    user.open(f"{url}/settings")
    user.click("[data-testid=sso]")
    user.type("[name=sub]", "u1" + Keys.ENTER)
    user.sees("main", "sam (operator)")


def test_a_timeline_grows_without_a_reload(user, live, engine):
    name = f"{engine}_timeline"
    live.receiver.script = in_turn(Answer(hold=True))
    log_in(user, f"{live.site.url}/settings")
    sub = live.subscribe(name, deadline_seconds=300)
    live.publish(name, 1)
    live.receiver.wait_for(1)
    (delivery,) = live.ids(sub.id)
    user.open(f"{live.site.url}/deliveries/{delivery}")
    user.sees("#attempt-1 .open-bar")
    user.sees("#live-pill", "live")
    user.evaluate("window.isSamePage = true")
    live.receiver.release()
    user.sees("[data-testid=delivery-state]", "Delivered")
    user.sees("#timeline", "200")
    assert user.evaluate("window.isSamePage")


def test_dead_letters_are_filtered_and_replayed(user, live, engine):
    name = f"{engine}_replay"
    live.receiver.script = in_turn(422, 200)
    subscriptions = {}
    for each, count in ((name, 3), (f"{engine}_other", 2)):
        subscriptions[each] = live.subscribe(each).id
        live.publish(each, count)
        live.wait(subscriptions[each], "DLQ", count)
    log_in(user, f"{live.site.url}/dlq")
    user.click("[data-shows=sub] summary")
    user.type("[data-shows=sub] [data-finds]", name)
    user.click("[data-shows=sub] label:has([data-match])", name)
    user.click("[data-testid=replay-all]", "Replay all 3…")
    user.type("dialog [name=reason]", "they repaired it")
    assert f"sub={subscriptions[name]}" in user.driver.current_url
    user.click("[data-testid=replay-start]")
    user.sees("[data-testid=replay-arrived]", "3")
    assert [each.target for each in live.receiver.requests[5:]] == [f"/{name}"] * 3
    user.driver.back()
    user.sees("h1", "Dead letters")
    assert user.evaluate("document.querySelector('dialog[open]')") is None


def test_typed_time_is_applied_and_a_partial_time_blocks_no_preset(user, live, engine):
    def type_from(keys):
        user.click(".range summary")
        user.evaluate("document.querySelector('[name=from_at]').focus()")
        ActionChains(user.driver).send_keys(keys).perform()

    log_in(user, f"{live.site.url}/deliveries")
    type_from("0102")
    user.click(".range label", "Last hour")
    eventually(lambda: "from=-1h" in user.driver.current_url)
    next_part = "\t" if engine == "webkit" else ""
    type_from(next_part.join(("01", "02", "2026", "04", "00", "P")))
    user.click(".range button", "Apply")
    user.sees(".range [data-value]", "2026-01-02 16:00")
