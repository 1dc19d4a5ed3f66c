"""Live streams beyond the server's limit get a 503, and pages stay responsive."""

import os
import socket
import time
import urllib.request
from collections.abc import Callable, Iterator
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Page, expect

from fencepost.dashboard.__main__ import MAX_STREAMS_PER_PROCESS
from support.dashboard import Site
from support.live_site import NOISE, LiveSite, is_live
from support.waiting import eventually

pytestmark = pytest.mark.check(6)

TURNED = "Object.defineProperty(document, 'hidden', {get: () => window.name !== 'in front'})"
"""Simulates background tabs, because a headless browser treats every page as visible."""
TURN = """(name) => {
  window.name = name;
  document.dispatchEvent(new Event('visibilitychange'));
}"""


class Tabs:
    """Open streams, each on a connection of its own."""

    def __init__(self, url: str, cookie: str) -> None:
        self._address = urlsplit(url)
        self._cookie = cookie
        self.open: list[socket.socket] = []

    def ask(self) -> str:
        """Request another stream and return the response head. Keep it open after a 200."""
        host, port = self._address.hostname, self._address.port
        sock = socket.create_connection((host, port), timeout=10)
        sock.sendall(
            f"GET /live?t=overview HTTP/1.1\r\nHost: {host}:{port}\r\n"
            f"Cookie: fencepost_session={self._cookie}\r\n\r\n".encode()
        )
        head = b""
        while b"\r\n\r\n" not in head and (read := sock.recv(4096)):
            head += read
        if head.startswith(b"HTTP/1.1 200"):
            self.open.append(sock)
        else:
            with sock:  # kept alive for longer, it would lead the next try to the same process
                sock.settimeout(2)
                while sock.recv(4096):
                    pass
        return head.decode()

    def fill(self) -> None:
        """Open streams up to the server's limit."""
        eventually(lambda: self.ask() and len(self.open) == MAX_STREAMS_PER_PROCESS)

    def close(self) -> None:
        for sock in self.open:
            sock.close()
        self.open.clear()


@pytest.fixture
def tabs(live_site: LiveSite) -> Iterator[Tabs]:
    found = Tabs(
        live_site.site.url, live_site.site.records.user(f"tabs {os.urandom(3).hex()}", "viewer")
    )
    yield found
    found.close()


def test_streams_over_the_limit_get_503_and_pages_fall_back_to_polling(
    live_site: LiveSite, tabs: Tabs, new_page: Callable[..., Page]
) -> None:
    tabs.fill()
    for _ in range(5):
        refused = tabs.ask()
        assert refused.startswith("HTTP/1.1 503")
        assert "Retry-After: 15" in refused
    page = new_page(at=live_site.site)
    for known in NOISE:
        page.allow(known)  # type: ignore[attr-defined]
    with page.expect_response(lambda answer: "/_f/overview" in answer.url):  # by polling
        page.goto("/overview")
    expect(page.locator("#live-pill")).to_have_text("polling")
    cookie = live_site.site.records.user("in a hurry", "viewer")
    person = {"Cookie": f"fencepost_session={cookie}"}
    assert min(seconds(f"{live_site.site.url}/overview", person) for _ in range(5)) < 0.5
    producer = {"Authorization": f"Bearer {live_site.site.records.token('operator')}"}
    producer["Content-Type"] = "application/json"
    assert seconds(f"{live_site.site.url}/api/v1/events/tabs.open", producer, b"{}") < 5
    began = time.monotonic()
    tabs.close()
    is_live(page)
    eventually(lambda: tabs.ask() and len(tabs.open) == MAX_STREAMS_PER_PROCESS - 1, within=35)
    assert time.monotonic() - began < 35


def test_server_with_open_streams_shuts_down_promptly(live_site: LiveSite, tabs: Tabs) -> None:
    tabs.fill()
    process = live_site.site.process
    began = time.monotonic()
    process.terminate()
    assert process.wait(30) == 0
    assert time.monotonic() - began < 6
    assert b"event: bye" in b"".join(iter(lambda: tabs.open[0].recv(4096), b""))
    live_site.site.start_again()


def test_c117_twelve_tabs_do_not_exhaust_the_browsers_connections(
    site: Site, new_page: Callable[..., Page]
) -> None:
    """Without HTTP/2 a browser has six connections to a server, and a stream keeps one."""
    first = new_page()
    first.context.add_init_script(TURNED)
    shown = site.records.deliveries(site.records.subscription("in tabs").id, 12)
    tabs = [first.context.new_page() for _ in shown]
    for tab, delivery in zip(tabs, shown, strict=True):
        tab.goto(f"/deliveries/{delivery}")
    for tab in (*tabs, *tabs):
        tab.evaluate(TURN, "in front")
        expect(tab.locator("#live-pill")).to_have_text("live")
        tab.evaluate(TURN, "behind")


def seconds(url: str, headers: dict[str, str], body: bytes | None = None) -> float:
    """Return the seconds that a request takes, including its response body."""
    request = urllib.request.Request(url, body, headers)  # noqa: S310  # ours
    began = time.monotonic()
    with urllib.request.urlopen(request, timeout=30) as answer:  # noqa: S310  # ours
        assert answer.status in {200, 202}
        answer.read()
    return time.monotonic() - began
