"""Pictures of every page, for people to look at: ``make screenshots``."""

from __future__ import annotations

import os
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest
from flask import Flask
from playwright.sync_api import Page

from support.dashboard import Site
from support.tour import FOR_STRANGERS, Tour, beginnings
from support.trails import Trail, at, refuse, write

FOLDER = Path(os.environ.get("SCREENSHOTS", "screenshots"))
SHOP = "https://hooks.example.test/in"
README = Path(__file__).resolve().parents[2] / "docs" / "timeline.png"


@pytest.mark.parametrize("width", [1280, 320])
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_take_pictures(
    new_page: Callable[..., Page],
    places: Tour,
    empty_site: Site,
    app: Flask,
    scheme: str,
    width: int,
) -> None:
    folder = FOLDER / f"{scheme}-{width}"
    folder.mkdir(parents=True, exist_ok=True)
    look = {"color_scheme": scheme, "viewport": {"width": width, "height": 800}}
    full, door = new_page("admin", **look), new_page(None, **look)
    for name, paths in places.items():
        for number, path in enumerate(paths, 1):
            page = door if name in FOR_STRANGERS else full
            page.goto(path)
            page.screenshot(path=folder / f"{name}-{number}.png", full_page=True)
    beginning = new_page("admin", at=empty_site, **look)
    for path in beginnings(app):
        beginning.goto(path)
        beginning.screenshot(
            path=folder / f"empty-{path.strip('/').replace('/', '-')}.png", full_page=True
        )


@pytest.mark.parametrize("width", [1280, 320])
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_take_pictures_of_the_portal(portal_pages, scheme, width):
    look = {"color_scheme": scheme, "viewport": {"width": width, "height": 800}}
    for name, page, path in portal_pages(**look):
        page.goto(path)
        page.screenshot(path=FOLDER / f"{scheme}-{width}" / f"portal-{name}.png", full_page=True)


def test_take_the_picture_of_the_readme(
    new_page: Callable[..., Page], make_site: Callable[..., Site]
) -> None:
    """A delivery that fails, meets a worker that freezes, and arrives."""
    site = make_site("readme", FENCEPOST_ENVIRONMENT="")
    a, b = "worker-1-9f3c21ab", "worker-2-4be07d15"
    trail = Trail().add(0, "RECEIVED", "web-1", node="web-1")
    trail.add(14, "ENCRYPTED", a, key_id="key1", sealed_by="producer")
    trail.add(20, "LEASED", a, 1, lease_seconds=30, waited_for="worker")
    trail.add(31, "ATTEMPTED", a, 1, attempt=1, url=SHOP)
    trail.add(840, "FAILED", a, 1, status=503, **{"class": "http_5xx"})
    due = at(12_840).isoformat()
    trail.add(840, "RETRIED", a, 1, delay_ms=12_000, due_at=due)
    trail.add(12_860, "LEASED", a, 2, lease_seconds=30, waited_for="worker")
    trail.add(12_871, "ATTEMPTED", a, 2, attempt=2, url=SHOP)
    trail.add(42_900, "LEASE_EXPIRED", a, 2, from_state="ATTEMPTED", expiries=1)
    trail.add(42_900, "RETRIED", b, 2, delay_ms=0, due_at=at(42_900).isoformat())
    trail.add(42_912, "LEASED", b, 3, lease_seconds=30, waited_for="worker")
    trail.add(42_923, "ATTEMPTED", b, 3, attempt=3, url=SHOP)
    trail.add(43_610, "DELIVERED", b, 3, status=200)
    began = site.records.value("SELECT fencepost_now()") - timedelta(minutes=2)
    shop = site.records.subscription("shop")
    found = write(site.records.conn, shop.id, trail, begins=began)
    refuse(site.records.conn, found, a, 2, began + timedelta(seconds=49.3))
    page = new_page("admin", at=site, color_scheme="light", viewport={"width": 1400, "height": 800})
    page.goto(f"/deliveries/{found}")
    whole = page.locator("main").bounding_box()
    below = page.get_by_role("heading", name="What happened").bounding_box()
    assert whole is not None
    assert below is not None
    page.screenshot(path=README, clip={**whole, "height": below["y"] - whole["y"]}, full_page=True)
