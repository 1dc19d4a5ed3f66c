"""Validation and encoding of events: types, payloads, idempotency keys and globs."""

import codecs
import dataclasses
import json
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import ROUND_05UP, Context, Decimal
from enum import Enum
from fnmatch import fnmatchcase
from functools import lru_cache
from itertools import accumulate
from typing import Any, Final, NoReturn
from uuid import UUID

from fencepost import pydantic_dumps
from fencepost.encryption.keyring import Keyring
from fencepost.errors import InvalidInputError
from fencepost.payload_parts import checked_parts_of, refuse_mapped_row
from fencepost.text import escape_to_one_line

type IdLike = str | int | UUID | Enum
"""An id from the producer's own tables."""

type JsonDecoder = Callable[[str], object]
"""Accepts only valid JSON, though perhaps not all. It raises ValueError for the rest."""

JSON_CONTENT_TYPE: Final = "application/json"
MAX_JSON_DEPTH: Final = 64
_JSON_TOO_DEEP_MESSAGE: Final = f"JSON may be nested {MAX_JSON_DEPTH} deep at most"

EVENT_TYPE_PATTERN: Final = r"^[A-Za-z0-9_:-]+([./][A-Za-z0-9_:-]+)*$"
MAX_EVENT_TYPE_LENGTH: Final = 128
IDEMPOTENCY_KEY_PATTERN: Final = r"^[!-~]{1,255}$"
TYPE_GLOB_PATTERN: Final = r"^[A-Za-z0-9_:*-]+([./][A-Za-z0-9_:*-]+)*$"
MAX_GLOB_LENGTH: Final = MAX_EVENT_TYPE_LENGTH  # characters in an event type glob (invoice.*)
MAX_TENANT_LENGTH: Final = 128
TENANT_WILDCARD: Final = "*"
MAX_REFS_PER_EVENT: Final = 10
REF_NAME_PATTERN: Final = r"^[A-Za-z0-9_.-]{1,64}$"
MAX_REF_VALUE_LENGTH: Final = 128
TEST_EVENT_TYPE: Final = "fencepost.test"
TEST_EVENT_TYPE_PREFIX: Final = f"{TEST_EVENT_TYPE}."
"""Prefix of the stored type of a test event, which keeps it out of statistics and alerts."""

_EVENT_TYPE_REGEX: Final = re.compile(EVENT_TYPE_PATTERN)
_IDEMPOTENCY_KEY_REGEX: Final = re.compile(IDEMPOTENCY_KEY_PATTERN)
_TYPE_GLOB_REGEX: Final = re.compile(TYPE_GLOB_PATTERN)
_REF_NAME_REGEX: Final = re.compile(REF_NAME_PATTERN)
_RESERVED_EVENT_TYPE_PREFIX: Final = "fencepost."
APP_EVENT_TYPE_PREFIX: Final = "fencepost.app."

_MIME_TOKEN_PATTERN: Final = r"[A-Za-z0-9!#$&^_.+-]+"  # noqa: S105  # as in RFC 9110, not a secret
_MEDIA_TYPE_REGEX: Final = re.compile(
    # A content type with optional parameters. The database checks the same syntax.
    rf"{_MIME_TOKEN_PATTERN}/{_MIME_TOKEN_PATTERN}"
    rf'( *; *{_MIME_TOKEN_PATTERN}=({_MIME_TOKEN_PATTERN}|"[ !#-\[\]-~]*"))*'
)
_MAX_CONTENT_TYPE_LENGTH: Final = 255
_CHARSET_REGEX: Final = re.compile(r'; *charset="?([^;"]*)', re.IGNORECASE)


