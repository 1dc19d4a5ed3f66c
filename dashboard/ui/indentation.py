"""Keeps the templates' line breaks and indentation out of the pages."""

import re
from collections.abc import Iterator
from typing import Final

from jinja2.ext import Extension
from jinja2.lexer import TOKEN_DATA, Token, TokenStream

_PREFORMATTED_TAG_PATTERN: Final = re.compile(r"(</?(?:pre|textarea)\b)")
_WHITESPACE_RUN_PATTERN: Final = re.compile(r"[ \n]+")


class WhitespaceCollapsingExtension(Extension):
    """Turns each run of whitespace in a template's own text into one space, as a browser would.

    It runs once, when the template is compiled. Values and preformatted text stay as they are.
    """

    def filter_stream(self, stream: TokenStream) -> Iterator[Token]:
        """Yield the template's tokens, with its text collapsed."""
        # Leave templates other than HTML alone: they are code samples, whose whitespace matters.
        if not (stream.name or "").endswith(".html"):
            yield from stream
            return
        is_preformatted = False
        for token in stream:
            if token.type != TOKEN_DATA:
                yield token
                continue
            parts = []
            for part in _PREFORMATTED_TAG_PATTERN.split(token.value):
                if _PREFORMATTED_TAG_PATTERN.fullmatch(part):
                    is_preformatted = not part.startswith("</")
                text = part if is_preformatted else _WHITESPACE_RUN_PATTERN.sub(" ", part)
                parts.append(text)
            yield token._replace(value="".join(parts))
