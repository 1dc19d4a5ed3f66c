"""The documents say what the code does."""

from __future__ import annotations

import re
import subprocess
from collections import Counter
from pathlib import Path

import generated
import pytest

ROOT = Path(__file__).resolve().parent.parent.parent
DOCUMENTS = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").glob("*.md"))]


@pytest.mark.slow
@pytest.mark.parametrize("document", generated.PARTS)
def test_generated_parts_are_current(document: str) -> None:
    text = (ROOT / document).read_text(encoding="utf-8")
    assert generated.rewritten(text, document) == text, "run: make docs"


def test_a_part_whose_markers_are_gone_is_told() -> None:
    with pytest.raises(ValueError, match="<!-- states -->"):
        generated.rewritten("nothing here", "docs/architecture.md")


def test_every_make_target_that_is_named_exists() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z0-9-]+):", makefile, re.MULTILINE))
    for document in ("README.md", "CONTRIBUTING.md", ".ci/run"):
        text = (ROOT / document).read_text(encoding="utf-8")
        named = set(re.findall(r"(?:`|^|step |retried )make ([a-z0-9-]+)", text, re.MULTILINE))
        assert named, document
        assert named <= targets, document


def test_make_alone_lists_every_target() -> None:
    listed = subprocess.run(["make", "-C", ROOT], check=True, capture_output=True, text=True).stdout
    for target in ("setup", "demo", "test", "lint"):
        assert f"make {target} " in listed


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


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_every_link_leads_somewhere(document: Path) -> None:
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
    assert {path for path in DOCUMENTS if path.parent.name == "docs"} <= linked
