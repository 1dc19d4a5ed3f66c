"""One attempt in full: what was sent, what came back, and how long each step took."""

from __future__ import annotations

import codecs
import hashlib
import html
import json
import re
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from types import MappingProxyType
from typing import Final

from fencepost import events
from fencepost.deliveries.models import Delivery, Event, Subscription, TrailRow
from fencepost.deliveries.states import Fact, State
from fencepost.store.timelines import Response
from fencepost.subscriptions import signing
from fencepost.subscriptions.spec import MASK
from fencepost.text import keep_lines, one_line

_OUTCOMES: Final = frozenset({State.DELIVERED, Fact.FAILED, Fact.LEASE_EXPIRED})
_STEPS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "dns_ms": "Name look-up",
        "connect_ms": "Connect",
        "tls_ms": "TLS",
        "first_byte_ms": "First byte",
    }
)


@dataclass(frozen=True, slots=True)
class Step:
    """A step of a request, and how long it took."""

    name: str
    label: str
    ms: float


@dataclass(frozen=True, slots=True)
class Exchange:
    """One attempt.

    Attributes:
        number: of the attempt.
        sent: its ATTEMPTED row.
        outcome: the row that says how it ended; None while it is open.
        after: the row that says what followed.
        steps: of the request, as far as the transport knew them.
        ip: the address that was called.
        headers: of the request, with what is secret masked.
        body: of the answer, as far as it was kept and may be seen.
        response: the answer itself; likewise.
    """

    number: int
    sent: TrailRow
    outcome: TrailRow | None
    after: TrailRow | None
    steps: tuple[Step, ...]
    ip: str | None
    headers: tuple[tuple[str, str], ...]
    response: Response | None
    body: Content | None

    @property
    def url(self) -> str:
        """Where it went, masked as in its row."""
        return str((self.sent.detail or {}).get("url") or "")


def read_exchange(
    rows: Sequence[TrailRow],
    number: int,
    *,
    delivery: Delivery,
    event: Event,
    subscription: Subscription,
    response: Response | None,
) -> Exchange:
    """Put together what is known of one attempt.

    Args:
        rows: of the attempt, from its claim on.
        number: of the attempt.
        delivery: whose it is.
        event: what was sent.
        subscription: where it went, as it is set now.
        response: the answer; None where it was not kept, or may not be seen.
    """
    place = next(index for index, row in enumerate(rows) if row.state == State.ATTEMPTED)
    sent, rest = rows[place], rows[place + 1 :]
    outcome = rest[0] if rest and rest[0].state in _OUTCOMES else None
    after = rest[1] if len(rest) > 1 and outcome and outcome.state != State.DELIVERED else None
    detail = (outcome.detail if outcome else None) or {}
    return Exchange(
        number=number,
        sent=sent,
        outcome=outcome,
        after=after,
        steps=tuple(_steps(detail)),
        ip=str(detail["ip"]) if detail.get("ip") else None,
        headers=tuple(_headers(sent, number, delivery, event, subscription)),
        response=response,
        body=read_content(response.body, encoding_of(response)) if response else None,
    )


def encoding_of(response: Response) -> Encoding:
    """Return what the headers of an answer say about its body."""

    def header(name: str) -> str:
        return ", ".join(value for key, value in response.headers if key.lower() == name)

    return Encoding(header("content-type"), header("content-encoding"), response.is_truncated)


def _steps(detail: Mapping[str, object]) -> Iterator[Step]:
    for name, label in _STEPS.items():
        ms = detail.get(name)
        if isinstance(ms, int | float):
            yield Step(name, label, ms)


def _headers(
    sent: TrailRow, number: int, delivery: Delivery, event: Event, subscription: Subscription
) -> Iterator[tuple[str, str]]:
    """Rebuild the request's headers; signatures and custom values are not for showing."""
    yield "Content-Type", event.content_type
    yield "Content-Length", str(event.payload_bytes)
    yield "webhook-id", str(event.id)
    yield "webhook-timestamp", str(int(sent.created_at.timestamp()))
    yield signing.header_name(subscription.signature_scheme, subscription.signature_header), MASK
    yield "Fencepost-Delivery", str(delivery.id)
    yield "Fencepost-Attempt", str(number)
    yield "Fencepost-Token", str(sent.fencing_token)
    yield "Fencepost-Event-Type", delivery.event_type
    if event.traceparent and events.HEADER not in map(str.lower, subscription.header_names):
        yield events.HEADER, events.carry_on(event.traceparent, delivery.id, number)
    for name in subscription.header_names:
        yield name, MASK


