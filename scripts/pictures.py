"""Take the README's pictures from a fresh demo: ``make pictures``."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import IO, Final, cast

from playwright.sync_api import Page, sync_playwright

DOCS: Final = Path(__file__).resolve().parents[1] / "docs"
BROWSERS: Final = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")


def read_until(output: IO[str], pattern: str) -> str:
    """Read the demo's output up to a match, and return its first group."""
    text = ""
    for line in output:
        if found := re.search(pattern, text := text + line):
            return found[1]
    raise SystemExit(f"the demo ended:\n{text}")


def take(page: Page, login: str, fenced: str) -> None:
    """Photograph the list with the fenced delivery open, and the overview."""
    site, _, delivery = fenced.partition("/deliveries/")
    page.goto(login)
    page.get_by_role("button", name="Log in").click()
    page.goto(f"{site}/deliveries?open={delivery}")
    page.locator("#panel [data-testid=waterfall]").wait_for()
    page.screenshot(path=DOCS / "deliveries.png")
    page.goto(f"{site}/overview?from=-1d")
    page.get_by_test_id("fenced-mark").wait_for()
    page.screenshot(path=DOCS / "overview.png")


def main() -> None:
    """Run a demo until its frozen worker was fenced, and take the pictures."""
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        environ = os.environ | {"FENCEPOST_HOME": f"{folder}/home", "FENCEPOST_NODE_NAME": "demo"}
        argv = [sys.executable, "-m", "fencepost", "demo"]
        with subprocess.Popen(argv, env=environ, stdout=subprocess.PIPE, text=True) as demo:  # noqa: S603
            try:
                output = cast("IO[str]", demo.stdout)
                login = read_until(output, r"Log in +(\S+)")
                fenced = read_until(output, r"was fenced:\n +(\S+)\n")
                program = next(filter(None, map(shutil.which, BROWSERS)))
                browser = playwright.chromium.launch(executable_path=program)
                take(browser.new_page(viewport={"width": 1440, "height": 960}), login, fenced)
            finally:
                demo.terminate()
                demo.communicate()


if __name__ == "__main__":
    main()
