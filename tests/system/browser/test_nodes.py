"""The banner that names an unreachable node of a fleet."""

import pytest
from playwright.sync_api import expect

from fencepost.client import Fencepost, IncompleteWarning
from support.dashboard import Site, start, stop
from support.ports import free_port


@pytest.fixture
def at(fleet, environ, tmp_path):
    address, log = f"127.0.0.1:{free_port()}", tmp_path / "log"
    settings = environ(fleet.a.url, bind=address, dashboard_processes=1)
    url = f"http://{address}"
    site = Site(url, fleet.a.records, settings, start(settings, log, url), log)
    yield site
    stop(site.process)
    assert "Traceback" not in log.read_text(), log.read_text()


def test_unreachable_node_banner_appears_and_clears_without_a_reload(fleet, at, new_page):
    fleet.tenant("acme", "b")
    page = new_page(at=at)
    page.goto("/nodes")
    expect(page.get_by_test_id("live-pill")).to_have_text("live")
    banner = page.get_by_test_id("away")
    expect(banner).to_have_count(0)

    fleet.b.crash()
    expect(banner).to_contain_text("Node b", timeout=60_000)
    expect(page.get_by_test_id("problem-b-away")).to_be_visible(timeout=60_000)
    with Fencepost(at.url, fleet.a.records.token()) as client, pytest.warns(IncompleteWarning):
        list(client.deliveries.list())
    partial = page.context.new_page()
    partial.goto("/deliveries")

    fleet.b.start()
    expect(banner).to_have_count(0, timeout=60_000)
    expect(partial.get_by_test_id("back")).to_be_visible(timeout=60_000)
    page.context.close()
