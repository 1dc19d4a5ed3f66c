"""A customer's first visit, with a real worker and the keyboard alone."""

from __future__ import annotations

import json
import re

import pytest
from playwright.sync_api import expect

from support.browser import ELSEWHERE, TELL_VIOLATIONS, Watched, launch_options
from support.dashboard import assert_nothing_internal, portal_link
from support.programs import Program, wait_for_workers
from support.receiver import Answer, Receiver, in_turn
from support.waiting import eventually

pytestmark = pytest.mark.check(13)


@pytest.fixture(scope="session")
def product():
    """The server of the settings page. As ``localhost`` it is another site than the portal."""
    with Receiver() as server:
        yield server, server.url.replace("127.0.0.1", "localhost")


@pytest.fixture(scope="session")
def sender(make_site, product):
    site = make_site(
        "portal",
        FENCEPOST_ALLOW_HTTP="1",
        FENCEPOST_TENANT_ALLOW_NETWORKS="127.0.0.0/8",
        FENCEPOST_PORTAL_ORIGINS=product[1],
    )
    with Program(site.environ, site.log.with_name("worker"), name="w"):
        wait_for_workers(site.records.conn, 1)
        yield site


@pytest.fixture
def strict_page(playwright, tmp_path, sender, product):
    """A page of a Chromium whose user chose "Block third-party cookies"."""
    (tmp_path / "Default").mkdir()
    preferences = {"profile": {"cookie_controls_mode": 1}}
    (tmp_path / "Default" / "Preferences").write_text(json.dumps(preferences))
    # A frame may not take the focus before it was used.
    watched = Watched(allowed=["Blocked autofocusing"])
    with playwright.chromium.launch_persistent_context(tmp_path, **launch_options()) as context:
        context.set_default_timeout(60_000)
        context.add_init_script(TELL_VIOLATIONS)
        page = context.new_page()
        watched.watch(page, sender.url, product[1])
        yield page
    assert watched.faults == []


def tab_to(frame, target):
    expect(target).to_be_visible()
    for _ in range(100):
        if target.evaluate("(element) => element === document.activeElement"):
            return
        frame.page.keyboard.press("Tab")
    pytest.fail(f"The keyboard does not reach {target}")


def follow(frame, target):
    """Press Enter on an element, and wait for the page that it leads to."""
    tab_to(frame, target)
    with frame.expect_navigation():
        frame.page.keyboard.press("Enter")


def six_steps(frame, records, tenant):
    def button(name):
        return frame.get_by_role("button", name=name, exact=True)

    def shows(test_id, text):
        expect(frame.get_by_test_id(test_id)).to_contain_text(text)
        assert_nothing_internal(frame.content())
        assert frame.evaluate("document.documentElement.scrollWidth <= innerWidth")

    def wait_for(state):
        query = "SELECT current_state FROM webhook_deliveries WHERE event_id = %s"
        eventually(lambda: records.value(query, event) == state)

    follow(frame, button("Continue"))
    with Receiver() as receiver:
        tab_to(frame, frame.get_by_label("Endpoint URL"))
        frame.page.keyboard.type(receiver.url)
        follow(frame, button("Add endpoint"))
        shows("secret", "whsec_")

        follow(frame, button("Send test event"))
        expect(frame.get_by_test_id("test-result")).to_have_attribute("data-outcome", "delivered")

        receiver.script = in_turn(Answer(404, body=b"No such route"))
        event = records.value("SELECT webhook_publish('invoice.paid', '{}', tenant => %s)", tenant)
        wait_for("DLQ")

        follow(frame, frame.get_by_role("navigation", name="Main").get_by_text("Deliveries"))
        follow(frame, frame.locator("tr", has_text="invoice.paid").locator("[data-main]"))
        shows("explanation", re.compile("your server answered 404", re.IGNORECASE))
        shows("answer", "No such route")

        receiver.script = in_turn(200)

        follow(frame, button("Replay"))
        wait_for("DELIVERED")
        assert len(receiver.requests) == 3


@pytest.mark.parametrize("width", [1280, 360])
def test_six_steps_in_a_frame_on_another_site(strict_page, sender, product, width):
    (server, origin), tenant = product, f"shop-{width}"
    link = sender.url + portal_link(sender.records, tenant)
    settings = f'<!doctype html><iframe src="{link}" width="100%" height="700"></iframe>'
    server.script = in_turn(Answer(headers={"Content-Type": "text/html"}, body=settings.encode()))
    strict_page.set_viewport_size({"width": width, "height": 740})
    strict_page.goto(origin)
    (frame,) = strict_page.main_frame.child_frames
    kept = frame.evaluate("document.cookie = 'a=1; secure; samesite=none'; document.cookie")
    assert "a=1" not in kept  # only partitioned cookies are allowed, such as the time zone

    six_steps(frame, sender.records, tenant)
    expect(frame.get_by_test_id("delivery-state")).to_contain_text("Delivered")

    # This page has no live region, whose refresh would race with the logout.
    frame.goto(f"{sender.url}/portal/subscriptions/new")
    frame.get_by_role("button", name="Light or dark theme").press("Enter")
    follow(frame, frame.get_by_role("button", name="Log out"))
    expect(frame.get_by_test_id("entrance")).to_have_attribute("data-state", "out")
    expect(frame.locator("html")).to_have_attribute("data-theme", "dark")


def test_six_steps_without_javascript_or_tls(new_page, sender):
    base_url = sender.url.replace("127.0.0.1", ELSEWHERE)
    page = new_page(None, at=sender, base_url=base_url, java_script_enabled=False)
    page.goto(portal_link(sender.records))
    six_steps(page.main_frame, sender.records, "acme")
    page.reload()
    expect(page.get_by_test_id("delivery-state")).to_contain_text("Delivered")
