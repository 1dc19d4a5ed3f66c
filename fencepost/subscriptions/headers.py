"""Which headers a subscription or an installation may add to a request."""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from fencepost.errors import InvalidInputError

HeaderNameAndValue = tuple[str, str]

MAX_CUSTOM_HEADERS: Final = 20
MAX_TOTAL_HEADER_BYTES: Final = 4096
MAX_NAME_CHARACTERS: Final = 64

HEADER_NAME_PATTERN: Final = r"^[!#$%&'*+.^_`|~0-9A-Za-z-]+$"  # a token of RFC 9110, section 5.6.2
HEADER_VALUE_PATTERN: Final = r"^([!-~]([ -~]*[!-~])?)?$"

_HEADER_NAME_REGEX: Final = re.compile(HEADER_NAME_PATTERN)
_HEADER_VALUE_REGEX: Final = re.compile(HEADER_VALUE_PATTERN)

# Subscriptions cannot set Fencepost's own headers, framing headers or hop-by-hop headers. A second
# Host or Transfer-Encoding would allow request smuggling.
_RESERVED_NAMES: Final = frozenset(
    {
        "accept-encoding",
        "connection",
        "cookie",
        "date",
        "expect",
        "forwarded",
        "host",
        "http2-settings",
        "keep-alive",
        "te",
        "trailer",
        "trailers",
        "transfer-encoding",
        "upgrade",
        "user-agent",
    }
)
_RESERVED_PREFIXES: Final = ("content-", "fencepost-", "proxy-", "webhook-", "x-forwarded-")


def check_custom_headers(headers: Mapping[str, str], *, reserved_names: Iterable[str] = ()) -> None:
    """Validate custom headers, on saving and on sending. Errors never include a header's value."""
    if not isinstance(headers, Mapping):
        raise _invalid_headers_error("expected an object of names and values")
    if len(headers) > MAX_CUSTOM_HEADERS:
        raise _invalid_headers_error(f"more than {MAX_CUSTOM_HEADERS} headers")
    reserved = {name.lower() for name in reserved_names}
    used_names = set[str]()
    size = 0
    for name, value in headers.items():
        if not is_valid_name(name):
            raise _invalid_headers_error("a name may hold letters, digits and !#$%&'*+-.^_`|~ only")
        if len(name) > MAX_NAME_CHARACTERS:
            raise _invalid_headers_error(f"a name is longer than {MAX_NAME_CHARACTERS} characters")
        lowered = name.lower()
        if _is_reserved_header_name(name) or lowered in reserved:
            raise _invalid_headers_error(f"{name} is a reserved header")
        if lowered in used_names:
            raise _invalid_headers_error(f"{name} appears twice")
        used_names.add(lowered)
        if not is_valid_value(value):
            raise _invalid_headers_error(
                f"the value of {name} must be printable ASCII without leading or trailing spaces"
            )
        size += len(name) + len(value) + len(": \r\n")
    if size > MAX_TOTAL_HEADER_BYTES:
        raise _invalid_headers_error(f"together longer than {MAX_TOTAL_HEADER_BYTES} bytes")


def check_name(field: str, name: object, *, taken: Iterable[str] = ()) -> None:
    """Raise InvalidInputError unless ``name`` is a valid header name, not reserved or ``taken``."""
    if not is_valid_name(name) or len(str(name)) > MAX_NAME_CHARACTERS:
        raise InvalidInputError(
            field, f"{field} must be a header name of at most {MAX_NAME_CHARACTERS} characters"
        )
    lowered = str(name).lower()
    if _is_reserved_header_name(lowered) and lowered != "fencepost-signature":
        raise InvalidInputError(field, f"{field}: {name} is a reserved header")
    if lowered in map(str.lower, taken):
        raise InvalidInputError(field, f"{field}: the header {name} is used for something else")


def _is_reserved_header_name(name: str) -> bool:
    lowered = name.lower()
    return lowered in _RESERVED_NAMES or lowered.startswith(_RESERVED_PREFIXES)


def is_valid_name(name: object) -> bool:
    """Return whether ``name`` is a valid header name (an RFC 9110 token)."""
    return isinstance(name, str) and _HEADER_NAME_REGEX.fullmatch(name) is not None


def is_valid_value(value: object) -> bool:
    """Return whether a header's value is printable ASCII without leading or trailing spaces."""
    return isinstance(value, str) and _HEADER_VALUE_REGEX.fullmatch(value) is not None


def _invalid_headers_error(message: str) -> InvalidInputError:
    return InvalidInputError("headers", message)
