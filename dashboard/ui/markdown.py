"""Renders Markdown descriptions safely: raw HTML is escaped, and images are disabled."""

from functools import cache
from typing import TYPE_CHECKING, Final

from markupsafe import Markup

from fencepost.text import escape_multiline_text

if TYPE_CHECKING:
    from markdown_it import MarkdownIt

_ALLOWED_LINK_SCHEMES: Final = ("https://", "http://", "mailto:")


@cache
def _markdown_parser() -> MarkdownIt:
    from markdown_it import MarkdownIt  # noqa: PLC0415 - few pages need it

    parser = MarkdownIt("js-default").disable("image")
    parser.validateLink = lambda url: url.lower().startswith(_ALLOWED_LINK_SCHEMES)  # type: ignore[method-assign]
    return parser


def as_html(text: object) -> Markup:
    """Render a description. Links open in a new tab, because the portal may be in a frame."""
    parser = _markdown_parser()
    tokens = parser.parse(escape_multiline_text(str(text)))
    for token in tokens:
        # Drop the alignment of table columns, because the CSP forbids inline styles.
        token.attrs.pop("style", None)
        if token.type in {"heading_open", "heading_close"}:
            token.tag = "p"
            token.attrs = {"class": "heading"} if token.nesting > 0 else {}
        for link in (child for child in token.children or () if child.type == "link_open"):
            link.attrs |= {"target": "_blank", "rel": "noopener noreferrer"}
    return Markup(parser.renderer.render(tokens, parser.options, {}))  # noqa: S704 - HTML is escaped


def as_plain_text(text: str) -> str:
    """Return a description as plain text, for a list or a menu."""
    if not any(mark in text for mark in "*_`[#&\\>"):
        return text
    parts: list[str] = []
    for block in _markdown_parser().parse(text):
        for span in block.children or ():
            is_line_break = span.type == "softbreak"
            parts.append(" " if is_line_break else span.content)
        parts.append(" ")
    return " ".join("".join(parts).split())
