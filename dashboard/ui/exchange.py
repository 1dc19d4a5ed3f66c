"""The request and response of one attempt, with bodies decoded for display."""

import codecs
import hashlib
import html
import json
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import pairwise
from typing import Any, Final

from fencepost import traces
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.runtime import process_services
from fencepost.deliveries.compression import decompress_body
from fencepost.deliveries.filters import AuditLogFilter
from fencepost.deliveries.states import Fact, State
from fencepost.errors import KeyUnavailableError, UndecryptableError
from fencepost.models import Delivery, Event, Subscription, TrailRow
from fencepost.operations.audit import list_audit_entries
from fencepost.operations.header_parts import read_header_parts
from fencepost.store.history.timelines import StoredResponse
from fencepost.store.sending.bodies import read_transformed_body
from fencepost.store.statistics.endpoints import read_subscription_health
from fencepost.subscriptions.credentials import CREDENTIAL_MASK
from fencepost.subscriptions.request import Signing, build_request_headers
from fencepost.text import escape_multiline_text, escape_to_one_line

_ATTEMPT_END_STATES: Final = frozenset({State.DELIVERED, Fact.FAILED, Fact.LEASE_EXPIRED})
_REQUEST_PHASE_LABELS: Final[Mapping[str, str]] = {
    "dns_ms": "DNS lookup",
    "connect_ms": "Connect",
    "tls_ms": "TLS",
    "first_byte_ms": "First byte",
}
_HEADER_FIELDS_WHEN_UNKNOWN: Final[Mapping[str, Any]] = {
    "header_names": (),
    "header_templates": (),
    "oauth2": None,
}
"""Fields that add headers. After an edit, an earlier request is shown without those."""

MAX_DECOMPRESSED_BYTES: Final = 256 * 1024

_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # must precede UTF-16 LE, whose BOM is a prefix of this BOM
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_CONTENT_TYPE_CHARSET_PATTERN: Final = re.compile(
    r"charset\s*=\s*[\"']?([\w.:-]+)", re.ASCII | re.IGNORECASE
)
_CHARSET_IN_BODY_PATTERN: Final = re.compile(
    rb"(?:charset|encoding)\s*=\s*[\"']?([\w.:-]+)", re.ASCII | re.IGNORECASE
)
_MAX_CHARSET_SNIFF_BYTES: Final = 1024
_TEXT_MEDIA_TYPE_PATTERN: Final = re.compile(
    r"\A\s*(?:\Z|text/)|json|xml|javascript|urlencoded", re.IGNORECASE
)
_CHARSET_SUPERSETS: Final = {
    "ascii": "cp1252", "iso8859-1": "cp1252", "shift_jis": "cp932", "gb2312": "gb18030",
    "gbk": "gb18030", "euc_kr": "cp949",
}  # fmt: skip
"""The superset that browsers decode with when a charset is declared (encoding.spec.whatwg.org)."""
_NON_BROWSER_CHARSETS: Final = frozenset(
    {"idna", "punycode", "raw-unicode-escape", "unicode-escape", "utf-7"}
)
_MAX_BYTES_PER_CHARACTER: Final = 4
_CONTROL_CHAR_PATTERN: Final = re.compile("[\x00-\x06\x0e-\x1a\x1c-\x1f\x7f]")
_MAX_CONTROL_CHAR_RATIO: Final = 0.1
_MAX_HEX_DUMP_BYTES: Final = 4096
_HEX_DUMP_BYTES_PER_LINE: Final = 16
_PRINTABLE_ASCII_RANGE: Final = range(0x20, 0x7F)
_MAX_EXCERPT_CHARS: Final = 160
_HTML_TITLE_PATTERN: Final = re.compile(r"<title[^>]*>(.*?)</title>", re.IGNORECASE | re.DOTALL)

# Leave numbers as text, so that JSON with numbers of any size is accepted.
_JSON_DECODER: Final = json.JSONDecoder(parse_int=str, parse_float=str)
_JSON_TOKEN_PATTERN: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"|[][{},:]|[^][{},:"\s]+')
_OPENING_BRACKETS: Final = frozenset("[{")
_CLOSING_BRACKETS: Final = frozenset("]}")
_MAX_JSON_INDENT_DEPTH: Final = 64


@dataclass(frozen=True, slots=True)
class RequestPhaseTiming:
    """The duration of one phase of a request."""

    name: str
    label: str
    ms: float


