"""Chromium fixtures, and checks of pages for console errors and accessibility violations."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from importlib.resources import files
from types import MappingProxyType
from typing import Any, Final
from urllib.parse import quote_plus

import pytest
from playwright.sync_api import Browser, Page, Playwright, expect, sync_playwright

from support import ROOT
from support.waiting import LIMIT

TELL_VIOLATIONS = (
    "addEventListener('securitypolicyviolation',"
    " (e) => console.error(`policy: ${e.violatedDirective} ${e.blockedURI}`))"
)
"""A script for every page, which logs Content Security Policy violations to the console."""
ELSEWHERE = "fencepost.test"
"""A host name mapped to loopback. Unlike localhost, it is not a secure context to the browser."""
_FIND_CHROMIUM = ROOT / "scripts/chromium.sh"
SHELL = "chromium-headless-shell"
"""The same engine without a browser's windows and settings. It takes half the processor time."""


@dataclass
class Watched:
    """Collects the errors in pages while a test uses them."""

    faults: list[str] = field(default_factory=list)
    allowed: list[str] = field(default_factory=list)

    def note(self, fault: str) -> None:
        if not any(text in fault for text in self.allowed):
            self.faults.append(fault)

    def watch(self, page: Page, *own: str) -> None:
        """Record console messages, errors, and requests to origins other than ``own``."""
        page.on("pageerror", lambda error: self.note(f"error: {error}"))
        page.on("console", lambda message: self.note(f"{message.type}: {message.text}"))
        page.on("response", self._note_status)
        page.on("request", lambda request: self._note_origin(request.url, own))

    def _note_status(self, answer: Any) -> None:
        if answer.status >= 400:
            self.note(f"status {answer.status}: {answer.url}")

    def _note_origin(self, url: str, own: tuple[str, ...]) -> None:
        if not url.startswith((*own, "data:", "about:")):
            self.note(f"request to {url}")


@pytest.fixture(scope="session")
def playwright() -> Iterator[Playwright]:
    """Playwright; its event loop stays with this thread until the session ends."""
    with sync_playwright() as found:
        yield found


def find_chromium() -> str:
    found = subprocess.run(["/bin/sh", _FIND_CHROMIUM], capture_output=True, text=True, check=False)
    if found.returncode:
        pytest.fail("The tests need Chromium or Chrome, and neither is installed.")
    return found.stdout.strip()


def launch_options(program: str | None = None) -> dict[str, Any]:
    expect.set_options(timeout=LIMIT * 1000)
    # /dev/shm is small in containers; root needs the sandbox off, and loads nothing but our pages.
    arguments = ["--disable-dev-shm-usage", f"--host-resolver-rules=MAP {ELSEWHERE} 127.0.0.1"]
    arguments += ["--no-sandbox"] if os.getuid() == 0 else []
    return {"executable_path": program or find_chromium(), "args": arguments}


@pytest.fixture(scope="session")
def browser(playwright: Playwright) -> Iterator[Browser]:
    shell = None if os.environ.get("TEST_FULL_CHROMIUM") else shutil.which(SHELL)
    found = playwright.chromium.launch(**launch_options(shell))
    yield found
    found.close()


BETWEEN_REFRESHES = (
    'while (document.querySelector(".htmx-request")) await new Promise((go) => setTimeout(go));'
)
"""Waits for refreshes to finish. Logging out would abort them, and htmx would log an error."""


def open_menu(page, name):
    """Open the menu whose button has this text or label, and return it."""
    button = f'summary:is(:has-text("{name}"), [aria-label^="{name}"])'
    menu = page.locator(f".drop:has(> {button})")
    if menu.get_attribute("open") is None:
        menu.locator("summary").click()
    return menu


def choose(page, name, value):
    """Choose a value in a menu of the filter bar."""
    menu = open_menu(page, name)
    if (search := menu.get_by_role("searchbox")).count():
        with page.expect_response(lambda answer: quote_plus(value) in answer.url):
            search.fill(value)
    alone_or_after_a_name = re.compile(rf"^(.* \()?{re.escape(value)}\)?$")
    menu.get_by_role("radio", name=alone_or_after_a_name).click()