def headers_to_copy(delivery: Delivery, event: Event, number: int) -> list[tuple[str, str]]:
    """Give the headers that a request sent by hand has besides the signed ones."""
    return [
        ("Content-Type", event.content_type),
        ("Fencepost-Delivery", str(delivery.id)),
        ("Fencepost-Attempt", str(number)),
        ("Fencepost-Event-Type", delivery.event_type),
    ]


# The text in a body, decoded as its headers say, or as a browser would without them.

MOST_UNPACKED: Final = 256 * 1024
"""Bytes that are taken out of a compressed body."""
_FORMS: Final = {"gzip": (31,), "x-gzip": (31,), "deflate": (15, -15)}
"""What zlib calls them. Some servers send deflate without the header that RFC 9110 wants."""

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark it begins with
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_CHARSET: Final = re.compile(r"charset\s*=\s*[\"']?([\w.:-]+)", re.ASCII | re.IGNORECASE)
_DECLARED: Final = re.compile(
    rb"(?:charset|encoding)\s*=\s*[\"']?([\w.:-]+)", re.ASCII | re.IGNORECASE
)
_DECLARED_WITHIN: Final = 1024
_TEXTUAL: Final = re.compile(r"\A\s*(?:\Z|text/)|json|xml|javascript|urlencoded", re.IGNORECASE)
_SUPERSETS: Final = {
    "ascii": "cp1252", "iso8859-1": "cp1252", "shift_jis": "cp932", "gb2312": "gb18030",
    "gbk": "gb18030", "euc_kr": "cp949",
}  # fmt: skip
"""What is sent under these names, and what browsers read it as (encoding.spec.whatwg.org)."""
_NOT_OF_THE_WEB: Final = frozenset(
    {"idna", "punycode", "raw-unicode-escape", "unicode-escape", "utf-7"}
)
_LONGEST_CHARACTER: Final = 4
_CONTROLS: Final = re.compile("[\x00-\x06\x0e-\x1a\x1c-\x1f\x7f]")
_MOST_CONTROLS: Final = 0.1


@dataclass(frozen=True, slots=True)
class Encoding:
    """What is known about the bytes of a body.

    Attributes:
        content_type: the header, which may name a charset; empty where there is none.
        coding: the header Content-Encoding; several codings in the order they were applied.
        is_cut: the bytes are only the beginning of the body.
    """

    content_type: str = ""
    coding: str = ""
    is_cut: bool = False


@dataclass(frozen=True, slots=True)
class Decoded:
    """A body as it can be read.

    Attributes:
        data: decompressed where that was possible.
        is_unpacked: it was.
        is_cut: there is more in it than was decompressed.
        text: without a byte order mark; None for binary data.
        charset: the encoding of the text.
    """

    data: bytes
    is_unpacked: bool
    is_cut: bool
    text: str | None
    charset: str | None


def decode(data: bytes, encoding: Encoding) -> Decoded:
    """Decompress a body and read it as text, as far as either is possible."""
    plain, is_cut = _unpack(data, encoding.coding.strip().lower())
    text, charset = _read(plain, encoding.content_type, is_cut=encoding.is_cut or is_cut)
    return Decoded(plain, plain is not data, is_cut, text, charset)


def _unpack(data: bytes, coding: str) -> tuple[bytes, bool]:
    """Decompress what came of a body, and tell whether there is more; else return it as it is."""
    for form in _FORMS.get(coding, ()):
        unpacking = zlib.decompressobj(form)
        try:
            plain = unpacking.decompress(data, MOST_UNPACKED)
        except zlib.error:
            continue
        if plain:
            return plain, bool(unpacking.unconsumed_tail or unpacking.unused_data)
    return data, False


def _read(data: bytes, content_type: str, *, is_cut: bool) -> tuple[str, str] | tuple[None, None]:
    for charset in _charsets(data, content_type):
        text = _try(data, charset, is_cut=is_cut)
        if text is not None:
            is_text = len(_CONTROLS.findall(text)) <= _MOST_CONTROLS * len(text)
            return (text, charset) if is_text else (None, None)
    if _TEXTUAL.search(content_type):
        text = _try(data, "cp1252", is_cut=False)
        if text is not None and not _CONTROLS.search(text):
            return text, "windows-1252"
    return None, None


def _charsets(data: bytes, content_type: str) -> Iterator[str]:
    """Find the encodings to try, the likeliest first."""
    yield from (charset for mark, charset in _MARKS if data.startswith(mark))
    if header := _CHARSET.search(content_type):
        yield header[1]
    yield "utf-8"
    if declared := _DECLARED.search(data[:_DECLARED_WITHIN]):  # in HTML or XML
        yield declared[1].decode("ascii", "replace")


