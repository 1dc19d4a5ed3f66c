"""Static files: checksums of vendored files, size budgets, hashed names and caching."""

import gzip
import hashlib
import re
import tomllib
from pathlib import Path

import pytest
from flask import Flask

from fencepost.dashboard.ui.layout import HashedStaticFiles
from fencepost.resources import resource_path

STATIC = resource_path("static")
VENDORED = tomllib.loads((STATIC / "vendor" / "VENDOR.toml").read_text())["file"]
BUDGETS = {
    "address.js": (5_600, 2_300),
    "app.css": (11_000, 3_700),
    "app.js": (12_600, 4_800),
    "charts.css": (12_500, 3_500),
    "charts.js": (3_000, 1_400),
    "delivery.css": (8_400, 2_500),
    "delivery.js": (2_000, 1_000),
    "dlq.css": (2_000, 800),
    "docs.css": (4_000, 1_400),
    "embed.js": (4_400, 1_900),
    "endpoints.css": (1_600, 700),
    "exchange.css": (2_000, 900),
    "follow.js": (1_900, 900),
    "form.css": (2_000, 800),
    "frame.css": (1_600, 700),
    "frame.js": (3_400, 1_600),
    "incident.css": (2_000, 800),
    "live.js": (6_400, 2_400),
    "log.css": (3_600, 1_300),
    "menus.js": (4_200, 1_700),
    "narrow.css": (5_000, 1_700),
    "panel.js": (2_500, 1_200),
    "parts.css": (15_800, 4_000),
    "portal.css": (2_500, 1_000),
    "regions.js": (2_100, 1_000),
    "renewal.js": (4_000, 1_800),
    "rows.css": (6_500, 2_300),
    "rows.js": (1_000, 500),
    "selection.css": (1_200, 600),
    "selection.js": (5_000, 2_000),
    "session.js": (3_200, 1_500),
    "shares.css": (1_200, 600),
    "submit.js": (1_400, 800),
    "subscriptions.css": (2_000, 800),
    "window.js": (1_200, 650),
}


@pytest.mark.parametrize("entry", VENDORED, ids=lambda entry: entry["name"])
def test_vendored_file_matches_its_checksum_and_has_a_licence(entry: dict[str, str]) -> None:
    content = (STATIC / "vendor" / entry["name"]).read_bytes()
    assert hashlib.sha256(content).hexdigest() == entry["sha256"]
    assert (STATIC / "vendor" / entry["licence_file"]).read_text()


def test_every_vendored_file_is_declared() -> None:
    found = {
        path.name for path in (STATIC / "vendor").iterdir() if path.suffix not in {".txt", ".toml"}
    }
    assert found == {entry["name"] for entry in VENDORED}


@pytest.mark.parametrize("name", BUDGETS)
def test_static_file_is_within_its_size_budget(name: str) -> None:
    """Whitespace is collapsed first, so that the budget does not reward dense code."""
    content = b" ".join((STATIC / name).read_bytes().split())
    plain, packed = BUDGETS[name]
    assert len(content) <= plain
    assert len(gzip.compress(content, 9)) <= packed


def test_file_is_served_under_its_hashed_name_as_immutable(app: Flask) -> None:
    client = app.test_client()
    with app.test_request_context():
        url = app.jinja_env.globals["asset"]("app.css")  # type: ignore[operator]
    with client.get(url) as answer:
        assert answer.data == (STATIC / "app.css").read_bytes()
        assert answer.mimetype == "text/css"
        assert answer.headers["Cache-Control"] == "public, max-age=31536000, immutable"


@pytest.mark.parametrize(
    "path",
    ["app.css", "app.000000000000.css", "../app.css", "vendor/VENDOR.toml", "vendor/", "%2e%2e/x"],
)
def test_path_without_a_valid_content_hash_gets_404(app: Flask, path: str) -> None:
    assert app.test_client().get(f"/static/{path}").status_code == 404


def test_hashed_name_changes_with_the_files_content(tmp_path: Path) -> None:
    (tmp_path / "a.js").write_text("1")
    before = HashedStaticFiles(tmp_path)
    (tmp_path / "a.js").write_text("2")
    after = HashedStaticFiles(tmp_path)
    assert before.names["a.js"] != after.names["a.js"]
    assert before.build != after.build
    assert after.content_by_hashed_name(before.names["a.js"]) is None


def test_the_stylesheet_finds_the_font_that_pages_preload(app):
    client = app.test_client()
    (name,) = re.findall(r'url\("([^"]+)"\)', (STATIC / "app.css").read_text())
    assert f'rel="preload" href="/static/{name}"' in client.get("/login").text
    with client.get(f"/static/{name}") as answer:
        assert (answer.status_code, answer.mimetype) == (200, "font/woff2")
