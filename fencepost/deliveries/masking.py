"""Masks a request's credentials in an answer that repeats them, as debug pages do.

A credential is found in any letter case, escaped as in JSON, a URL or HTML, and in pieces.
"""

import base64
import html
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from typing import Final
from urllib.parse import unquote, urlsplit

from fencepost.deliveries.compression import compress_body, decompress_body
from fencepost.models import MAX_STORED_RESPONSE_BYTES, AttemptResult
from fencepost.text import is_secret_segment

_MASK: Final = b"***"
_PIECE_LENGTH: Final = 8
"""Any run of this many bytes of a credential is masked. A shorter one is masked only as a word."""
_MIN_CREDENTIAL_LENGTH: Final = 3
_STUB_LENGTH: Final = 4
"""The start of a credential is masked from this length on, if the text is cut off after it."""
_MAX_ESCAPING_DEPTH: Final = 3  # such as a URL in JSON in HTML
_MAX_SEARCHED_HEADER_BYTES: Final = 8 * 1024
"""Later values are masked whole, so that a receiver cannot keep the sending thread busy."""
_UNREADABLE_CODINGS: Final = frozenset({"br", "compress", "x-compress", "zstd"})

_CREDENTIAL_NAME_PATTERN: Final = re.compile(
    r"auth|bearer|code|cred|jwt|key|pass|pin\b|pw|secret|session|sig|token", re.IGNORECASE
)
_HARMLESS_VALUE_PATTERN: Final = re.compile(
    r"true|false|null|none|production|development|no-cache|no-store|\d{4}-\d\d-\d\d"
    r"|(application|text)/[a-z.+-]+(; ?charset=[\w-]+)?",
    re.IGNORECASE,
)
_AUTH_SCHEME_PATTERN: Final = re.compile(r"\A(?:api-?key|basic|bearer|token) +", re.IGNORECASE)
_PARAMETER_PATTERN: Final = re.compile(r'([\w-]+)="?([^\s",;&]+)')

# NUL counts as an escape of nothing, which makes ASCII readable in UTF-16 and UTF-32.
_ESCAPE_PATTERN: Final = re.compile(
    rb"%[0-9a-fA-F]{2}|\\(?:[uU][0-9a-fA-F]{4}|[xX][0-9a-fA-F]{2}|[^\w\0]|[nrt])|&#?\w{2,8};|\0\0*"
)
_ELLIPSIS: Final = "…".encode()
_ELLIPSIS_PATTERN: Final = re.compile(rb"\.{3,}|" + _ELLIPSIS)
_UNFINISHED_ESCAPE_PATTERN: Final = re.compile(rb"(?:%\w?|\\+(?:[ux]\w{0,3})?|&#?\w{0,8})?\Z")
_MAX_ESCAPE_LENGTH: Final = 10

Span = tuple[int, int]


# Which parts of a request are credentials


def credentials_in_request(url: str, headers: Iterable[tuple[str, str]] = ()) -> list[str]:
    """Return the possible credentials in a URL and in custom headers."""
    parts = urlsplit(url)
    found = [segment for segment in parts.path.split("/") if is_secret_segment(segment)]
    if parts.username is not None:
        login = unquote(f"{parts.username}:{parts.password or ''}")
        found += credentials_in_basic_login(base64.b64encode(login.encode()).decode())
    for parameter in parts.query.split("&"):
        name, equals, value = parameter.partition("=")
        found += _credentials_in_field(name, value if equals else name)
    for name, value in headers:
        found += _credentials_in_field(name, value)
    return found


def credentials_in_basic_login(encoded: str) -> list[str]:
    """Return ``user:password`` in base64, and the secret parts of it."""
    with suppress(ValueError):
        login = base64.b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
        user, _, password = _decode_login(login).partition(":")
        # Many APIs take their key as the user, with an empty or a dummy password.
        is_user_secret = len(password) < _MIN_CREDENTIAL_LENGTH or _looks_like_key(user)
        return [encoded, password, user] if is_user_secret else [encoded, password]
    return [encoded]


def _looks_like_key(user: str) -> bool:
    has_digit = any(letter.isdigit() for letter in user)
    mixes_case = user.lower() != user != user.upper()
    longest_word = max(map(len, re.split(r"[-_.]", user)))
    return (
        (len(user) >= 8 and has_digit)  # noqa: PLR2004 - allows shop2
        or (len(user) >= 12 and mixes_case)  # noqa: PLR2004
        or longest_word >= 20  # noqa: PLR2004 - too long for a real word
        or bool(set(user) & set("%=:;,@!$&'()*+~"))
    )