def _try(data: bytes, charset: str, *, is_cut: bool) -> str | None:
    try:
        name = codecs.lookup(charset).name
        if name in _NOT_OF_THE_WEB:
            return None
        return data.decode(_SUPERSETS.get(name, name))
    except UnicodeDecodeError as error:
        if is_cut and 0 < len(data) - error.start < _LONGEST_CHARACTER:
            return _try(data[: error.start], charset, is_cut=False)
        return None
    except (LookupError, ValueError):  # unknown, or no encoding of text
        return None


# Bodies as a page shows them: text where they are text, hex where they are not.

_MOST_HEX: Final = 4096
_LINE: Final = 16
_PRINTABLE: Final = range(0x20, 0x7F)
_MOST_QUOTED: Final = 160
_TITLE: Final = re.compile(r"<title[^>]*>(.*?)</title>", re.IGNORECASE | re.DOTALL)

_JSON: Final = json.JSONDecoder(parse_int=str, parse_float=str)  # numbers of any size pass
_JSON_PARTS: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|[][{},:]|[^][{},:"\s]+')
_OPENING: Final = frozenset("[{")
_CLOSING: Final = frozenset("]}")
_MOST_NESTED: Final = 64
_UNKNOWN: Final = Encoding()


@dataclass(frozen=True, slots=True)
class Content:
    """A body, ready to be looked at.

    Attributes:
        size: in bytes, as it came.
        sha256: of the same bytes, in hex.
        text: what the bytes say; None for binary data.
        pretty: JSON text with other white space between its tokens; None where there is no need.
        hex: a dump of the beginning; None for text.
        is_cut: what is shown stops before the end.
        coding: what it was compressed with; empty for nothing.
        is_unpacked: it was decompressed, and what is shown is the content.
        charset: the encoding of the text, unless it is UTF-8.
        is_exact: the bytes of the text as a page shows it, in UTF-8, are those that came.
    """

    size: int
    sha256: str
    text: str | None
    pretty: str | None
    hex: str | None
    is_cut: bool
    coding: str
    is_unpacked: bool
    charset: str | None
    is_exact: bool

    @property
    def fits_a_command(self) -> bool:
        """Whether a page can hand it to a shell unchanged: HTML turns a carriage return around."""
        return self.is_exact and "\r" not in (self.text or "")


def read_content(data: bytes, encoding: Encoding = _UNKNOWN) -> Content:
    """Prepare a body for a page; ``data`` is what came."""
    found = decode(data, encoding)
    text = found.text
    return Content(
        size=len(data),
        sha256=hashlib.sha256(data).hexdigest(),
        text=text,
        pretty=None if text is None else _indent(text),
        hex=None if text is not None else "\n".join(_dump(found.data[:_MOST_HEX])),
        is_cut=found.is_cut or (text is None and len(found.data) > _MOST_HEX),
        coding=encoding.coding,
        is_unpacked=found.is_unpacked,
        charset=None if found.charset in {"utf-8", "utf-8-sig"} else found.charset,
        is_exact=text is not None and text == keep_lines(text) and text.encode() == data,
    )


def quote(data: bytes, encoding: Encoding = _UNKNOWN) -> str | None:
    """Return the first words of an answer in one line, of an HTML page its title; None: binary."""
    text = decode(data, encoding).text
    if text is None:
        return None
    if text.lstrip().startswith("<"):
        title = _TITLE.search(text)
        text = html.unescape(title[1]) if title else ""
    words = one_line(" ".join(text.split()))
    return words if len(words) <= _MOST_QUOTED else f"{words[:_MOST_QUOTED]}…"


def _indent(text: str) -> str | None:
    """Indent JSON. Only white space changes: strings, numbers and repeated keys stay as written."""
    try:
        _JSON.decode(text)
    except (ValueError, RecursionError):
        return None
    pieces, depth = [], 0
    for before, part in pairwise(["", *_JSON_PARTS.findall(text)]):
        depth -= part in _CLOSING
        if before == "," or (before in _OPENING) != (part in _CLOSING):
            pieces.append(f"\n{'  ' * depth}")
        pieces.append(": " if part == ":" else part)
        depth += part in _OPENING
        if depth > _MOST_NESTED:
            return None
    shown = "".join(pieces)
    return shown if "\n" in shown and shown != text.strip() else None


def _dump(data: bytes) -> Iterator[str]:
    """Write lines of an offset, sixteen bytes and what is printable of them."""
    for at in range(0, len(data), _LINE):
        line = data[at : at + _LINE]
        pairs = " ".join(f"{byte:02x}" for byte in line)
        shown = "".join(chr(byte) if byte in _PRINTABLE else "." for byte in line)
        yield f"{at:08x}  {pairs:<{3 * _LINE - 1}}  {shown}"
