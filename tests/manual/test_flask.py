"""The guide for Flask, typed into an empty directory, and then its customer in a browser."""

import re

import pytest
from playwright.sync_api import expect, sync_playwright

from support.browser import launch_options
from support.commands import Terminal, steps
from support.manual import guide, with_uv
from support.ports import free_port
from support.waiting import eventually

pytestmark = pytest.mark.slow

WITHOUT_OUR_SETTINGS = re.compile(r"^(?=flask |pytest$|uv run |gunicorn )", re.MULTILINE)


def test_flask_guide_leads_to_a_customer_who_needs_no_support(
    wheel, place, tmp_path, fresh_database
):
    ports = {port: str(free_port()) for port in ("8000", "8025", "8080")}
    page = re.sub("|".join(ports), lambda port: ports[port[0]], guide("flask"))
    page = page.replace("path/to/fencepost", str(wheel))
    *until_served, (stop, _) = steps(WITHOUT_OUR_SETTINGS.sub("FENCEPOST_CONFIG= ", page))
    environ = with_uv(tmp_path) | {"FENCEPOST_BIND": f"127.0.0.1:{ports['8080']}"}
    with (
        fresh_database("template0", untouched=True) as url,
        fresh_database("template0", untouched=True) as test_url,
    ):
        environ |= {"DATABASE_URL": url, "TEST_DATABASE_URL": test_url}
        with Terminal(place, environ, name="flask") as terminal:
            for commands, shown in until_served:
                terminal.type(commands)
                eventually(lambda shown=shown: terminal.shows(shown), within=120)
            with sync_playwright() as playwright:
                browser = playwright.chromium.launch(**launch_options())
                be_the_customer(browser.new_page(), f"http://127.0.0.1:{ports['8000']}", terminal)
                be_the_operator(browser.new_page(), terminal)
            terminal.type(stop)
    (migration,) = place.glob("migrations/versions/*.py")
    assert "webhook" not in migration.read_text()


def be_the_customer(page, shop, terminal):
    portal = page.frame_locator("iframe")

    def press(name, where=portal):
        where.get_by_role("button", name=name, exact=True).click()

    def follow(link, title):
        link.click()
        expect(portal.get_by_role("heading", level=1)).to_have_text(title)
        page.main_frame.child_frames[0].wait_for_load_state()

    def open_tab(name):
        follow(portal.get_by_role("navigation", name="Main").get_by_text(name), name)

    def add_endpoint(status):
        portal.get_by_label("Endpoint URL").fill(f"{shop}/hooks/{status}")
        press("Add endpoint")
        expect(portal.get_by_test_id("secret")).to_contain_text("whsec_")

    def received():
        return re.findall(r"answered 200 to (\S+): {'type': '([\w.]+)'", terminal.output)

    page.goto(shop)
    add_endpoint(200)
    press("Create an invoice", page)
    eventually(lambda: len(received()) == 1)

    open_tab("Endpoints")
    portal.get_by_label("Mail me when an endpoint fails").check()
    expect(portal.get_by_test_id("mail-me")).to_contain_text("Saved. We write to dana@acme.example")
    portal.get_by_role("link", name="Add endpoint").click()
    add_endpoint(410)
    press("Create an invoice", page)
    eventually(lambda: "Subject: [Acme Tools (1)] Your webhook" in terminal.output, within=120)
    assert "To: dana@acme.example" in terminal.output
    types = ["invoice.created", "invoice.created"]
    eventually(lambda: sorted(type_ for _, type_ in received()) == types)

    open_tab("Endpoints")
    follow(portal.get_by_role("link", name="127.0.0.1", exact=True), "127.0.0.1")
    follow(portal.get_by_role("link", name="Search and filter"), "Event log")
    portal.locator("[data-shows=from] > summary").click()
    portal.get_by_text("Last 24 hours").click()
    expect(portal.locator("#results [name=since]")).to_have_value("-1d")
    expect(portal.get_by_test_id("line")).to_have_count(2)
    press("Replay…")
    delivered = portal.get_by_role("checkbox", name="Delivered: 2")
    expect(delivered).not_to_be_checked()
    delivered.check()
    press("Replay 2")
    eventually(lambda: len(received()) == 4)
    assert set(received()[2:]) == set(received()[:2])

    open_tab("Event log")
    (frame,) = page.main_frame.child_frames
    address = frame.url
    fetch_status = "url => fetch(url).then(response => response.status)"
    assert frame.evaluate(fetch_status, address) == 200
    press("Log out", page)
    expect(page.get_by_text("You are logged out.")).to_be_visible()
    assert page.goto(address).status == 401


def be_the_operator(page, terminal):
    page.goto(re.findall(r"http://\S+/login/\S+", terminal.output)[0])
    page.get_by_role("main").get_by_role("button").first.click()
    page.locator("#search").fill("Acme")
    page.keyboard.press("Enter")
    page.get_by_test_id("meant").get_by_role("link", name="the tenant Acme Tools (1)").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Acme Tools")
    expect(page.get_by_test_id("portal-contact")).to_contain_text("dana@acme.example")
