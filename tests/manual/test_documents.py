"""The documentation: generated parts are current, links resolve, and the site builds."""

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import generated
import pytest

from support import ROOT

DOCUMENTS = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md"))]


@pytest.mark.slow
def test_generated_docs_are_current(monkeypatch) -> None:
    monkeypatch.setattr("sys.argv", ["generated.py", "--check"])
    assert generated.main() == 0, "run: make docs"


def test_generating_docs_fails_when_section_markers_are_missing() -> None:
    with pytest.raises(ValueError, match="<!-- states -->"):
        generated.rewritten("nothing here", "docs/reference/architecture.md")


def test_every_make_target_that_is_named_exists() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z0-9-]+):", makefile, re.MULTILINE))
    for document in ("README.md", "CONTRIBUTING.md", ".ci/run"):
        text = (ROOT / document).read_text(encoding="utf-8")
        named = set(re.findall(r"(?:`|^|step |retried )make ([a-z0-9-]+)", text, re.MULTILINE))
        assert named, document
        assert named <= targets, document


def listed_by(*targets):
    listed = subprocess.check_output(["make", "-C", ROOT, *targets], text=True)
    return set(re.findall(r"^make (\S+) ", listed, re.MULTILINE))


def test_make_alone_lists_the_everyday_targets_and_help_all_the_rest() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    described = set(re.findall(r"^([a-z0-9-]+):.*## ", makefile, re.MULTILINE))
    everyday = listed_by()
    assert {"demo", "check", "test", "lint", "help-all"} <= everyday
    assert len(everyday) <= 12
    assert listed_by("help-all") == described - everyday


def prose(document: Path) -> str:
    """Return the text without code, which could be mistaken for links or headings."""
    text = document.read_text(encoding="utf-8")
    return re.sub(r"^```.*?^```$|`[^`\n]+`", _words, text, flags=re.MULTILINE | re.DOTALL)


def _words(code: re.Match[str]) -> str:
    return "" if code[0].startswith("```") else code[0].strip("`").replace("](", "")


def anchors(document: Path) -> set[str]:
    """Return GitHub's anchors: each heading in lower case, with hyphens for spaces."""
    seen: Counter[str] = Counter()
    found = set()
    for heading in re.findall(r"^#+ (.+)$", prose(document), re.MULTILINE):
        slug = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        found.add(f"{slug}-{seen[slug]}" if seen[slug] else slug)
        seen[slug] += 1
    return found


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_local_link_and_anchor_resolves(document: Path) -> None:
    for link in re.findall(r"\]\(([^)\s]*)\)", prose(document)):
        if re.match(r"https?://[\w.-]+\.[a-z]+(/|$)", link):
            continue
        path, _, anchor = link.partition("#")
        target = (document.parent / path).resolve() if path else document
        assert target.is_relative_to(ROOT), link
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


def test_every_document_is_linked() -> None:
    linked = {
        (document.parent / link.partition("#")[0]).resolve()
        for document in DOCUMENTS
        for link in re.findall(r"\]\(([^):\s]+)\)", prose(document))
    }
    assert {path for path in DOCUMENTS if path.parent != ROOT} <= linked


@pytest.mark.slow
def test_the_site_has_every_page_and_needs_no_network() -> None:
    subprocess.run([sys.executable, "scripts/site_pages.py"], cwd=ROOT, check=True)
    build = [sys.executable, "-m", "zensical", "build", "--clean", "--strict"]
    subprocess.run(build, cwd=ROOT, check=True)
    menu = (ROOT / "mkdocs.yml").read_text()
    for document in DOCUMENTS:
        assert f" {str(document.relative_to(ROOT)).removeprefix('docs/')}\n" in menu
    pages = {*ROOT.glob("site/**/*.html")} - {*ROOT.glob("site/source/**/*.html")}
    assert len(pages) == len(DOCUMENTS) + 1  # and 404.html
    for page in pages:
        assert not re.findall(r'(?:src|<link [^>]*href)="(?:https?:)?//[^"]+', page.read_text())
