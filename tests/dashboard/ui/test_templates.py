"""Templates comply with the Content Security Policy, escape text and include CSRF tokens."""

import re
from pathlib import Path

import pytest
from flask import Flask

from fencepost.resources import resource_path
from support import ROOT

TEMPLATES = sorted(path for path in resource_path("templates").rglob("*") if path.is_file())
MAIL = resource_path("templates") / "mail"
"""Mail templates are exempt: they have plain text, and styles that only work inline."""
CODE = resource_path("templates") / "verify"
"""These templates are exempt: they produce source code, which the page then escapes."""
TEMPLATES = [path for path in TEMPLATES if path.parent not in (MAIL, CODE)]
FORBIDDEN = {
    "an inline style": r"<[^>{]*\sstyle=",
    "an inline script": r"<script(?![^>]*\ssrc=)",
    "an inline handler": r"<[^>{]*\son[a-z]+\s*=",
    "a style block": r"<style",
    "hx-on, which needs eval": r"hx-on[:-]",
    "computed values, which need eval": r"hx-(vals|headers|confirm)[^=]*=\s*[\"'](js|javascript):",
    "a trigger filter, which needs eval": r"hx-trigger=[\"'][^\"']*\[",
    "text that is not escaped": r"\|\s*safe\b|Markup\(|autoescape false",
    "a link out of here": r"(href|src)=[\"']https?:",
}


@pytest.mark.parametrize("path", TEMPLATES, ids=lambda path: path.name)
@pytest.mark.parametrize("what", FORBIDDEN)
def test_template_has_no_inline_code_unescaped_text_or_external_link(path: Path, what: str) -> None:
    assert not re.search(FORBIDDEN[what], path.read_text(), re.IGNORECASE), what


def test_every_template_is_escaped(app: Flask) -> None:
    """Jinja turns autoescaping on by file extension."""
    assert {path.suffix for path in TEMPLATES} <= {".html", ".svg"}
    select = app.jinja_env.autoescape
    assert callable(select)
    assert all(select(path.name) for path in TEMPLATES)


def test_every_form_that_posts_has_a_token() -> None:
    for path in TEMPLATES:
        for form in re.findall(r"<form[^>]*method=\"post\".*?</form>", path.read_text(), re.DOTALL):
            assert re.search(r'{{ (ui\.)?token\(\) }}|name="csrf_token"', form), path


def test_only_the_markdown_renderer_marks_text_as_safe() -> None:
    for path in (ROOT / "dashboard").rglob("*.py"):
        is_renderer = path.name == "markdown.py"  # see portal/test_wording.py
        assert ("Markup" in path.read_text()) == is_renderer, path
