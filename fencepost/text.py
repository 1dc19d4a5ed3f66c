"""Escaping, masking and validation of untrusted text, and shared formats."""

import os
import re
import shlex
import unicodedata
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final
from urllib.parse import quote

from fencepost.errors import InvalidInputError

MAX_AUDIT_REASON_LENGTH: Final = 300
_MAX_EMAIL_LENGTH: Final = 254
_EMAIL_PATTERN: Final = re.compile(
    r"[\w!#$%&'*+/=?^`{|}~-]+(\.[\w!#$%&'*+/=?^`{|}~-]+)*"
    r"@[a-z0-9-]{1,63}(\.[a-z0-9-]{1,63})+",
    re.ASCII,
)

# Control characters, line and paragraph separators, direction controls and lone surrogates.
_UNSAFE_CHARACTER_PATTERN: Final = re.compile(
    "[\x00-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff]"
)
_UNSAFE_NON_WHITESPACE_PATTERN: Final = re.compile(
    f"(?![\t\n\r]){_UNSAFE_CHARACTER_PATTERN.pattern}"
)
_WHITESPACE_ESCAPES: Final = {"\t": r"\t", "\n": r"\n", "\r": r"\r"}
_BIDI_CONTROLS: Final = frozenset("\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069")
"""Unicode's bidirectional controls, which can make text display misleadingly."""
_URL_PARTS_PATTERN: Final = re.compile(r"([^:/?#]+:)?(?://([^/?#]*))?([^?#]*)(.*)", re.DOTALL)
"""Splits any text into a URL's scheme, authority, path and the rest (RFC 3986, appendix B)."""
# fmt: off
_COMMON_PATH_SEGMENTS: Final = frozenset({
    "", "api", "callback", "callbacks", "catch", "demo", "event", "events", "hook", "hooks", "in",
    "inbound", "incoming", "json", "notifications", "notify", "oauth", "oauth2", "practice",
    "receive", "services", "test", "token", "v1", "v2", "v3", "webhook", "webhooks",
})
# fmt: on
"""Any other segment of a URL's path may be a token, since a token can look like a word.

Masked URLs are stored and compared, so a change of this list needs a migration.
"""


def escape_to_one_line(text: str) -> str:
    r"""Escape characters that are unsafe to display, such as ``\n``, ``\u001b`` and ``\u202e``.

    Accents, right-to-left scripts, joined emoji and wide spaces are kept. Escapes are valid JSON.
    """
    return text if text.isprintable() else _UNSAFE_CHARACTER_PATTERN.sub(_escape_character, text)


def escape_multiline_text(text: str) -> str:
    """Like ``escape_to_one_line``, but keep tabs and line breaks."""
    return (
        text if text.isprintable() else _UNSAFE_NON_WHITESPACE_PATTERN.sub(_escape_character, text)
    )


def escape_each_line(text: str) -> str:
    """Escape text for a terminal, where a carriage return could overwrite a line."""
    return escape_multiline_text(text).replace("\r", _WHITESPACE_ESCAPES["\r"])


def _escape_character(match: re.Match[str]) -> str:
    return _WHITESPACE_ESCAPES.get(match[0]) or f"\\u{ord(match[0]):04x}"


def quote_name(name: str) -> str:
    """Return an SQL identifier that is safe to print on one line, between backticks."""
    return _quote(name, '"')


def quote_text(text: str) -> str:
    """Like ``quote_name``, for a string constant."""
    return _quote(text, "'")


def _quote(text: str, mark: str) -> str:
    text = text.replace(mark, 2 * mark)
    escaped = "".join(c if c.isprintable() and c not in "`\\" else f"\\+{ord(c):06X}" for c in text)
    return f"{mark}{text}{mark}" if escaped == text else f"U&{mark}{escaped}{mark}"


def requote(sql: str) -> str:
    """Put SQL that PostgreSQL printed on one line, with its names and strings safe to print."""

    def rewrite(match: re.Match[str]) -> str:
        mark = match[0][0]
        return " " if mark.isspace() else _quote(match[0][1:-1].replace(2 * mark, mark), mark)

    return re.sub(r"""(?:'[^']*')+|(?:"[^"]*")+|\s+""", rewrite, sql)


def quote_for_shell(text: str) -> str:
    """Return one word of a command that we advise, which is safe to print."""
    if escape_to_one_line(text) == text:
        return shlex.quote(text)
    octal = "".join(f"\\{byte:03o}" for byte in os.fsencode(text))
    return f"$'{octal}'"


def mask_url_path(path: str) -> str:
    """Mask every segment of a path but the common words."""
    return "/".join("***" if is_secret_segment(segment) else segment for segment in path.split("/"))


def mask_url(text: str) -> str:
    """Mask possible secrets in an untrusted URL, which may be relative or malformed."""
    parts: tuple[str, str, str, str] = _URL_PARTS_PATTERN.findall(text)[0]
    scheme, authority, path, query_and_fragment = parts
    host = authority.rpartition("@")[2]
    masked_authority = "//" + host if host else ""
    masked_query = "?***" if query_and_fragment else ""
    return scheme + masked_authority + mask_url_path(path) + masked_query


def is_secret_segment(segment: str) -> bool:
    """Return whether a segment of a URL's path counts as secret."""
    return segment not in _COMMON_PATH_SEGMENTS