def _decode_login(login: bytes) -> str:
    try:
        return login.decode()
    except UnicodeDecodeError:
        return login.decode("latin-1")


def _credentials_in_field(name: str, value: str) -> Iterator[str]:
    """Yield the credentials in a header or query parameter. A short one needs a telling name."""
    token = _AUTH_SCHEME_PATTERN.sub("", value)
    if value.lower().startswith("basic "):
        yield from credentials_in_basic_login(token)
    elif token != value:
        yield token
    elif _HARMLESS_VALUE_PATTERN.fullmatch(value):
        return
    elif _CREDENTIAL_NAME_PATTERN.search(name):
        yield value
        yield value.rpartition(" ")[2]  # without a scheme that we do not know
        yield value.rpartition(":")[2]  # without a user
    elif len(value) >= _PIECE_LENGTH:
        yield value
    for inner_name, inner_value in _PARAMETER_PATTERN.findall(token):
        if _CREDENTIAL_NAME_PATTERN.search(inner_name):
            yield inner_value


# Finding them in an answer


class CredentialMask:
    """Replaces credentials with ``***``."""

    def __init__(self, credentials: Iterable[str]) -> None:
        forms = {
            _fold(form)
            for credential in credentials
            for form in _plain_and_unescaped(credential.encode(errors="replace"))
            if len(form) >= _MIN_CREDENTIAL_LENGTH
        }
        self._forms: Final = forms
        self._words: Final = [form for form in forms if len(form) < _PIECE_LENGTH]
        self._pieces: Final = _runs_of_length(forms, _PIECE_LENGTH)
        self._half_pieces: Final = _runs_of_length(forms, _PIECE_LENGTH // 2)
        self._stubs: Final = {
            form[:length] for form in forms for length in range(_STUB_LENGTH, _PIECE_LENGTH)
        }

    def mask_response(self, reply: AttemptResult) -> AttemptResult:
        """Mask a response's headers, and the part of its body that is stored."""
        if not self._forms:
            return reply
        body, is_cut = self._mask_body(reply)
        headers = self.mask_headers(reply.headers)
        return replace(reply, headers=headers, body=body, body_truncated=is_cut)

    def mask_headers(self, headers: tuple[tuple[str, str], ...]) -> tuple[tuple[str, str], ...]:
        """Mask a response's headers, and the names that hold a whole credential."""
        lines = "\n".join(f"{name} {value}" for name, value in headers)
        if len(lines) <= _MAX_SEARCHED_HEADER_BYTES and self.mask_text(lines) == lines:
            return headers
        masked = []
        size = 0
        for name, value in headers:
            size += len(value)
            is_searched = size <= _MAX_SEARCHED_HEADER_BYTES
            masked_value = self.mask_text(value) if is_searched else _MASK.decode()
            masked.append((self._mask_name(name), masked_value))
        return tuple(masked)

    def _mask_name(self, name: str) -> str:
        """Ignore pieces and short words, which may be those of a name such as Content-Encoding."""
        text = _fold(name.encode(errors="replace"))
        has_credential = any(form in text for form in self._forms if len(form) >= _PIECE_LENGTH)
        return self.mask_text(name) if has_credential else name

    def mask_text(self, text: str) -> str:
        """Mask a text, such as an error's description."""
        return self.mask_bytes(text.encode(errors="replace")).decode(errors="replace")

    def mask_bytes(self, data: bytes, *, is_cut: bool = False) -> bytes:
        """Mask bytes. ``is_cut`` says that they may end in the middle of a credential."""
        parts: list[bytes] = []
        position = 0
        for start, end in sorted(self._find(data + _ELLIPSIS if is_cut else data)):
            if start > position or not parts:
                parts += [data[position:start], _MASK]
            position = max(position, end)
        return b"".join([*parts, data[position:]])

    def _mask_body(self, reply: AttemptResult) -> tuple[bytes, bool]:
        """Return the masked body, and whether it is incomplete."""
        codings = [value for name, value in reply.headers if name.lower() == "content-encoding"]
        coding = ",".join(codings).strip().lower()
        if coding in _UNREADABLE_CODINGS or "," in coding:
            return b"", bool(reply.body)
        plain, has_more = decompress_body(reply.body, coding, limit=MAX_STORED_RESPONSE_BYTES + 1)
        is_cut = reply.body_truncated or has_more or len(plain) > MAX_STORED_RESPONSE_BYTES
        masked = self.mask_bytes(plain[:MAX_STORED_RESPONSE_BYTES], is_cut=is_cut)
        return masked if plain is reply.body else compress_body(masked, coding), is_cut

    def _find(self, data: bytes, depth: int = _MAX_ESCAPING_DEPTH) -> list[Span]:
        """Return where the credentials are, as they stand or escaped up to ``depth`` times."""
        text = _fold(data)
        spans = [*self._find_pieces(text), *self._find_words(text), *self._find_stubs(text)]
        unescaped = _unescape(data) if depth else data
        if unescaped != data and (inner_spans := self._find(unescaped, depth - 1)):
            offsets = _offsets_before_unescaping(data)
            spans += [(offsets[start], offsets[end]) for start, end in inner_spans]
        return spans

    def _find_pieces(self, text: bytes) -> Iterator[Span]:
        # Every piece contains a half that starts at a multiple of ``step``, so test those first.
        half = _PIECE_LENGTH // 2
        step = half + 1
        halves = self._half_pieces
        for at in [at for at in range(0, len(text), step) if text[at : at + half] in halves]:
            for start in range(max(0, at - half), at + 1):
                if text[start : start + _PIECE_LENGTH] in self._pieces:
                    yield start, start + _PIECE_LENGTH

    def _find_words(self, text: bytes) -> Iterator[Span]:
        for word in self._words:
            if word in text:
                pattern = rb"(?<![a-z0-9])%s(?![a-z0-9])" % re.escape(word)
                yield from (match.span() for match in re.finditer(pattern, text))

    def _find_stubs(self, text: bytes) -> Iterator[Span]:
        """Find the starts of credentials that we or the receiver have cut off."""
        if b"..." not in text and _ELLIPSIS not in text:
            return
        for ellipsis in _ELLIPSIS_PATTERN.finditer(text):
            cut = ellipsis.start()
            escape = _UNFINISHED_ESCAPE_PATTERN.search(text, max(0, cut - _MAX_ESCAPE_LENGTH), cut)
            for end in {cut, escape.start() if escape else cut}:
                for start in range(max(0, end - _PIECE_LENGTH + 1), end - _STUB_LENGTH + 1):
                    if text[start:end] in self._stubs:
                        yield start, cut


def _runs_of_length(forms: Iterable[bytes], length: int) -> set[bytes]:
    return {form[at : at + length] for form in forms for at in range(len(form) - length + 1)}


def _fold(data: bytes) -> bytes:
    """Ignore the letter case, and that forms write a space as ``+``. The length stays."""
    return data.lower().replace(b"+", b" ")


def _plain_and_unescaped(credential: bytes) -> Iterator[bytes]:
    """Yield a credential as it was sent, and as it reads after each round of unescaping."""
    yield credential
    for _ in range(_MAX_ESCAPING_DEPTH):
        if not _ESCAPE_PATTERN.search(credential):
            return
        credential = _unescape(credential)
        yield credential


def _unescape(data: bytes) -> bytes:
    return _ESCAPE_PATTERN.sub(lambda match: _decode_escape(match[0]), data)


@lru_cache(maxsize=256)
def _decode_escape(written: bytes) -> bytes:
    escape = written.lower()
    if escape.startswith((b"%", b"\\x")):
        return bytes([int(escape[-2:], 16)])
    if escape.startswith(b"\\u"):
        return chr(int(escape[-4:], 16)).encode(errors="replace")
    if escape.startswith(b"&"):
        return html.unescape(written.decode()).encode()
    if escape.startswith(b"\\"):
        return b" " if escape[1:].isalpha() else escape[1:]
    return b""


def _offsets_before_unescaping(data: bytes) -> list[int]:
    """Return the offset in ``data`` of each byte of ``_unescape(data)``, and of its end."""
    offsets: list[int] = []
    position = 0
    for match in _ESCAPE_PATTERN.finditer(data):
        offsets += range(position, match.start())
        offsets += [match.start()] * len(_decode_escape(match[0]))
        position = match.end()
    return [*offsets, *range(position, len(data) + 1)]