@dataclass(frozen=True, slots=True)
class HttpExchange:
    """One attempt's request, response and timings."""

    number: int
    sent: TrailRow  # the trail row ATTEMPTED, written just before the request was sent
    outcome: TrailRow | None  # None while the request is in flight
    after: TrailRow | None  # the row that followed the outcome
    steps: tuple[RequestPhaseTiming, ...]
    ip: str | None
    headers: tuple[tuple[str, str], ...]  # the request's headers, with secrets masked
    changed_since: Sequence[str]  # the subscription's fields that were edited after the attempt
    may_have_changed: bool  # a tenant is told only this of the operators' edits
    response: StoredResponse | None  # None if it was not kept or the user may not see it
    body: DisplayedBody | None

    @property
    def method(self) -> str:
        """The request's HTTP method."""
        return str((self.sent.detail or {}).get("method", "POST"))

    @property
    def url(self) -> str:
        """The masked URL that was called."""
        return str((self.sent.detail or {}).get("url") or "")


def build_http_exchange(
    rows: Sequence[TrailRow],
    number: int,
    *,
    delivery: Delivery,
    event: Event,
    subscription: Subscription,
    response: StoredResponse | None,
) -> HttpExchange:
    """Assemble an attempt from its trail rows, starting at its claim."""
    place = next(index for index, row in enumerate(rows) if row.state == State.ATTEMPTED)
    sent = rows[place]
    rest = rows[place + 1 :]
    outcome = rest[0] if rest and rest[0].state in _ATTEMPT_END_STATES else None
    after = rest[1] if len(rest) > 1 and outcome and outcome.state != State.DELIVERED else None
    detail: Mapping[str, object] = outcome.detail if outcome and outcome.detail else {}
    changed = _read_fields_changed_since(subscription, sent.created_at)
    for name, unknown in _HEADER_FIELDS_WHEN_UNKNOWN.items():
        if name in changed:
            subscription = replace(subscription, **{name: unknown})
    headers = tuple(_rebuild_request_headers(sent, number, delivery, event, subscription))
    body = None
    if response:
        body = prepare_body_for_display(response.body, response_decoding_hints(response))
    return HttpExchange(
        number=number,
        sent=sent,
        outcome=outcome,
        after=after,
        steps=tuple(_request_phase_timings(detail)),
        ip=str(detail["ip"]) if detail.get("ip") else None,
        headers=headers,
        changed_since=sorted({name.replace("header_names", "headers") for name in changed}),
        may_have_changed=bool(ctx.caller.tenant) and _is_updated_since(subscription, sent),
        response=response,
        body=body,
    )


def _is_updated_since(subscription: Subscription, sent: TrailRow) -> bool:
    health = read_subscription_health(ctx.conn, [subscription.id]).get(subscription.id)
    return bool(health and health.changed_at and health.changed_at > sent.created_at)


def _read_fields_changed_since(subscription: Subscription, since: datetime) -> set[str]:
    edits = AuditLogFilter(
        action="subscription.update", target=str(subscription.id), outcome="done", since=since
    )
    return {name for each in list_audit_entries(ctx, edits).rows for name in each.params or ()}


def response_decoding_hints(response: StoredResponse) -> BodyDecodingHints:
    """Return the body encoding that a response's headers declare."""

    def header_value(name: str) -> str:
        return ", ".join(value for key, value in response.headers if key.lower() == name)

    return BodyDecodingHints(
        header_value("content-type"), header_value("content-encoding"), response.is_truncated
    )


def _request_phase_timings(detail: Mapping[str, object]) -> Iterator[RequestPhaseTiming]:
    for name, label in _REQUEST_PHASE_LABELS.items():
        ms = detail.get(name)
        if isinstance(ms, int | float):
            yield RequestPhaseTiming(name, label, ms)


def _rebuild_request_headers(
    sent: TrailRow, number: int, delivery: Delivery, event: Event, subscription: Subscription
) -> Iterator[tuple[str, str]]:
    """Rebuild a request's headers from the subscription as it is now, with secrets masked."""
    _, *other_headers = _build_masked_headers(
        delivery,
        subscription,
        content_type=event.content_type,
        tenant=event.tenant,
        attempt=number,
        token=CREDENTIAL_MASK if sent.fencing_token is None else sent.fencing_token,
        timestamp=int(sent.created_at.timestamp()),
        mask=CREDENTIAL_MASK,
        trace=traces.parse(event.traceparent, event.tracestate),
    )
    with suppress(KeyUnavailableError, UndecryptableError):
        transformed = read_transformed_body(
            current_request_connection(), process_services().keyring, delivery.id
        )
        yield "Content-Type", (transformed or event).content_type
        size = len(transformed.data) if transformed else event.payload_bytes
        yield "Content-Length", str(size)
    yield from other_headers