def log_out(frame) -> None:
    button = frame.get_by_text("Log out", exact=True)
    with frame.expect_navigation():
        button.evaluate(f"async (button) => {{ {BETWEEN_REFRESHES} button.click(); }}")


# Accessibility checks with axe-core

_ALL_RULES: Final = """axe.getRules()
    .filter((rule) => !rule.tags.includes("deprecated"))
    .map((rule) => rule.ruleId)
    .filter((id) => id !== "color-contrast-enhanced")"""
"""Includes the rules that are off by default, except contrast at level AAA."""

_CACHE_COLOURS: Final = """() => {
  const { Color } = axe.commons.color;
  const parse = Color.prototype.parseString;
  const parsed = new Map();
  Color.prototype.parseString = function (text) {
    if (!parsed.has(text)) parsed.set(text, parse.call(new Color(), text));
    const { r, g, b, alpha } = parsed.get(text);
    return Object.assign(this, { r, g, b, alpha });
  };
}"""
"""Parsing the same few colours again and again would take a quarter of axe-core's time."""

_RUN_AXE: Final = """async (runOnly) => {
  const found = await axe.run({runOnly, resultTypes: ["violations"]});
  return found.violations.flatMap((rule) =>
    rule.nodes.map((node) => `${rule.id}: ${node.target[0]}: ${node.failureSummary}`));
}"""

_OVERHANGING_LINKS: Final = """[...document.links].filter((link) => {
  for (let box = link.parentElement; box; box = box.parentElement) {
    const overhang = link.getBoundingClientRect().right - box.getBoundingClientRect().right;
    if (overhang > 1 && getComputedStyle(box).textOverflow === "ellipsis") return true;
  }
}).map((link) => `overhanging link: ${link.parentElement.outerHTML}`)"""
"""Links that reach, unseen, beyond an ellipsis. axe-core objects to one only if it ends near
another link, which depends on the font."""


_PASSWORDS_WITHOUT_USER: Final = """[...document.querySelectorAll(
  "form:not(:has([autocomplete=username])) [type=password]"
)].map((input) => `password without a username field: ${input.outerHTML}`)"""
"""A full Chromium says this on the console. ``SHELL`` has no password manager, and does not."""


_COLOUR_RULES: Final = ("color-contrast", "link-in-text-block")


def violations(page: Page, *, colours: bool = True, structure: bool = True) -> list[str]:
    """Return a page's accessibility violations. The CSP does not block evaluated scripts."""
    if page.evaluate("typeof axe") == "undefined":
        page.evaluate((files("axe_playwright_python") / "axe.min.js").read_text("utf-8"))
        page.evaluate(_CACHE_COLOURS)
    every_rule = page.evaluate(_ALL_RULES)
    rules = [rule for rule in every_rule if (colours if rule in _COLOUR_RULES else structure)]
    found = page.evaluate(_RUN_AXE, rules)
    return found + page.evaluate(_OVERHANGING_LINKS) + page.evaluate(_PASSWORDS_WITHOUT_USER)


# What the browser tests promise, by number; a test's mark ``check`` says which it is for.

CHECKS: Final = MappingProxyType(
    {
        1: "no page violates the CSP, requests another origin, or logs to the console",
        2: "a change is on the screen within two seconds, without a reload",
        3: "a refresh moves nothing that the user is working with",
        4: "pausing live updates stops all requests, and resuming shows current data",
        5: "a page misses no update when the server restarts",
        6: "open streams cannot starve the pages",
        7: "a timeline draws the API's durations to scale",
        8: "a URL restores the whole view: when shared, on Back and on reload",
        9: "paging shows every row once while rows come and go",
        10: "a replay covers exactly the deliveries that were counted",
        11: "the confirmation before a replay cannot be bypassed",
        12: "a replay continues after its page is closed, and can be cancelled",
        13: "everything works by keyboard, and no key has an unexpected effect",
        14: "axe-core finds no violation, and screen readers get no needless announcements",
        15: "copied values are exact, and text is never interpreted as markup",
    }
)
