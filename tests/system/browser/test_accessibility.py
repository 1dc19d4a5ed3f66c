"""Every page passes axe-core, and live updates do not flood screen readers."""

import re
from collections.abc import Callable
from itertools import chain

import pytest
from flask import Flask
from playwright.sync_api import Page, expect

from support.browser import violations
from support.dashboard import Site
from support.example_pages import PUBLIC_PAGES, PagePaths, beginnings, faults

pytestmark = pytest.mark.check(14)


def judge(page: Page, what: str) -> list[str]:
    """Return the current page's axe violations: of colour by theme, and of structure by width."""
    found = []
    for scheme, width, rules in (
        ("light", 1280, {}),
        ("dark", 1280, {"structure": False}),
        ("dark", 320, {"colours": False}),
    ):
        page.set_viewport_size({"width": width, "height": 800})
        page.emulate_media(color_scheme=scheme)
        found += [f"{what}, {scheme}, {width}: {each}" for each in violations(page, **rules)]
    return found


def test_axe_check_reports_low_contrast_only_in_the_affected_theme(page):
    page.goto("/settings")
    page.locator("main h1").evaluate("(heading) => { heading.style.color = '#333' }")
    found = [": ".join(each.split(": ")[:2]) for each in judge(page, "faint")]
    assert found == ["faint, dark, 1280: color-contrast"]


def test_dashboard_pages_have_no_axe_violations(
    new_page: Callable[..., Page], places: PagePaths
) -> None:
    page = new_page("admin")
    found = []
    for name, paths in places.items():
        for path in paths if name not in PUBLIC_PAGES else ():
            page.goto(path)
            found += judge(page, path)
    assert not found, "\n".join(found)


@pytest.mark.usefixtures("places")
def test_overview_with_the_fallback_font_has_no_axe_violations(page):
    """On a slow machine, the first page keeps the system's font, which has other widths."""
    page.allow("ERR_FAILED")
    page.allow("preload")
    page.route("**/*.woff2", lambda route: route.abort())
    page.goto("/overview")
    assert violations(page) == []


def test_portal_pages_have_no_axe_violations(portal_pages):
    found = []
    for name, page, path in portal_pages():
        page.goto(path)
        for scheme, width in (("light", 1280), ("dark", 320)):
            page.emulate_media(color_scheme=scheme)
            page.set_viewport_size({"width": width, "height": 800})
            found += [f"{name}, {scheme}: {each}" for each in violations(page)]
    assert not found, "\n".join(found)


def test_login_pages_have_no_axe_violations(
    new_page: Callable[..., Page], places: PagePaths
) -> None:
    page = new_page(None)
    page.allow("422")  # type: ignore[attr-defined]
    found = []
    for path in chain.from_iterable(places[name] for name in PUBLIC_PAGES):
        page.goto(path)
        found += judge(page, path)
    page.goto("/login")
    page.get_by_label("Name").fill("nobody")
    page.get_by_label("Password").fill("wrong")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_be_visible()
    found += judge(page, "/login, refused")
    assert not found, "\n".join(found)


def test_empty_pages_have_no_axe_violations(
    new_page: Callable[..., Page], empty_site: Site, app: Flask
) -> None:
    page = new_page("admin", at=empty_site)
    found = []
    for path in beginnings(app):
        page.goto(path)
        found += judge(page, f"{path}, empty")
    assert not found, "\n".join(found)


def test_error_pages_have_no_axe_violations(new_page: Callable[..., Page]) -> None:
    page = new_page("viewer")
    for known in ("404", "422", "403"):
        page.allow(known)  # type: ignore[attr-defined]
    found = []
    for path, status in {**faults(), "/subscriptions/new": 403}.items():
        answer = page.goto(path)
        assert answer is not None
        assert answer.status == status
        found += judge(page, path)
    assert not found, "\n".join(found)


def test_open_dialogs_have_no_axe_violations(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription("behind a dialog")
    (dead, *_) = records.dead(sub.id, 3)
    found = []
    page.goto("/overview")
    page.keyboard.press("?")
    expect(page.get_by_role("dialog")).to_contain_text("Keyboard shortcuts")
    found += judge(page, "help")
    page.goto(f"/deliveries/{dead}")
    page.get_by_role("link", name="Discard…").click()
    expect(page.get_by_role("dialog")).to_contain_text("Discard")
    found += judge(page, "discard")
    assert not found, "\n".join(found)


def test_live_updates_are_not_announced_to_screen_readers(site: Site, page: Page) -> None:
    """Only the results of the user's actions are announced. Live updates would never stop."""
    records = site.records
    sub = records.subscription("announced")
    records.deliveries(sub.id, 5)
    page.goto(f"/deliveries?sub={sub.id}")
    expect(page.locator("#live-pill")).to_have_text("live")
    page.evaluate(
        """() => {
          window.told = [];
          for (const id of ['announce', 'alerts']) {
            const place = document.getElementById(id);
            new MutationObserver(() => told.push(place.textContent))
              .observe(place, {childList: true, characterData: true, subtree: true});
          }
        }"""
    )
    first = records.deliveries(sub.id)[0]
    expect(page.locator("#new-rows")).to_contain_text("1 new, show")
    for status in (503, 503, 200):
        records.send(first, status)
    page.keyboard.press(".")
    expect(page.get_by_test_id(f"row-{first}")).to_contain_text("Delivered")
    told = page.evaluate("told")
    assert told
    assert all(re.match(r"6 shown", each) for each in told), told