def _build_masked_headers(
    delivery: Delivery,
    subscription: Subscription,
    *,
    content_type: str,
    tenant: str | None,
    attempt: int,
    token: int | str,
    timestamp: int,
    mask: str,
    trace: traces.Trace | None = None,
) -> Sequence[tuple[str, str]]:
    """Build the headers as a worker does, with ``mask`` in place of what is secret."""
    parts = read_header_parts(ctx, subscription, delivery, tenant=tenant)
    bearer = [("Authorization", f"Bearer {mask}")] if subscription.oauth2 else []
    return build_request_headers(
        subscription,
        process_services().settings.conventions,
        content_type=content_type,
        event_id=str(delivery.event_id),
        event_type=delivery.event_type,
        to_tenant=delivery.tenant is not None,
        delivery_id=delivery.id,
        attempt=attempt,
        token=token,
        signing=Signing(subscription.signature_format, timestamp, mask, parts),
        # Only the deliveries of a subscription for all tenants ("*") have no tenant of their own.
        tenant=None if delivery.tenant else tenant,
        trace=trace,
        custom=[*((name, mask) for name in subscription.header_names), *bearer],
    )


def headers_for_manual_resend(
    delivery: Delivery,
    subscription: Subscription,
    content_type: str,
    tenant: str | None = None,
    attempt: int | None = None,
) -> list[tuple[str, str]]:
    """Return the unsigned headers that repeat an attempt, or make the next, with secrets masked.

    ``tenant`` is the event's tenant.
    """
    headers = _build_masked_headers(
        delivery,
        subscription,
        content_type=content_type,
        tenant=tenant,
        attempt=attempt or delivery.attempt_count + 1,
        token="",
        timestamp=int(time.time()),
        mask="***",
    )
    signed = {"webhook-id", "webhook-timestamp", *subscription.signature_format.header_names}
    return [(name, value) for name, value in headers if value and name not in signed]


# Decoding: follow the headers, or guess as a browser would


@dataclass(frozen=True, slots=True)
class BodyDecodingHints:
    """How a body is encoded."""

    content_type: str = ""  # the Content-Type header, which may name a charset
    coding: str = ""  # the Content-Encoding header
    is_cut: bool = False  # the body is truncated


@dataclass(frozen=True, slots=True)
class DecodedBody:
    """A body after decompression and charset decoding."""

    data: bytes  # the decompressed bytes, or the original bytes if decompression was not possible
    is_unpacked: bool
    is_cut: bool  # only part of the body was decompressed
    text: str | None  # without a BOM; None for binary data
    charset: str | None


def decode_body(data: bytes, encoding: BodyDecodingHints) -> DecodedBody:
    """Decompress a body and read it as text, as far as either is possible."""
    coding = encoding.coding.strip().lower()
    plain, is_cut = decompress_body(data, coding, limit=MAX_DECOMPRESSED_BYTES)
    text, charset = _decode_as_text(plain, encoding.content_type, is_cut=encoding.is_cut or is_cut)
    return DecodedBody(plain, plain is not data, is_cut, text, charset)


def _decode_as_text(
    data: bytes, content_type: str, *, is_cut: bool
) -> tuple[str, str] | tuple[None, None]:
    for charset in _candidate_charsets(data, content_type):
        text = _try_decode_charset(data, charset, is_cut=is_cut)
        if text is not None:
            control_chars = _CONTROL_CHAR_PATTERN.findall(text)
            is_text = len(control_chars) <= _MAX_CONTROL_CHAR_RATIO * len(text)
            return (text, charset) if is_text else (None, None)
    if _TEXT_MEDIA_TYPE_PATTERN.search(content_type):
        text = _try_decode_charset(data, "cp1252", is_cut=False)
        if text is not None and not _CONTROL_CHAR_PATTERN.search(text):
            return text, "windows-1252"
    return None, None


def _candidate_charsets(data: bytes, content_type: str) -> Iterator[str]:
    """Yield the charsets to try, most likely first."""
    yield from (charset for mark, charset in _BYTE_ORDER_MARKS if data.startswith(mark))
    if header := _CONTENT_TYPE_CHARSET_PATTERN.search(content_type):
        yield header[1]
    yield "utf-8"
    # HTML and XML can declare their charset near the start of the body.
    if declared := _CHARSET_IN_BODY_PATTERN.search(data[:_MAX_CHARSET_SNIFF_BYTES]):
        yield declared[1].decode("ascii", "replace")


