"""From an empty installation to a timeline, and through an incident, by clicks alone."""

import shutil
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from support.local import Command, wait_until_nothing_runs
from support.ports import free_port
from support.receiver import Receiver

pytestmark = pytest.mark.slow


@pytest.fixture
def up(environ):
    folder = Path(tempfile.mkdtemp(prefix="fencepost-up-"))  # the server cannot enter pytest's
    unset = dict.fromkeys(("allow_networks", "allow_http", "keys", "endpoint_keys", "secret_key"))
    command = Command(environ(home=folder / "home", bind=f"127.0.0.1:{free_port()}", **unset), "up")
    try:
        command.says("Ctrl-C stops everything")
        yield command
    finally:
        command.end()
        wait_until_nothing_runs(folder)
        shutil.rmtree(folder)


def publish(page):
    page.goto("/events/new?event_type=practice.hello")
    page.get_by_test_id("publish").click()


def test_incident_can_be_caused_and_resolved_with_the_practice_receiver(up, new_page):
    page = new_page(None, SimpleNamespace(url=up.says(r"Dashboard  (\S+)")[1]))
    page.goto(up.says(r"Log in +(\S+)")[1])
    page.get_by_role("button", name="Log in").click()
    page.get_by_test_id("use-practice").click()
    page.get_by_test_id("publish").click()
    expect(page.locator("main")).to_contain_text("Delivered", timeout=30_000)

    page.goto("/events/new?event_type=practice.hello")
    page.get_by_role("button", name="400").click()
    expect(page.get_by_role("button", name="400")).to_have_attribute("aria-pressed", "true")
    for _ in range(2):
        publish(page)
    page.goto("/overview")
    page.get_by_test_id("attention").get_by_role("link", name="Incident").click()
    expect(page.get_by_test_id("story")).to_contain_text("The practice receiver was told to fail")
    page.get_by_role("button", name="200").click()
    expect(page.get_by_role("button", name="200")).to_have_attribute("aria-pressed", "true")
    page.get_by_role("button", name="Replay 2 events").click()
    expect(page.get_by_test_id("headline")).to_contain_text("othing is missing", timeout=30_000)
    expect(page.get_by_test_id("account-arrived")).to_contain_text("2")

    with Receiver() as other:
        assert up.run("subscription", "add", "other", other.url).returncode != 0
