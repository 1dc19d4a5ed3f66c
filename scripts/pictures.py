"""Take the manual's pictures from a fresh demo: ``make pictures``."""

import json
import re
import subprocess
from pathlib import Path
from typing import Final
from urllib.parse import urljoin

from local_run import running
from playwright.sync_api import Page, sync_playwright

FOLDER: Final = Path(__file__).resolve().parents[1] / "docs/pictures"
FIND_CHROMIUM: Final = Path(__file__).with_name("chromium.sh")


def photograph_dashboard(page: Page, login: str, fenced: str) -> None:
    """Photograph the list with the fenced delivery open, the overview, an incident, the DLQ."""
    site, _, delivery = fenced.partition("/deliveries/")
    page.goto(login)
    page.get_by_role("button", name="Log in").click()
    page.goto(f"{site}/deliveries?open={delivery}")
    page.locator("#panel [data-testid=waterfall]").wait_for()
    page.screenshot(path=FOLDER / "deliveries.png")
    page.goto(f"{site}/overview?from=-1d")
    page.get_by_test_id("fenced-mark").wait_for()
    page.screenshot(path=FOLDER / "overview.png")
    page.set_viewport_size({"width": 1440, "height": 700})
    page.goto(f"{site}/incidents/latest?tenant=globex")
    page.screenshot(path=FOLDER / "incident.png")
    page.goto(f"{site}/dlq")
    page.screenshot(path=FOLDER / "dead-letters.png")


def photograph_percentiles(page: Page, subscription_id: str) -> None:
    """Photograph the overview of one subscription, and the cause of everybody's p99."""
    page.set_viewport_size({"width": 1440, "height": 900})
    page.goto(urljoin(page.url, f"/overview?from=-1d&sub={subscription_id}"))
    page.get_by_text("Waiting to retry", exact=True).first.wait_for()
    page.screenshot(path=FOLDER / "percentiles.png")
    page.set_viewport_size({"width": 1440, "height": 620})
    page.goto(urljoin(page.url, "/overview?from=-1d"))
    page.locator("[data-seg=total] [data-label=p99] a").click()
    page.get_by_test_id("tail").wait_for()
    page.screenshot(path=FOLDER / "tail.png")


def photograph_replay(page: Page) -> None:
    """Send three customers their last hours again, and photograph that replay while it runs."""
    page.set_viewport_size({"width": 1440, "height": 1000})
    tenants = "tenant=acme&tenant=1007&tenant=1019"
    page.goto(urljoin(page.url, f"/replays/new?choose=delivered&from=-1d&{tenants}"))
    page.get_by_test_id("replay-continue").click()
    page.get_by_label("Delivered").check()
    count = page.get_by_test_id("count-delivered").inner_text().replace(",", "")
    page.get_by_label(f"Type {count} to confirm").fill(count)
    page.get_by_label("Reason").fill("They restored yesterday's backup")
    page.get_by_text("Order and rate").click()
    page.get_by_label("Rate limit").fill("15")
    page.get_by_test_id("replay-start").click()
    page.get_by_role("heading", name=re.compile(r"^[6-9]\d\d of .* to go")).wait_for(
        timeout=120_000
    )
    page.screenshot(path=FOLDER / "replay.png", animations="disabled")


def photograph_portal(page: Page, link: str) -> None:
    """Photograph a customer's event log."""
    page.goto(link)
    page.get_by_role("button").click()
    page.get_by_role("link", name="Event log").click()
    page.wait_for_url("**/events*")
    page.locator("summary", has_text="on all").first.click()
    page.get_by_role("link", name="All attempts").wait_for()
    page.screenshot(path=FOLDER / "portal.png")


def main() -> None:
    """Run a demo until its frozen worker was fenced, and take the pictures."""
    with running("demo") as demo, sync_playwright() as playwright:
        login, fenced = demo.read(r"Log in +(\S+)"), demo.read(r"was fenced:\n +(\S+)\n")
        program = subprocess.check_output(["/bin/sh", FIND_CHROMIUM], text=True).strip()  # noqa: S603
        browser = playwright.chromium.launch(executable_path=program)
        page = browser.new_page(viewport={"width": 1440, "height": 960})
        photograph_dashboard(page, login, fenced)
        orders = demo.command("subscription", "show", "orders", "--tenant", "acme", "--json")
        photograph_percentiles(page, json.loads(orders)["id"])
        link = json.loads(demo.command("tenant", "link", "globex"))["url"]
        photograph_portal(browser.new_page(viewport={"width": 1100, "height": 720}), link)
        photograph_replay(page)  # last, since it changes the figures


if __name__ == "__main__":
    main()