def _try_decode_charset(data: bytes, charset: str, *, is_cut: bool) -> str | None:
    try:
        name = codecs.lookup(charset).name
        if name in _NON_BROWSER_CHARSETS:
            return None
        return data.decode(_CHARSET_SUPERSETS.get(name, name))
    except UnicodeDecodeError as error:
        if is_cut and 0 < len(data) - error.start < _MAX_BYTES_PER_CHARACTER:
            return _try_decode_charset(data[: error.start], charset, is_cut=False)
        return None
    except LookupError, ValueError:  # the charset is unknown, or is not a text encoding
        return None


# Display: text where possible, otherwise hex

_NO_DECODING_HINTS: Final = BodyDecodingHints()


@dataclass(frozen=True, slots=True)
class DisplayedBody:
    """A body prepared for display. ``size`` and ``sha256`` describe the original bytes."""

    size: int
    sha256: str
    text: str | None  # None for binary data
    pretty: str | None  # indented JSON, if that differs from the text
    hex: str | None  # a hex dump of the start of the body, if it is binary
    is_cut: bool  # only the beginning is shown
    coding: str
    is_unpacked: bool
    charset: str | None  # None for UTF-8
    is_exact: bool  # the displayed text, in UTF-8, equals the original bytes

    @property
    def can_paste_into_shell(self) -> bool:
        """Whether the text can be copied to a shell unchanged. HTML normalizes carriage returns."""
        return self.is_exact and "\r" not in (self.text or "")


def prepare_body_for_display(
    data: bytes, encoding: BodyDecodingHints = _NO_DECODING_HINTS
) -> DisplayedBody:
    """Prepare a body for display."""
    decoded = decode_body(data, encoding)
    text = decoded.text
    hex_dump = None
    if text is None:
        hex_dump = "\n".join(_hex_dump_lines(decoded.data[:_MAX_HEX_DUMP_BYTES]))
    return DisplayedBody(
        size=len(data),
        sha256=hashlib.sha256(data).hexdigest(),
        text=text,
        pretty=None if text is None else _indent_json(text),
        hex=hex_dump,
        is_cut=decoded.is_cut or (text is None and len(decoded.data) > _MAX_HEX_DUMP_BYTES),
        coding=encoding.coding,
        is_unpacked=decoded.is_unpacked,
        charset=None if decoded.charset in {"utf-8", "utf-8-sig"} else decoded.charset,
        is_exact=text is not None and text == escape_multiline_text(text) and text.encode() == data,
    )


def body_excerpt(data: bytes, encoding: BodyDecodingHints = _NO_DECODING_HINTS) -> str | None:
    """Return a one-line excerpt of a body (the title, for HTML), or None if it is binary."""
    text = decode_body(data, encoding).text
    if text is None:
        return None
    if text.lstrip().startswith("<"):
        title = _HTML_TITLE_PATTERN.search(text)
        text = html.unescape(title[1]) if title else ""
    excerpt = escape_to_one_line(" ".join(text.split()))
    return excerpt if len(excerpt) <= _MAX_EXCERPT_CHARS else f"{excerpt[:_MAX_EXCERPT_CHARS]}…"


def _indent_json(text: str) -> str | None:
    """Indent JSON. Only white space changes: strings, numbers and repeated keys stay as written."""
    try:
        _JSON_DECODER.decode(text)
    except ValueError, RecursionError:
        return None
    pieces = []
    depth = 0
    for before, part in pairwise(["", *_JSON_TOKEN_PATTERN.findall(text)]):
        follows_opening = before in _OPENING_BRACKETS
        is_closing = part in _CLOSING_BRACKETS
        if is_closing:
            depth -= 1
        if before == "," or follows_opening != is_closing:
            pieces.append(f"\n{'  ' * depth}")
        pieces.append(": " if part == ":" else part)
        if part in _OPENING_BRACKETS:
            depth += 1
        if depth > _MAX_JSON_INDENT_DEPTH:
            return None
    indented = "".join(pieces)
    return indented if "\n" in indented and indented != text.strip() else None


def _hex_dump_lines(data: bytes) -> Iterator[str]:
    """Yield the lines of a hex dump."""
    for at in range(0, len(data), _HEX_DUMP_BYTES_PER_LINE):
        line = data[at : at + _HEX_DUMP_BYTES_PER_LINE]
        pairs = " ".join(f"{byte:02x}" for byte in line)
        ascii_column = "".join(
            chr(byte) if byte in _PRINTABLE_ASCII_RANGE else "." for byte in line
        )
        yield f"{at:08x}  {pairs:<{3 * _HEX_DUMP_BYTES_PER_LINE - 1}}  {ascii_column}"
