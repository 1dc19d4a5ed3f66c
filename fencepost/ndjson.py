"""Reads a batch of events, one JSON object a line, and keeps each payload's exact bytes."""

import base64
import binascii
import codecs
import io
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, NoReturn
from uuid import UUID

from fencepost import events as payloads
from fencepost.errors import InvalidInputError

MAX_LINES_PER_BATCH: Final = 1000
_MAX_INTEGER_DIGITS: Final = 255
_MAX_NON_PAYLOAD_LINE_BYTES: Final = 32_768
ALLOWED_EVENT_FIELDS: Final = frozenset(
    {"event_type", "payload", "payload_base64", "content_type", "idempotency_key"}
    | {"tenant", "refs", "subscription"}
)
_WHITESPACE_PATTERN = re.compile(r"[ \t\r\n]*")
_BLANK_LINE_PATTERN = re.compile(rb"[ \t\r\n]*")


class InvalidLineError(InvalidInputError):
    """An invalid line, which rejects the whole batch.

    ``line`` starts at 1 and counts blank lines. ``parses`` is False if it is not a JSON object.
    """

    def __init__(self, line: int, name: str, message: str, *, parses: bool = True) -> None:
        super().__init__(name, f"Line {line}: {message}")
        self.line = line
        self.parses = parses


class LineTooLongError(InvalidLineError):
    """A line is too long for its payload to be within the size limit."""


class TooManyLinesError(InvalidInputError):
    """The batch has more lines than one request may carry; split it."""


class EventRoutingAndRefs(NamedTuple):
    """An event's tenant, references and target subscription."""

    tenant: str | None = None
    refs: Mapping[str, str] | None = None
    subscription: UUID | None = None


def parse_routing_and_refs(
    tenant: object, refs: object, subscription: object
) -> EventRoutingAndRefs:
    """Validate an event's tenant, references and subscription, each of which may be None."""
    tenant_id = None if tenant is None else payloads.check_tenant_id(tenant)
    references = None if refs is None else payloads.check_refs(refs)
    subscription_id = None if subscription is None else payloads.check_subscription_id(subscription)
    return EventRoutingAndRefs(tenant_id, references, subscription_id)


@dataclass(frozen=True, slots=True)
class ParsedEventLine:
    """One parsed line of a batch. Only its structure has been validated."""

    line: int
    event_type: str
    content_type: str
    payload: bytes = field(repr=False)
    """The bytes of ``payload`` or of the JSON text in it, or the decoded ``payload_base64``."""
    idempotency_key: str | None = None
    address: EventRoutingAndRefs = field(default=EventRoutingAndRefs(), repr=False)


@dataclass(frozen=True, slots=True)
class JsonMember:
    """A JSON object member's value and its offsets in the text."""

    value: object
    start: int
    end: int


def parse_event_lines(
    body: bytes, max_payload_bytes: int = 262_144, max_lines: int = MAX_LINES_PER_BATCH
) -> list[ParsedEventLine]:
    """Parse a batch, or raise ``InvalidLineError`` or ``TooManyLinesError``.

    Lines end with LF or CRLF, which is optional on the last one. Blank lines are skipped, but count
    as lines unless they are trailing. A leading byte order mark is ignored.
    """
    entries: list[ParsedEventLine] = []
    body = body.removeprefix(codecs.BOM_UTF8)
    # A payload can take up to three times its size in a line: as base64 with its slashes escaped.
    max_line_bytes = 3 * max_payload_bytes + _MAX_NON_PAYLOAD_LINE_BYTES
    for number, line in enumerate(io.BytesIO(body.rstrip()), start=1):
        if number > max_lines:
            message = f"A batch has at most {max_lines} lines; split it into several."
            raise TooManyLinesError("body", message)
        if _BLANK_LINE_PATTERN.fullmatch(line):
            continue
        # Check the length first: parsed JSON takes up to 35 times the memory of its text. An array
        # is exempt, because _parse_line rejects it without parsing and with a better message.
        if len(line) > max_line_bytes and not line.lstrip().startswith(b"["):
            message = (
                f"it has {len(line)} bytes, and the limit for a payload is {max_payload_bytes}."
            )
            raise LineTooLongError(number, "payload", message)
        entries.append(_parse_line(number, line))
    return entries


def _parse_line(number: int, line: bytes) -> ParsedEventLine:
    if line.lstrip().startswith(b"["):
        message = "this is a JSON array; send one object a line, as `jq -c '.[]'` prints them."
        raise InvalidLineError(number, "body", message, parses=False)
    if line.startswith(codecs.BOM_UTF8):
        message = "only the first line may begin with a byte order mark."
        raise InvalidLineError(number, "body", message, parses=False)
    if line.strip() == b"{":
        message = "each object must be on one line, as `jq -c .` prints it."
        raise InvalidLineError(number, "body", message, parses=False)
    try:
        text = line.decode("utf-8")
        members = parse_object_members(text)
    except UnicodeDecodeError:
        raise InvalidLineError(number, "body", "this is not UTF-8.", parses=False) from None
    except RecursionError:
        raise InvalidLineError(number, "body", "this is nested too deeply.", parses=False) from None
    except json.JSONDecodeError as error:
        message = f"{error.msg} at character {error.pos + 1}."
        raise InvalidLineError(number, "body", message, parses=False) from None
    except DuplicateJsonKeyError as error:
        raise InvalidLineError(number, error.key, "this field appears twice.") from None
    if unknown := sorted(members.keys() - ALLOWED_EVENT_FIELDS):
        message = f"there is no such field; use {', '.join(sorted(ALLOWED_EVENT_FIELDS))}."
        raise InvalidLineError(number, unknown[0], message)
    values = {name: member.value for name, member in members.items()}
    try:
        envelope = parse_routing_and_refs(*map(values.get, EventRoutingAndRefs._fields))
    except InvalidInputError as error:
        raise InvalidLineError(number, error.field, str(error)) from None
    return ParsedEventLine(
        line=number,
        event_type=_read_string_field(number, members, "event_type"),
        content_type=_read_string_field(
            number, members, "content_type", default=payloads.JSON_CONTENT_TYPE
        ),
        payload=_read_payload(number, members, text),
        idempotency_key=_read_idempotency_key(number, members),
        address=envelope,
    )


