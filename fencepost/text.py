"""Text from outside, made safe to show: nothing in it drives a terminal or turns its direction."""

from __future__ import annotations

import re
import unicodedata
from datetime import UTC, datetime
from typing import Final

from fencepost.errors import InvalidInputError

# Control characters, line and paragraph separators, direction controls and lone surrogates.
_UNSAFE: Final = re.compile(
    "[\x00-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff]"
)
_UNSAFE_BUT_LINES: Final = re.compile(f"(?![\t\n\r]){_UNSAFE.pattern}")
_SHORT: Final = {"\t": r"\t", "\n": r"\n", "\r": r"\r"}


def one_line(text: str) -> str:
    r"""Escape what is unsafe to show, line ends included: ``\n``, ``\u001b``, ``\u202e``.

    Everything else stays, such as accents, right-to-left scripts, joined emoji and wide spaces. In
    a JSON string the escapes mean the characters that they replace.
    """
    return text if text.isprintable() else _UNSAFE.sub(_escape, text)


def keep_lines(text: str) -> str:
    """Escape what is unsafe to show, but not tabs and line ends."""
    return text if text.isprintable() else _UNSAFE_BUT_LINES.sub(_escape, text)


def _escape(match: re.Match[str]) -> str:
    return _SHORT.get(match[0]) or f"\\u{ord(match[0]):04x}"


_ANY_URL: Final = re.compile(r"([^:/?#]+:)?(?://([^/?#]*))?([^?#]*)(.*)", re.DOTALL)
"""Scheme, authority, path and the rest: RFC 3986 appendix B."""


def mask_path(path: str) -> str:
    """Hide every segment of a path that may be a token: better one too many."""
    return "/".join("***" if _may_be_token(segment) else segment for segment in path.split("/"))


def mask_url(text: str) -> str:
    """Hide what may be secret in a URL from outside, be it relative, or none at all."""
    parts: tuple[str, str, str, str] = _ANY_URL.findall(text)[0]
    scheme, authority, path, more = parts
    host = authority.rpartition("@")[2]
    return scheme + ("//" + host if host else "") + mask_path(path) + ("?***" if more else "")


def _may_be_token(segment: str) -> bool:
    words = re.split(r"[-_.]", segment)
    has_digit = any(letter.isdigit() for letter in segment)
    mixes_case = segment.lower() != segment != segment.upper()
    longest = max(map(len, words))
    return (
        (len(segment) >= 8 and has_digit)  # noqa: PLR2004 - shorter ones are v2, 2026, order2
        or (len(segment) >= 12 and mixes_case)  # noqa: PLR2004
        or longest >= 20  # noqa: PLR2004 - no word of a language
        or bool(set(segment) & set("%=:;,@!$&'()*+~"))
    )


# One line of text that a person wrote: a name, a reason.

LONGEST_REASON: Final = 300

_REORDERING: Final = frozenset("\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069")
"""Unicode's bidirectional controls: with them a text reads as something that it is not."""


def check_line(value: object, *, field: str, longest: int) -> str:
    """Accept a line, with every run of white space turned into one space.

    Args:
        value: what was given.
        field: what the user calls it.
        longest: in characters.

    Raises:
        InvalidInputError: it is empty, too long, or has control characters in it.
    """
    if not isinstance(value, str):
        raise InvalidInputError(field, f"{field} must be text")
    line = " ".join(value.split())
    # Cc: control, Cs: half of a surrogate pair, which PostgreSQL cannot store.
    if _REORDERING & set(line) or {"Cc", "Cs"} & set(map(unicodedata.category, line)):
        raise InvalidInputError(field, f"{field} must not contain control characters")
    if not line:
        raise InvalidInputError(field, f"{field} must not be empty")
    if len(line) > longest:
        raise InvalidInputError(field, f"{field} must be at most {longest} characters long")
    return line


# How moments are written for people: one form for pages, commands and messages.


def format_moment(moment: datetime) -> str:
    """Write ``2026-11-30 16:53:20.123Z``: RFC 3339 with a space, in UTC, to the millisecond.

    Args:
        moment: aware.
    """
    text = moment.astimezone(UTC).isoformat(sep=" ", timespec="milliseconds")
    return text.replace("+00:00", "Z")
