"""No page violates the content security policy (CSP) or overflows, in any theme or width."""

from collections.abc import Callable, Iterable
from itertools import chain

import pytest
from playwright.sync_api import Page, expect

from fencepost.dashboard.security import CONTENT_SECURITY_POLICY
from support.example_pages import PUBLIC_PAGES, PagePaths

INLINE = "document.querySelectorAll('[style], style, script:not([src])').length"
OVERFLOW = "document.documentElement.scrollWidth > document.documentElement.clientWidth"
TEXT_COLOUR = "getComputedStyle(document.body).color"
INK = {"light": "rgb(20, 24, 31)", "dark": "rgb(236, 239, 244)"}

pytestmark = pytest.mark.check(1)


def look(page: Page, paths: Iterable[str]) -> None:
    """Load each path, and check its CSP and that it does not overflow at any width."""
    too_wide = []
    for path in paths:
        answer = page.goto(path)
        assert answer is not None
        assert answer.status == 200, path
        assert answer.headers["content-security-policy"] == CONTENT_SECURITY_POLICY
        assert page.evaluate(INLINE) == 0, path
        for width in (320, 768, 1280):
            page.set_viewport_size({"width": width, "height": 800})
            for scheme, ink in INK.items():
                page.emulate_media(color_scheme=scheme)
                shown, overflows = page.evaluate(f"[{TEXT_COLOUR}, {OVERFLOW}]")
                assert shown == ink, path
                too_wide += [f"{path} at {width}, {scheme}"] if overflows else []
    assert not too_wide


def test_dashboard_pages_obey_the_csp_and_do_not_overflow(
    new_page: Callable[..., Page], places: PagePaths
) -> None:
    page = new_page("admin")
    ours = [found for name, found in places.items() if name not in PUBLIC_PAGES]
    look(page, chain.from_iterable(ours))
    expect(page.locator("#live-pill")).to_have_text("live")


def test_login_pages_obey_the_csp_and_do_not_overflow(
    new_page: Callable[..., Page], places: PagePaths
) -> None:
    look(new_page(None), chain.from_iterable(places[name] for name in PUBLIC_PAGES))


def test_portal_pages_obey_the_csp_and_do_not_overflow(portal_pages):
    for _, page, path in portal_pages():
        look(page, [path])


def test_injected_inline_script_is_blocked_and_reported(new_page: Callable[..., Page]) -> None:
    """Shows that the other tests would notice a CSP violation."""
    page = new_page()
    page.allow("Content Security Policy")  # type: ignore[attr-defined]
    page.allow("policy: ")  # type: ignore[attr-defined]
    page.goto("/overview")
    with page.expect_console_message(lambda said: said.text.startswith("policy: script-src")):
        page.evaluate(
            "document.body.append(Object.assign(document.createElement('script'),"
            " {textContent: 'window.ran = true'}))"
        )
    assert page.evaluate("window.ran") is None