# Matches a JSON string. An unterminated one matches to the end, so that no byte is scanned twice.
_JSON_STRING_REGEX: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+(?:"|\\?\Z)', re.DOTALL)
_NON_BRACKET_BYTES: Final = bytes(set(range(256)) - set(b"[]{}"))
_DEPTH_CHANGE_BY_BRACKET: Final = {ord("["): 1, ord("{"): 1, ord("]"): -1, ord("}"): -1}


@dataclasses.dataclass(frozen=True, slots=True)
class NewEvent:
    """An event that is about to be published."""

    event_type: str
    payload: bytes = dataclasses.field(repr=False)
    content_type: str = JSON_CONTENT_TYPE
    idempotency_key: str | None = None
    tenant: str | None = None
    refs: Mapping[str, str] | None = dataclasses.field(default=None, repr=False, hash=False)
    subscription: UUID | str | None = None

    def __post_init__(self) -> None:
        for name in ("event_type", "content_type"):
            object.__setattr__(self, name, require_str_argument(name, getattr(self, name)))
        if self.idempotency_key is not None:
            key = require_str_argument("idempotency_key", id_as_text(self.idempotency_key))
            object.__setattr__(self, "idempotency_key", key)
        if not isinstance(self.payload, bytes | bytearray | memoryview):
            raise InvalidInputError("payload", "the payload of a NewEvent must be bytes")
        if self.tenant is not None:
            object.__setattr__(self, "tenant", check_tenant_id(self.tenant))
        if self.refs is not None:  # store a copy of refs, in case the caller reuses the mapping
            object.__setattr__(self, "refs", check_refs(self.refs))
        if self.subscription is not None:
            object.__setattr__(self, "subscription", check_subscription_id(self.subscription))


make_event: Final[Callable[..., NewEvent]] = NewEvent
"""``NewEvent`` with looser argument types, for ids that are numbers or UUIDs and become text."""


class InvalidJsonError(InvalidInputError):
    """The content type is JSON, but the payload is not valid JSON."""


class PayloadTooLargeError(InvalidInputError):
    """The payload is larger than ``FENCEPOST_MAX_PAYLOAD_BYTES``."""


def require_str_argument(name: str, value: object) -> str:
    """Return an argument as a plain string, or raise InvalidInputError."""
    text = unwrap_enum_or_lazy_string(value)
    if not isinstance(text, str):
        raise InvalidInputError(name, f"{name} must be a str, not {type(value).__name__}")
    return text


@lru_cache(maxsize=1024)
def check_event_type(event_type: str) -> None:
    """Raise InvalidInputError if the event type is malformed or reserved."""
    if len(event_type) > MAX_EVENT_TYPE_LENGTH or not _EVENT_TYPE_REGEX.fullmatch(event_type):
        raise InvalidInputError(
            "event_type",
            "an event type must be words of letters, digits, _, - and : with dots or slashes"
            f" between, at most {MAX_EVENT_TYPE_LENGTH} characters",
        )
    if is_reserved_type(event_type):
        raise InvalidInputError(
            "event_type", f"event types under {_RESERVED_EVENT_TYPE_PREFIX} are reserved"
        )


def is_reserved_type(event_type: str) -> bool:
    """Return whether only Fencepost publishes a type, or the types of a pattern."""
    return event_type.startswith(_RESERVED_EVENT_TYPE_PREFIX)


def is_app_type(event_type: str) -> bool:
    """Return whether a type or a pattern is that of events for the application."""
    return event_type.startswith(APP_EVENT_TYPE_PREFIX)


def is_own_type(event_type: str) -> bool:
    """Return whether a type or a pattern is one of Fencepost's own: an alert, notice or test."""
    return is_reserved_type(event_type) and not is_app_type(event_type)


def is_test_event(event_type: str) -> bool:
    """Return whether a stored event type is that of a test, like ``fencepost_is_test`` in SQL."""
    return event_type.startswith(TEST_EVENT_TYPE)


def type_test_event_is_sent_as(event_type: str) -> str | None:
    """Return the type that a test event is sent as, or None for any other event."""
    if not is_test_event(event_type):
        return None
    return event_type.removeprefix(TEST_EVENT_TYPE_PREFIX)


@lru_cache(maxsize=64)
def check_content_type(content_type: str, *, is_utf8: bool = False) -> None:
    """Raise InvalidInputError unless this is a media type, with optional parameters."""
    is_too_long = len(content_type) > _MAX_CONTENT_TYPE_LENGTH
    if is_too_long or not _MEDIA_TYPE_REGEX.fullmatch(content_type):
        raise InvalidInputError(
            "content_type",
            "a content type must be a media type such as application/json,"
            f" at most {_MAX_CONTENT_TYPE_LENGTH} characters",
        )
    if not (is_utf8 or is_any_json_media_type(content_type)):
        return
    charset = _CHARSET_REGEX.search(content_type)
    if charset and charset[1].strip().lower() not in {"utf-8", "utf8"}:
        raise InvalidInputError("content_type", "JSON must be UTF-8; other charsets are refused")


def check_idempotency_key(key: str) -> None:
    """Raise InvalidInputError unless the key is 1 to 255 visible ASCII characters."""
    if not _IDEMPOTENCY_KEY_REGEX.fullmatch(key):
        raise InvalidInputError(
            "idempotency_key",
            "an idempotency key must be 1 to 255 visible ASCII characters, without spaces",
        )


def unwrap_enum_or_lazy_string(value: object) -> object:
    """Return an enum member's value, a lazy string's text, and anything else unchanged."""
    if type(value) is str:
        return value
    if isinstance(value, Enum):
        return unwrap_enum_or_lazy_string(value.value)
    return str(value) if _is_lazy_string_proxy(value) else value


def _is_lazy_string_proxy(value: object) -> bool:
    """Recognise the lazy strings of Django, Babel and the like by the methods that they forward."""
    if issubclass(type(value), str | type):
        return False
    if isinstance(value, str):  # a proxy that poses as a str, such as Django's SimpleLazyObject
        return True
    return hasattr(type(value), "__mod__") and hasattr(value, "casefold")


def id_as_text(id_: object) -> object:
    """Convert an integer or UUID to text as PostgreSQL would, and unwrap enums and lazy strings."""
    match value := unwrap_enum_or_lazy_string(id_):
        case str() | bool():
            return value
        case UUID():
            return str(value)
        case int() | Decimal() if Decimal(value).as_tuple().exponent == 0:
            return str(Decimal(value))  # str(int) raises beyond 4,300 digits
        case _:
            return value


def with_ids_as_text(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Apply ``id_as_text`` to the fields of an API call that hold the application's own ids."""
    converted = dict(fields)
    for name in fields.keys() & {"tenant", "user"}:
        if isinstance(fields[name], list | tuple):
            converted[name] = [id_as_text(each) for each in fields[name]]
        else:
            converted[name] = id_as_text(fields[name])
    if isinstance(fields.get("metadata"), Mapping):
        converted["metadata"] = {key: id_as_text(id_) for key, id_ in fields["metadata"].items()}
    if isinstance(fields.get("filter"), Mapping):
        converted["filter"] = with_ids_as_text(fields["filter"])
    return converted


def check_tenant_id(tenant: object) -> str:
    """Return a valid tenant id as text.

    The id is never trimmed or case-folded, because that could merge two customers.
    """
    tenant = id_as_text(tenant)
    if not isinstance(tenant, str):
        raise InvalidInputError(
            "tenant", f"tenant must be text or a whole number, not {type(tenant).__name__}"
        )
    if not _is_short_single_line(tenant, MAX_TENANT_LENGTH):
        raise InvalidInputError(
            "tenant",
            f"tenant must be 1 to {MAX_TENANT_LENGTH} characters, without control characters",
        )
    if tenant == TENANT_WILDCARD:
        raise InvalidInputError("tenant", "tenant must name one tenant; * is for subscriptions")
    return tenant


def check_refs(refs: object) -> dict[str, str]:
    """Return valid references as text, without blank ones. Errors never quote a reference."""
    if isinstance(refs, Mapping):
        refs = {name: value for name, value in refs.items() if not _is_blank(value)}
    if not isinstance(refs, Mapping) or len(refs) > MAX_REFS_PER_EVENT:
        raise InvalidInputError(
            "refs", f"refs must map at most {MAX_REFS_PER_EVENT} names to values"
        )
    checked = {}
    for given_name, given_value in refs.items():
        name = unwrap_enum_or_lazy_string(given_name)
        value = id_as_text(given_value)
        if not isinstance(name, str) or not _REF_NAME_REGEX.fullmatch(name):
            raise InvalidInputError(
                "refs", "refs must have names of 1 to 64 letters, digits, _, - and dots"
            )
        if not isinstance(value, str) or not _is_short_single_line(value, MAX_REF_VALUE_LENGTH):
            raise InvalidInputError(
                "refs",
                f"refs must have whole numbers or strings of 1 to {MAX_REF_VALUE_LENGTH} characters"
                " as values, without control characters",
            )
        checked[name] = value
    return checked


def _is_blank(value: object) -> bool:
    value = unwrap_enum_or_lazy_string(value)
    return value is None or (isinstance(value, str) and not value.strip())


def parse_refs(pairs: Iterable[str]) -> dict[str, str]:
    """Read references written as ``order:4711``. Errors name the field ``ref``."""
    refs: dict[str, str] = {}
    for pair in pairs:
        name, colon, value = pair.partition(":")
        if not colon or name in refs:
            raise InvalidInputError(
                "ref", "ref must be NAME:VALUE, such as order:4711, with each name used once"
            )
        refs[name] = value
    try:
        return check_refs(refs)
    except InvalidInputError as error:
        raise InvalidInputError("ref", str(error)) from None


def check_subscription_id(subscription: object) -> UUID:
    """Return the id of the subscription that an event names, given as a UUID or as text."""
    if isinstance(subscription, UUID | str):
        with suppress(ValueError):
            return UUID(str(subscription))
    raise InvalidInputError("subscription", "subscription must be the id of a subscription")


def _is_short_single_line(text: str, longest: int) -> bool:
    return bool(text.strip(" ")) and len(text) <= longest and escape_to_one_line(text) == text


def is_application_json(content_type: str) -> bool:
    """Return whether a content type is ``application/json``, ignoring its parameters."""
    return content_type.partition(";")[0].strip().lower() == JSON_CONTENT_TYPE


def is_any_json_media_type(content_type: str) -> bool:
    """Return whether payloads of this type must be JSON: ``application/json`` and ``…+json``."""
    media_type = content_type.partition(";")[0].strip().lower()
    return media_type == JSON_CONTENT_TYPE or media_type.endswith("+json")


def looks_like_json(body: bytes) -> bool:
    """Return whether a body is JSON, even broken JSON, rather than the fields of a form."""
    start = body.removeprefix(codecs.BOM_UTF8).lstrip()
    if start.startswith(b"{") or (start.startswith(b"[") and b"=" not in start):
        return True
    try:
        parse_json(start)
    except InvalidJsonError:
        return False
    return True


def check_payload(
    payload: bytes, content_type: str, *, max_bytes: int, decode: JsonDecoder | None = None
) -> object:
    """Return a payload's JSON value, if any. Raise PayloadTooLargeError or InvalidJsonError.

    JSON must follow RFC 8259, in UTF-8 and at most 64 levels deep. Duplicate keys, top-level
    scalars and numbers of any size are allowed. Other content types are opaque and may be empty.
    """
    if len(payload) > max_bytes:
        raise PayloadTooLargeError(
            "payload", f"the payload has {len(payload)} bytes, the limit is {max_bytes}"
        )
    return parse_json(payload, decode=decode) if is_any_json_media_type(content_type) else None


def encode_payload(payload: object, content_type: str) -> bytes:
    """Return bytes and JSON text unchanged, and anything else as compact JSON.

    Lone surrogates are escaped. UUIDs, decimals and lazy strings become strings, dates, times and
    durations become ISO 8601, enum members become their values, and dataclasses, Pydantic models
    and msgspec structs become objects. Raises InvalidInputError, also for a database row.
    """
    if isinstance(payload, bytes | bytearray | memoryview):
        return bytes(payload)
    content_type = require_str_argument("content_type", content_type)
    if not is_any_json_media_type(content_type):
        advice = "; call .encode() on the text" if isinstance(payload, str) else ""
        raise InvalidInputError(
            "payload", f"a payload must be bytes, unless it is {JSON_CONTENT_TYPE}{advice}"
        )
    text = payload if isinstance(payload, str) and is_json_text(payload) else _dump_json(payload)
    return text.encode("utf-8", "backslashreplace")


def _dump_json(payload: object) -> str:
    try:
        return _JSON_ENCODER.encode(payload)
    except RecursionError:
        raise InvalidInputError("payload", _JSON_TOO_DEEP_MESSAGE) from None
    except (TypeError, ValueError) as error:
        # Keep the part of Python's message that does not quote the value.
        reason = str(error).partition(":")[0]
        raise InvalidInputError(
            "payload",
            f"the payload is not JSON serializable: {reason}; convert it first",
        ) from None


def is_json_text(text: str) -> bool:
    """Recognise what ``json.dumps`` writes. A bare number or word could as well be an id."""
    start = text.lstrip("\ufeff \t\r\n")
    if not start.startswith(("{", "[", '"')):
        return False
    try:
        with suppress(RecursionError):  # check_payload refuses it, as it does NaN
            json.loads(start, parse_int=str)
    except ValueError:
        return False
    return True


def _to_json_value(value: object) -> object:
    if isinstance(value, UUID | Decimal) or _is_lazy_string_proxy(value):
        return str(value)
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        seconds = f"{abs(value).total_seconds():f}".rstrip("0").rstrip(".")
        sign = "-" if value.days < 0 else ""
        return f"{sign}PT{seconds}S"
    if isinstance(value, Enum):
        return value.value
    return _structured_value_to_dict(value)


def _structured_value_to_dict(value: Any) -> object:  # noqa: ANN401 - the value may be of any library's class
    refuse_mapped_row(type(value))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        if pydantic_dumps.has_rules(type(value)):
            return pydantic_dumps.dump_dataclass(value, _to_json_value)
        return {each.name: getattr(value, each.name) for each in dataclasses.fields(value)}
    if hasattr(type(value), "__struct_fields__") and (msgspec := sys.modules.get("msgspec")):
        checked_parts_of(value)  # msgspec dumps a row that is a dataclass without asking us
        return msgspec.to_builtins(value, enc_hook=_to_json_value)
    if isinstance(value, Mapping):
        return dict(value)
    if hasattr(type(value), "model_dump"):  # a Pydantic model
        return pydantic_dumps.dump_model(value)
    raise TypeError(f"cannot encode a value of type {type(value).__name__}")


_JSON_ENCODER: Final = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_to_json_value
)


def idempotency_fingerprint(
    keyring: Keyring, *, event_type: str, content_type: str, payload: bytes
) -> bytes:
    """Return the MAC that detects reuse of an idempotency key for a different event."""
    return keyring.compute_mac(*_idempotency_mac_inputs(event_type, content_type, payload))


def matches_idempotency_fingerprint(
    keyring: Keyring, mac: bytes, *, event_type: str, content_type: str, payload: bytes
) -> bool:
    """Return whether ``mac`` is this event's fingerprint. Raises like ``Keyring.verify_mac``."""
    return keyring.verify_mac(mac, *_idempotency_mac_inputs(event_type, content_type, payload))


def _idempotency_mac_inputs(
    event_type: str, content_type: str, payload: bytes
) -> tuple[str | bytes, ...]:
    return "fencepost.idempotency.v1", event_type, content_type, payload


def parse_json(payload: bytes, *, exact: bool = False, decode: JsonDecoder | None = None) -> object:
    """Parse JSON, or raise InvalidJsonError. With ``exact``, fractions become decimals."""
    try:
        text = payload.decode("utf-8")
    except UnicodeDecodeError as error:
        raise InvalidJsonError(
            "payload", f"JSON must be UTF-8; the byte at {error.start} is not"
        ) from None
    if text.startswith("\ufeff"):
        raise InvalidJsonError(
            "payload", "JSON must not begin with a byte order mark: save it as UTF-8 without one"
        )
    # Check the nesting depth before parsing, because the JSON parser is recursive.
    if _json_depth_upper_bound(payload) > MAX_JSON_DEPTH:
        raise InvalidJsonError("payload", _JSON_TOO_DEEP_MESSAGE)
    if not exact:
        # A fast decoder also fails on some valid JSON, such as integers of over 4,300 digits. So on
        # any failure, let _DECIMAL_JSON_DECODER decide.
        with suppress(ValueError):
            return (decode or _JSON_DECODER.decode)(text)
    try:
        return _DECIMAL_JSON_DECODER.decode(text)
    except json.JSONDecodeError as error:
        raise InvalidJsonError(
            "payload", f"this is not JSON: {error.msg} at character {error.pos + 1}"
        ) from None


def _json_depth_upper_bound(payload: bytes) -> int:
    """Return the nesting depth, or a cheap upper bound if that is within the limit."""
    # bytes.count is ten times slower than replace, which skips ahead with memchr.
    opening_brackets = len(payload) - len(payload.replace(b"[", b"").replace(b"{", b""))
    if opening_brackets <= MAX_JSON_DEPTH:
        return opening_brackets
    brackets = _JSON_STRING_REGEX.sub(b"", payload).translate(None, delete=_NON_BRACKET_BYTES)
    return max(accumulate(map(_DEPTH_CHANGE_BY_BRACKET.__getitem__, brackets)), default=0)


def _refuse_nan_or_infinity(_name: str) -> NoReturn:
    # Python's parser accepts NaN and Infinity, but RFC 8259 does not.
    raise InvalidJsonError("payload", "NaN and Infinity are not JSON")


# JSON allows numbers of any size. Numbers beyond these bounds are rounded, to keep validation fast.
_parse_bounded_decimal: Final = Context(
    prec=1000, Emin=-9999, Emax=9999, rounding=ROUND_05UP, traps=[]
).create_decimal


def _parse_int_or_decimal(digits: str) -> int | Decimal:
    try:
        return int(digits)
    except ValueError:
        return _parse_bounded_decimal(digits)


_JSON_DECODER: Final = json.JSONDecoder(parse_constant=_refuse_nan_or_infinity)
_DECIMAL_JSON_DECODER: Final = json.JSONDecoder(
    parse_constant=_refuse_nan_or_infinity,
    parse_float=_parse_bounded_decimal,
    parse_int=_parse_int_or_decimal,
)


def check_event_type_globs(
    values: Sequence[object], *, field: str, maximum: int
) -> tuple[str, ...]:
    """Validate at most ``maximum`` event type globs and return them without duplicates.

    The only wildcard is ``*``, which also matches dots and slashes.
    """
    if len(values) > maximum:
        raise InvalidInputError(field, f"{field}: at most {maximum} event types")
    for value in values:
        if (
            not isinstance(value, str)
            or len(value) > MAX_GLOB_LENGTH
            or not _TYPE_GLOB_REGEX.fullmatch(value)
        ):
            raise InvalidInputError(
                field,
                f"{field}: each must be an event type such as invoice.paid, at most"
                f" {MAX_GLOB_LENGTH} letters, digits, _, -, :, dots and slashes, with * for any run"
                " of characters",
            )
    return tuple(dict.fromkeys(str(value) for value in values))


def globs_overlap(some: Sequence[str], others: Sequence[str]) -> bool:
    """Return whether an event type may match a glob of each list."""

    def overlap(one: str, other: str) -> bool:
        if "*" in one and "*" in other:
            return one.startswith(other.partition("*")[0]) or other.startswith(
                one.partition("*")[0]
            )
        return fnmatchcase(one, other) or fnmatchcase(other, one)

    return any(overlap(one, other) for one in some for other in others)


def glob_to_sql_like(glob: str) -> str:
    r"""Convert a glob to a LIKE pattern: ``a_b.*`` becomes ``a\_b.%``.

    The fan-out query, not the pattern, stops ``*`` from matching ``fencepost.*`` events.
    """
    return re.sub(r"\*+", "%", glob.replace("_", r"\_"))
