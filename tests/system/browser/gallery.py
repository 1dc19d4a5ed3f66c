"""Takes screenshots of every page: ``make screenshots``."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from flask import Flask
from playwright.sync_api import Page

from support.dashboard import Site
from support.example_pages import PUBLIC_PAGES, PagePaths, beginnings

FOLDER = Path(os.environ.get("SCREENSHOTS", "screenshots"))


def save(page, path):
    """Playwright would write the file in threads that outlive the test."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(page.screenshot(full_page=True))


@pytest.mark.parametrize("width", [1280, 320])
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_take_pictures(
    new_page: Callable[..., Page],
    places: PagePaths,
    empty_site: Site,
    app: Flask,
    scheme: str,
    width: int,
) -> None:
    folder = FOLDER / f"{scheme}-{width}"
    look = {"color_scheme": scheme, "viewport": {"width": width, "height": 800}}
    full, logged_out = new_page("admin", **look), new_page(None, **look)
    for name, paths in places.items():
        for number, path in enumerate(paths, 1):
            page = logged_out if name in PUBLIC_PAGES else full
            page.goto(path)
            save(page, folder / f"{name}-{number}.png")
    beginning = new_page("admin", at=empty_site, **look)
    for path in beginnings(app):
        beginning.goto(path)
        save(beginning, folder / f"empty-{path.strip('/').replace('/', '-')}.png")


@pytest.mark.parametrize("width", [1280, 320])
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_take_pictures_of_the_portal(portal_pages, scheme, width):
    look = {"color_scheme": scheme, "viewport": {"width": width, "height": 800}}
    for name, page, path in portal_pages(**look):
        page.goto(path)
        save(page, FOLDER / f"{scheme}-{width}" / f"portal-{name}.png")


@pytest.mark.parametrize("width", [1280, 320])
@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("name", ["ordinary", "busy"])
def test_take_pictures_of_an_installation(request, new_page, name, scheme, width):
    installation = request.getfixturevalue(name)
    look = {"color_scheme": scheme, "viewport": {"width": width, "height": 800}}
    page = new_page(at=installation.site, **look)
    lists = ("overview", "deliveries", "dlq", "replays", "incidents", "subscriptions", "tenants")
    paths = {each: f"/{each}" for each in lists}
    for tenant in installation.troubled:
        (sub, _), *_ = installation.subscriptions_of(tenant)
        paths[f"subscription-of-{tenant}"] = f"/subscriptions/{sub}"
    for title, path in paths.items():
        page.goto(path)
        save(page, FOLDER / f"{scheme}-{width}" / f"{name}-{title}.png")