def has_control_characters(text: str) -> bool:
    """Return whether text has a character that breaks a line, misleads, or cannot be stored."""
    # The categories are those of controls, surrogates, and separators of lines and paragraphs.
    categories = set(map(unicodedata.category, text))
    return bool(_BIDI_CONTROLS & set(text) or categories & {"Cc", "Cs", "Zl", "Zp"})


def check_single_line_text(value: object, *, field: str, max_length: int) -> str:
    """Validate one line of user input, such as a name or reason, and collapse its whitespace."""
    if not isinstance(value, str):
        raise InvalidInputError(field, f"{field} must be text")
    line = " ".join(value.split())
    if has_control_characters(line):
        raise InvalidInputError(field, f"{field} must not contain control characters")
    if not line:
        raise InvalidInputError(field, f"{field} must not be empty")
    if len(line) > max_length:
        raise InvalidInputError(field, f"{field} must be at most {max_length} characters long")
    return line


def tenant_label(id_: str, name: str | None) -> str:
    """Give a tenant's name and id, as in ``Acme Tools (17)``. Its twin is in conditions.sql."""
    return f"{name} ({id_})" if name and name != id_ else id_


def warn_of_lookalike_tenant(tenant: str | None) -> str | None:
    """Return a warning if a tenant's id has characters that a reader cannot see."""
    if tenant is None:
        return None
    visible = "".join(each for each in tenant if unicodedata.category(each) != "Cf")
    plain = " ".join(unicodedata.normalize("NFC", visible).split())
    if plain == tenant:
        return None
    return (
        f"The tenant {tenant!a} only looks like {plain!a}."
        " Ids are compared exactly, so its events do not reach that tenant's endpoints."
    )


def format_timestamp(moment: datetime) -> str:
    """Format an aware datetime in UTC as ``2026-11-30 16:53:20.123Z`` (RFC 3339 with a space)."""
    text = moment.astimezone(UTC).isoformat(sep=" ", timespec="milliseconds")
    return text.replace("+00:00", "Z")


def format_utc_minute(moment: datetime) -> str:
    """Format an aware datetime for a sentence: ``2026-11-30 16:53 UTC``."""
    return f"{moment.astimezone(UTC):%Y-%m-%d %H:%M} UTC"


def capitalize_first(text: str) -> str:
    """Begin a text with a capital. Unlike ``str.capitalize``, leave the rest as it is."""
    return text[:1].upper() + text[1:]


def quote_tenant_for_url_path(tenant: str) -> str:
    """Quote a tenant's id for a URL's path.

    Browsers and proxies rewrite slashes and dots even when quoted, so such ids go as ``*/HEX``.
    """
    raw = tenant.encode(errors="surrogatepass")
    if "/" in tenant or not tenant.strip("."):
        return f"*/{raw.hex()}"
    return quote(raw, safe="")


def check_email_address(value: object, *, field: str) -> str:
    """Validate a bare e-mail address, and return it with its domain in lower-case ASCII."""
    text = value.strip(" ") if isinstance(value, str) else ""
    local, _, domain = text.rpartition("@")
    with suppress(UnicodeError):
        address = f"{local}@{_domain_to_ascii(domain)}"
        if (
            len(address) <= _MAX_EMAIL_LENGTH
            and _EMAIL_PATTERN.fullmatch(address)
            and "=?" not in local
        ):
            return address
    quoted_value = escape_to_one_line(repr(value))[:80]
    raise InvalidInputError(
        field, f"{field}: {quoted_value} is not one address like ops@example.com"
    )


def _domain_to_ascii(domain: str) -> str:
    """Encode by IDNA 2008. Python's own codec turns ``ß`` into ``ss``, which is another domain."""
    if domain.isascii():
        return domain.lower()
    import idna  # noqa: PLC0415 - producers import this module, and do not need the library

    try:
        return idna.encode(domain, uts46=True).decode()
    except idna.InvalidCodepoint:  # such as an emoji, which some registries allow
        labels = idna.uts46_remap(domain).split(".")
        return ".".join(
            each if each.isascii() else f"xn--{each.encode('punycode').decode()}" for each in labels
        )


def bracket_if_ipv6(host: str) -> str:
    """Return a host as it is written in a URL or before a port."""
    return f"[{host}]" if ":" in host else host


def format_count_with_noun(number: int, singular: str, irregular_plural: str | None = None) -> str:
    """Format a count with its noun: ``1 dead letter``, ``2 dead letters``."""
    plural_form = irregular_plural or singular + "s"
    noun = singular if number == 1 else plural_form
    return f"{number:,} {noun}"


def format_duration(ms: float) -> str:
    """Format a duration: ``380 ms``, ``1 min 38 s``, ``4 h 02 min``. Mirrored in app.js."""
    seconds = ms / 1000
    if seconds < 1:
        return f"{ms:.0f} ms"
    if seconds < 60:  # noqa: PLR2004 - seconds in a minute
        return f"{seconds:.2f}".rstrip("0").rstrip(".") + " s"
    minutes, second = divmod(round(seconds), 60)
    hours, minute = divmod(minutes, 60)
    days, hour = divmod(hours, 24)
    if days:
        return f"{days} d {hour:02d} h"
    if hours:
        return f"{hours} h {minute:02d} min"
    return f"{minute} min {second:02d} s" if second else f"{minute} min"
