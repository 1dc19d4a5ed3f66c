"""Fixtures for Chromium against a real dashboard. Unexpected console output fails the test."""

import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from flask import Flask
from playwright.sync_api import Browser, BrowserContext, Page

from fencepost.dashboard import create_app
from fencepost.resources import resource_path
from fencepost.settings import Settings
from support.browser import CHECKS, TELL_VIOLATIONS, Watched
from support.dashboard import Site, portal_link
from support.example_pages import PUBLIC_PAGES, TENANT, PagePaths, page_paths, portal_page_paths
from support.live_site import LiveSite
from support.make_site import make_site
from support.programs import Program, wait_for_workers
from support.receiver import Receiver, in_turn
from support.two_installations import busy, ordinary

__all__ = ["busy", "make_site", "ordinary"]  # fixtures

_CHECK = "check"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Let reports know which check a test is for, in the processes of xdist too."""
    for item in items:
        for mark in item.iter_markers(_CHECK):
            item.user_properties.append((_CHECK, mark.args[0]))


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Print the results for each numbered check."""
    told: dict[int, Counter[str]] = defaultdict(Counter)
    for outcome in ("passed", "failed", "error"):
        for report in terminalreporter.stats.get(outcome, []):
            for name, number in getattr(report, "user_properties", []):
                if name == _CHECK:
                    told[number][outcome] += 1
    if not told:
        return
    terminalreporter.section("checks")
    for number, promise in CHECKS.items():
        found = ", ".join(f"{count} {outcome}" for outcome, count in told[number].items())
        terminalreporter.line(f"{number:2}  {found or 'not run':10}  {promise}")


@pytest.fixture(scope="session")
def site(make_site: Callable[..., Site]) -> Site:
    """The dashboard that all tests share. Each test uses its own subscription."""
    return make_site("browser")


@pytest.fixture(scope="session")
def live_site(make_site: Callable[..., Site]) -> Iterator[LiveSite]:
    """A dashboard with a worker, and a receiver that answers each event with 422, then 200."""
    allowed = {"FENCEPOST_ALLOW_HTTP": "1", "FENCEPOST_ALLOW_NETWORKS": "127.0.0.0/8"}
    site = make_site("live_site", FENCEPOST_TENANT_ALLOW_NETWORKS="127.0.0.0/8", **allowed)
    with (
        Receiver(in_turn(422, 200)) as receiver,
        Program(site.environ, site.log.with_name("worker"), name="w"),
    ):
        wait_for_workers(site.records.conn, 1)
        yield LiveSite(site, receiver)


@pytest.fixture(scope="session")
def empty_site(make_site: Callable[..., Site]) -> Site:
    """The dashboard of a new installation. Tests may add only users to it."""
    return make_site("empty")


@pytest.fixture
def new_page(browser: Browser, site: Site) -> Iterator[Callable[..., Page]]:
    """Open logged-in pages, which are watched for console errors and CSP violations."""
    contexts: list[BrowserContext] = []
    watched = Watched()

    def make(role: str | None = "operator", at: Site = site, **options: Any) -> Page:
        options = {
            "viewport": {"width": 1280, "height": 800},
            "base_url": at.url,
            "reduced_motion": "reduce",
            **options,
        }
        context = browser.new_context(**options)
        contexts.append(context)
        context.set_default_timeout(60_000)
        context.add_init_script(TELL_VIOLATIONS)
        if role is not None:
            cookie = at.records.user(f"{role} {len(contexts)} {os.urandom(3).hex()}", role)
            url = str(options["base_url"])
            context.add_cookies([{"name": "fencepost_session", "value": cookie, "url": url}])
        page = context.new_page()
        watched.watch(page, options["base_url"])
        page.allow = watched.allowed.append  # type: ignore[attr-defined]
        return page

    yield make
    for context in contexts:
        context.close()
    assert watched.faults == []


@pytest.fixture
def page(new_page: Callable[..., Page]) -> Page:
    """An operator's page."""
    return new_page()


@pytest.fixture(scope="session")
def places(site: Site) -> PagePaths:
    """The paths of every page, with sample data."""
    return page_paths(site.records)


@pytest.fixture(scope="session")
def branded(make_site: Callable[..., Site]) -> Site:
    """A site whose portal has a company's name, logo, and a colour too light for text."""
    return make_site(
        "branded",
        FENCEPOST_PORTAL_NAME="Ledgerly",
        FENCEPOST_PORTAL_LOGO=str(resource_path("static") / "favicon.svg"),
        FENCEPOST_PORTAL_ACCENT="#14b8a6",
    )


@pytest.fixture(scope="session")
def portal_places(branded: Site) -> PagePaths:
    return portal_page_paths(branded.records)


@pytest.fixture
def portal_pages(
    new_page: Callable[..., Page], branded: Site, portal_places: PagePaths
) -> Callable[..., Iterator[tuple[str, Page, str]]]:
    """Name each page of the portal, with a browser that may open it and its path."""

    def visit(**options: Any) -> Iterator[tuple[str, Page, str]]:
        stranger, customer, newcomer = (new_page(None, at=branded, **options) for _ in range(3))
        for page, tenant in ((customer, "acme"), (newcomer, TENANT)):
            page.goto(portal_link(branded.records, tenant))
            page.get_by_role("button", name="Continue").click()
            page.wait_for_url("**/subscriptions")
        # Streams of pages just left may still fill the tenant's share.
        stream = customer.url.removesuffix("subscriptions") + "live"
        for refusal in (f"status 429: {stream}", "a status of 429"):
            customer.allow(refusal)  # type: ignore[attr-defined]
        for name, paths in portal_places.items():
            for number, path in enumerate(paths, 1):
                yield f"{name}-{number}", stranger if name in PUBLIC_PAGES else customer, path
        for name in ("subscriptions", "events", "replays", "tokens"):
            yield f"empty-{name}", newcomer, f"/portal/{name}"

    return visit


@pytest.fixture(scope="session")
def app(site: Site) -> Flask:
    """The application, to ask for its routes; it opens no connection."""
    return create_app(Settings.load(site.environ))
