"""A browser's tab with ``page_probe.js`` in it: what it says, and the controls that it offers."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from playwright.sync_api import Error

from support.waiting import LIMIT

PROBE = Path(__file__).with_name("page_probe.js").read_text("utf-8")
_PAGE_WAS_LEFT = ("context was destroyed", "navigat", "AbortError")


class Line(NamedTuple):
    """A text, a link's target or a field's value. See ``read`` in the probe."""

    part: str
    owner: str
    text: str


class Control(NamedTuple):
    number: int
    kind: str
    place: str
    label: str
    name: str
    method: str
    path: str


@dataclass
class Sight:
    """A page that has come to rest, and the requests that have ended since the last look."""

    url: str
    document: float
    status: int
    is_redirected: bool
    entry: str
    neighbours: dict[str, str]
    cookies: str
    error: str
    has_dialog: bool
    has_form: bool
    is_editing: bool
    has_open_row: bool
    panel_links: list[str]
    lines: list[Line]
    unsaved: list[str]
    requests: list[dict]

    def says(self, *parts, but=()):
        """Return the lines of some parts, except those that the fields in ``but`` explain."""
        excused = {*but, *(field.partition(" ")[0] for field in but)} - {""}
        return [
            each.text for each in self.lines if each.part in parts and each.owner not in excused
        ]


class Tab:
    def __init__(self, context):
        self.page = context.new_page()
        self.errors = []
        self.page.on("pageerror", lambda error: self.errors.append(error.stack or str(error)))
        self._devtools = context.new_cdp_session(self.page)

    def begin_at(self, url):
        """Open an address as a new tab would, which costs several times as much."""
        self.errors.clear()
        self.page.goto(url)
        self._devtools.send("Page.resetNavigationHistory")
        self.page.evaluate("sessionStorage.clear()")

    def load(self, url):
        self.page.goto(url.partition("#")[0])  # an anchor alone would load nothing
        return self.look()

    def look(self):
        seen = json.loads(self._once_at_rest("probe.look()"))
        return Sight(**seen | {"lines": [Line(*each) for each in seen["lines"]]})

    def settle(self):
        self._once_at_rest("probe.settle()")

    def _once_at_rest(self, expression):
        """A page that is being left never comes to rest, so the next one is asked."""
        limited = f"probe.within({LIMIT}, {expression})"
        while True:
            try:
                return self.page.evaluate(limited)
            except Error as error:
                _require_that_page_was_left(error)

    def controls(self, place=None):
        return [Control(**each) for each in json.loads(self.call("controls", place))]

    def call(self, function, *arguments):
        return self.page.evaluate(f"(all) => probe.{function}(...all)", list(arguments))

    def traverse(self, way):
        """Go back or forward. It returns once the address has changed, or the page is left."""
        try:
            self.page.evaluate(f"navigation.{way}().committed.then(() => {{}})")
        except Error as error:
            _require_that_page_was_left(error)


def _require_that_page_was_left(error):
    if not any(text in error.message for text in _PAGE_WAS_LEFT):
        raise error