def _read_payload(number: int, members: Mapping[str, JsonMember], text: str) -> bytes:
    member = members.get("payload")
    encoded = members.get("payload_base64")
    if (member is None) == (encoded is None):
        message = "give either payload or payload_base64."
        raise InvalidLineError(number, "payload", message)
    if member is not None:
        if isinstance(member.value, str) and payloads.is_json_text(member.value):
            return payloads.encode_payload(member.value, payloads.JSON_CONTENT_TYPE)
        # The line was decoded as strict UTF-8, so encoding this slice gives the original bytes.
        return text[member.start : member.end].encode("utf-8")
    try:
        return base64.b64decode(
            _read_string_field(number, members, "payload_base64"), validate=True
        )
    except binascii.Error, ValueError:
        message = "this is not base64 (the standard alphabet, padded)."
        raise InvalidLineError(number, "payload_base64", message) from None


def _read_string_field(
    number: int, members: Mapping[str, JsonMember], name: str, default: str | None = None
) -> str:
    if name not in members:
        if default is None:
            raise InvalidLineError(number, name, "this field is missing.")
        return default
    value = members[name].value
    if not isinstance(value, str):
        raise InvalidLineError(number, name, "this must be a string.")
    return value


def _read_idempotency_key(number: int, members: Mapping[str, JsonMember]) -> str | None:
    member = members.get("idempotency_key")
    if member is None or member.value is None:
        return None
    key = payloads.id_as_text(member.value)
    if not isinstance(key, str):
        raise InvalidLineError(
            number, "idempotency_key", "this must be a string or a whole number."
        )
    return key


class DuplicateJsonKeyError(Exception):
    """A JSON object has a duplicate key."""

    def __init__(self, key: str) -> None:
        super().__init__(key)
        self.key = key


def parse_object_members(text: str) -> dict[str, JsonMember]:
    """Parse exactly one JSON object and return its members with their offsets.

    ``json`` parses the keys and values; only the punctuation between them is handled here. Raises
    ``JSONDecodeError``, ``DuplicateJsonKeyError`` or, for deep nesting, ``RecursionError``.
    """
    members: dict[str, JsonMember] = {}
    for key, member in _iter_object_members(text):
        if key in members:
            raise DuplicateJsonKeyError(key)
        members[key] = member
    return members


def _iter_object_members(text: str) -> Iterator[tuple[str, JsonMember]]:
    at = _skip_expected_char(text, _skip_whitespace(text, 0), "{", "Expected an object")
    if text[at : at + 1] == "}":
        at += 1
    else:
        while True:
            if text[at : at + 1] != '"':
                raise json.JSONDecodeError("Expected a name in double quotes", text, at)
            key, at = _LOSSY_NUMBER_JSON_DECODER.raw_decode(text, at)
            start = _skip_expected_char(text, _skip_whitespace(text, at), ":", "Expected a colon")
            value, end = _decode_value_at(text, start)
            yield key, JsonMember(value, start, end)
            at = _skip_whitespace(text, end)
            if text[at : at + 1] == "}":
                at += 1
                break
            at = _skip_expected_char(text, at, ",", "Expected a comma or the end of the object")
    at = _skip_whitespace(text, at)
    if at != len(text):
        raise json.JSONDecodeError("Expected the end of the line", text, at)


def _skip_whitespace(text: str, at: int) -> int:
    space = _WHITESPACE_PATTERN.match(text, at)
    return space.end() if space else at


def _skip_expected_char(text: str, at: int, mark: str, message: str) -> int:
    """Skip ``mark`` and any whitespace after it."""
    if text[at : at + 1] != mark:
        raise json.JSONDecodeError(message, text, at)
    return _skip_whitespace(text, at + 1)


def _decode_value_at(text: str, at: int) -> tuple[object, int]:
    try:
        return _LOSSY_NUMBER_JSON_DECODER.raw_decode(text, at)
    except _NonFiniteNumberError:
        message = "NaN and Infinity are not JSON, in the value"
        raise json.JSONDecodeError(message, text, at) from None


class _NonFiniteNumberError(Exception):
    """NaN or Infinity, which Python accepts but RFC 8259 does not."""


def _refuse_nan_or_infinity(_name: str) -> NoReturn:
    raise _NonFiniteNumberError


def _parse_int_or_zero_if_huge(digits: str) -> float:
    return int(digits) if len(digits) <= _MAX_INTEGER_DIGITS else 0.0


# Parsed numbers are only used as ids, so floats and very long integers are not converted. That
# keeps a number with 5,000 digits cheap and safe to parse.
_LOSSY_NUMBER_JSON_DECODER: Final = json.JSONDecoder(
    parse_constant=_refuse_nan_or_infinity,
    parse_int=_parse_int_or_zero_if_huge,
    parse_float=lambda _digits: 0.0,
)
