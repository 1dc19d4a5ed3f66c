"""Copies the manual to build/manual, from where Zensical builds the site: ``make site``.

The Markdown is written for the repository. So this adds the pages at its top, and one for each
source file that is linked, and points the links at them.
"""

import os
import re
import shutil
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
PAGES: Final = ROOT / "build/manual"
_LINK: Final = re.compile(r"(?<=\]\()[^)#:\s]+(?=[)#])")
_PICTURE: Final = re.compile(r"!\[.*\]\((.+\.png)\)")
_DIAGRAM: Final = re.compile(r"```mermaid\nstateDiagram.*?```", re.DOTALL)


def _destination(path: Path) -> Path:
    """Return where a file of the repository goes."""
    name = path.relative_to(ROOT).as_posix()
    if name.startswith("docs/") or path.suffix == ".md":
        return PAGES / name.removeprefix("docs/")
    return PAGES / f"source/{name}.md"


def _listing(path: Path) -> str:
    """Return a page that shows a source file, or names those of a folder."""
    head = f"---\nsearch: {{exclude: true}}\n---\n\n# `{path.relative_to(ROOT)}`\n\n"
    if path.is_file():
        return f"{head}`````{path.suffix[1:]}\n{path.read_text('utf-8')}\n`````\n"
    names = (f"- `{each.name}`\n" for each in sorted(path.iterdir()) if each.is_file())
    return f"{head}In your clone, this folder has:\n\n{''.join(names)}"


def _as_table(diagram: re.Match[str]) -> str:
    """Return a state diagram as a table, since the theme would load Mermaid from the network."""
    rows = re.findall(r"(\w*) --> (\w+): (.+)", diagram[0])
    return "| From | To | Cause |\n|---|---|---|" + "".join(f"\n| {' | '.join(r)} |" for r in rows)


def _copy(page: Path) -> None:
    def rewrite_link(link: re.Match[str]) -> str:
        if not (path := (page.parent / link[0]).resolve()).exists():
            return link[0]
        if (destination := _destination(path)).is_relative_to(PAGES / "source"):
            destination.parent.mkdir(parents=True, exist_ok=True)
            destination.write_text(_listing(path), "utf-8")
        return os.path.relpath(destination, _destination(page).parent)

    text = _DIAGRAM.sub(_as_table, _LINK.sub(rewrite_link, page.read_text("utf-8")))
    text = _PICTURE.sub(r"[\g<0>](\1)", text)  # a tap shows it at full size
    _destination(page).write_text(text, "utf-8")


def main() -> None:
    """Replace the copy."""
    shutil.rmtree(PAGES, ignore_errors=True)
    shutil.copytree(ROOT / "docs", PAGES)
    for page in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")):
        _copy(page)


if __name__ == "__main__":
    main()
