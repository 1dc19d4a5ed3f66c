"""Declare and strictly parse request bodies and query strings, within size and time limits."""

import json
import math
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, wraps
from typing import IO, Any, Final, NoReturn, TypedDict

import msgspec
from flask import current_app, g, request
from werkzeug.datastructures import MultiDict
from werkzeug.exceptions import ClientDisconnected, HTTPException

from fencepost.catalogue import written_json
from fencepost.dashboard import idempotency
from fencepost.dashboard.api.errors import ProblemError
from fencepost.dashboard.security import client_socket
from fencepost.errors import InvalidInputError
from fencepost.events import with_ids_as_text
from fencepost.shapes import DEFAULT_LIMIT, MAX_CURSOR, MAX_LIMIT

BODY_IDLE_TIMEOUT_SECONDS: Final = 10  # longest pause while a body is being received
BODY_READ_TIMEOUT_SECONDS: Final = 120  # the longest that receiving a whole body may take
MAX_BODY_BYTES: Final = 65_536  # limits JSON request bodies; event payloads have their own limit


_MAX_JSON_SCHEMA_BODY_BYTES: Final = 2_000_000
_READ_CHUNK_BYTES: Final = 65_536
_UNCOMPRESSED_ENCODINGS: Final = frozenset({"", "identity"})
_MAX_INTEGER_DIGITS: Final = 20  # the length of the longest bigint, including its sign
_JSON_MEDIA_TYPE: Final = "application/json"
# Finds the field names in the path of a msgspec validation error, such as `$.filter.state[0]`.
_ERROR_PATH_FIELD_PATTERN: Final = re.compile(r"\.(\w+)")


def documents_raw_body[ViewFunctionT: Callable[..., Any]](
    media: Mapping[str, Any], *, headers: Mapping[str, Any] | None = None
) -> Callable[[ViewFunctionT], ViewFunctionT]:
    """Document a raw body for OpenAPI. The arguments map media types and headers to shapes."""

    def decorate(view: ViewFunctionT) -> ViewFunctionT:
        view.body_media = media  # type: ignore[attr-defined]
        view.headers_read = headers or {}  # type: ignore[attr-defined]
        return view

    return decorate


def read_body(limit: int) -> bytes:
    """Read the raw body, up to ``limit`` bytes.

    Fails with 413 if it is too large, 415 if compressed, 408 if too slow and 400 if truncated.
    """
    encoding = request.headers.get("Content-Encoding", "").strip().lower()
    if encoding not in _UNCOMPRESSED_ENCODINGS:
        message = "Send the body as it is: Content-Encoding is not accepted."
        raise ProblemError(415, message, field="Content-Encoding")
    content_length = request.content_length
    if content_length is not None and content_length > limit:
        raise _body_too_large_error(limit)
    # The extra byte distinguishes an oversized body from one that fits exactly.
    request.max_content_length = limit + 1
    try:
        body = _read_body_with_timeout(request.stream, limit)
    except TimeoutError:
        raise ProblemError(408, "The body did not arrive in time.") from None
    if content_length is not None and len(body) < content_length:
        raise _incomplete_body_error()
    return body


def _read_body_with_timeout(stream: IO[bytes], limit: int) -> bytes:
    """Read the stream to its end, with a timeout on gunicorn's socket."""
    connection = client_socket()
    started = time.monotonic()
    body = bytearray()
    try:
        if connection is not None:
            connection.settimeout(BODY_IDLE_TIMEOUT_SECONDS)
        while len(body) <= limit:
            chunk = _read_body_chunk(stream, min(_READ_CHUNK_BYTES, limit + 1 - len(body)))
            if not chunk:
                break
            body += chunk
            if time.monotonic() - started > BODY_READ_TIMEOUT_SECONDS:
                raise TimeoutError
    finally:
        if connection is not None:
            connection.settimeout(None)
    if len(body) > limit:
        raise _body_too_large_error(limit)
    return bytes(body)


def _read_body_chunk(stream: IO[bytes], size: int) -> bytes:
    try:
        return stream.read(size)
    except ClientDisconnected as error:  # Werkzeug raises this for every OSError, even a timeout
        if isinstance(error.__context__, TimeoutError):
            raise error.__context__ from None
        raise _incomplete_body_error() from None
    except HTTPException:
        raise
    except Exception:  # noqa: BLE001  # the server could not parse the chunked encoding
        raise _incomplete_body_error() from None


def _body_too_large_error(limit: int) -> ProblemError:
    return ProblemError(413, f"The body is larger than the {limit} bytes that are accepted.")


def _incomplete_body_error() -> ProblemError:
    message = "The body ended early, or its chunks cannot be read."
    return ProblemError(400, message, code="broken_body")


# JSON bodies


class EmptyRequest(TypedDict):
    """An empty object, or no body at all."""


def accepts_json_body[ViewFunctionT: Callable[..., Any]](
    shape: type[Any] = EmptyRequest, *, validate: bool = True
) -> Callable[[ViewFunctionT], ViewFunctionT]:
    """Parse the JSON body as the ``TypedDict`` ``shape`` and pass it to the view as ``body``.

    The body is optional if no field is required. Use ``validate=False`` if the view validates it.
    """
    required = shape.__required_keys__

    def decorate(view: ViewFunctionT) -> ViewFunctionT:
        @wraps(view)
        def view_with_body(**arguments: object) -> object:
            if validate:
                body = read_validated_body(shape)
            else:
                body = read_json_object(is_optional=not required)
            # Keep a copy for the idempotency fingerprint, because the view may change the body.
            g.fields_sent = dict(body)
            return view(body=body, **arguments)

        view_with_body.body_shape = shape  # type: ignore[attr-defined]  # openapi.py documents it
        return view_with_body  # type: ignore[return-value]  # the same view, its body filled in

    return decorate


def read_validated_body(shape: type[Any]) -> dict[str, Any]:
    """Read the body and validate it against ``shape``, rejecting unknown fields."""
    required: frozenset[str] = shape.__required_keys__
    body = read_json_object(
        is_optional=not required, has_documents="schema" in shape.__annotations__
    )
    for name in body:
        if name not in required | shape.__optional_keys__:
            raise InvalidInputError(name, f"There is no field {name[:60]!r} here.")
    for name in required - body.keys():
        raise InvalidInputError(name, f"{name} is missing.")
    try:
        msgspec.convert(body, shape)
    except msgspec.ValidationError as error:
        message, _, path = str(error).partition(" - at ")
        name = _ERROR_PATH_FIELD_PATTERN.findall(path)[-1]
        raise InvalidInputError(name, f"{name}: {message[0].lower()}{message[1:]}.") from None
    except UnicodeEncodeError:
        raise _invalid_json_error("Text must not contain an unpaired surrogate.") from None
    return body


def read_json_object(*, is_optional: bool = False, has_documents: bool = False) -> dict[str, Any]:
    """Read the body as a JSON object. If ``is_optional``, an empty body means ``{}``."""
    max_bytes = _MAX_JSON_SCHEMA_BODY_BYTES if has_documents else MAX_BODY_BYTES
    data = read_body(max_bytes)
    if not data and is_optional:
        return {}
    charset = request.mimetype_params.get("charset", "utf-8").lower()
    if request.mimetype != _JSON_MEDIA_TYPE or charset not in {"utf-8", "utf8"}:
        message = "Send a JSON object as Content-Type: application/json."
        raise ProblemError(415, message, field="Content-Type")
    return with_ids_as_text(parse_json_object(data, has_documents=has_documents))


def parse_json_object(data: bytes, *, has_documents: bool = False) -> dict[str, Any]:
    """Parse a UTF-8 JSON object, rejecting duplicate keys and text that cannot be stored.

    ``has_documents`` is for bodies that embed JSON documents such as schemas: numbers keep their
    type, and the caller must check that the strings can be stored.
    """
    try:
        members = json.loads(
            data.decode("utf-8-sig"),
            object_pairs_hook=_refuse_duplicate_json_keys,
            parse_constant=_refuse_nan_or_infinity,
            parse_int=int if has_documents else _parse_json_integer,
            parse_float=written_json.parse_float if has_documents else _parse_json_float,
        )
    except UnicodeDecodeError:
        raise _invalid_json_error("The body is not UTF-8.") from None
    except RecursionError:
        raise _invalid_json_error("The body is nested too deeply.") from None
    except json.JSONDecodeError as error:
        message = f"The body is not JSON: {error.msg}, line {error.lineno} column {error.colno}."
        raise _invalid_json_error(message) from None
    except ValueError:
        raise _invalid_json_error("The body holds a number that is too large.") from None
    if not isinstance(members, dict):
        raise _invalid_json_error("The body must be a JSON object.")
    for name, value in members.items():
        if not _is_storable_in_postgres(name) or not (
            has_documents or _is_storable_in_postgres(value)
        ):
            message = "Text must not contain NUL or an unpaired surrogate."
            raise InvalidInputError(_printable_field_name(name), message)
    return members


def _is_storable_in_postgres(value: object) -> bool:
    """Return whether PostgreSQL can store every string in a parsed value."""
    match value:
        case str():
            return "\0" not in value and not any("\ud800" <= each <= "\udfff" for each in value)
        case list():
            return all(map(_is_storable_in_postgres, value))
        case dict():
            return all(map(_is_storable_in_postgres, value)) and all(
                map(_is_storable_in_postgres, value.values())
            )
        case _:
            return True


def _refuse_duplicate_json_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members: dict[str, Any] = {}
    for name, value in pairs:
        if name in members:
            raise InvalidInputError(
                _printable_field_name(name), f"{_printable_field_name(name)!r} appears twice."
            )
        members[name] = value
    return members


def _parse_json_integer(digits: str) -> int:
    if len(digits) > _MAX_INTEGER_DIGITS or abs(int(digits)) >= 2**63:
        raise _invalid_json_error("The body holds a number that is too large.")
    return int(digits)


def _parse_json_float(digits: str) -> float:
    """Parse ``3.0`` as 3, because JSON Schema counts it as an integer."""
    number = float(digits)
    if not math.isfinite(number):
        raise _invalid_json_error("The body holds a number that is too large.")
    # Floats from 2**53 on are rounded, so leave them floats: as an int, a rounded numeric tenant id
    # could name another tenant.
    is_exact = abs(number) < 2**53
    return int(number) if number.is_integer() and is_exact else number


def _refuse_nan_or_infinity(name: str) -> NoReturn:
    raise _invalid_json_error(f"The body is not JSON: {name} is not allowed.")


def _printable_field_name(name: str) -> str:
    return name.encode("utf-8", "replace").decode()[:60]


def _invalid_json_error(message: str) -> ProblemError:
    return ProblemError(400, message, code="invalid_json")


# Query strings


class NoQueryParameters(TypedDict):
    """An empty query string."""


@dataclass(frozen=True, slots=True)
class QueryParameter:
    """A query parameter and its JSON Schema."""

    name: str
    schema: Mapping[str, Any]
    is_required: bool

    @property
    def is_repeatable(self) -> bool:
        """Whether several values may be given."""
        return any(each.get("type") == "array" for each in self.schema.get("anyOf", ()))


@dataclass(frozen=True, slots=True)
class PaginationParameters:
    """Pagination parameters, with the cursors still encoded."""

    limit: int = DEFAULT_LIMIT
    after: str | None = None
    before: str | None = None


def accepts_query_parameters[ViewFunctionT: Callable[..., Any]](
    shape: type[Any],
) -> Callable[[ViewFunctionT], ViewFunctionT]:
    """Declare a route's query parameters as a ``TypedDict``. By default it accepts none."""

    def decorate(view: ViewFunctionT) -> ViewFunctionT:
        view.query_shape = shape  # type: ignore[attr-defined]  # read by declared_query_parameters
        return view

    return decorate


def declared_query_parameters(view: Callable[..., Any]) -> Mapping[str, QueryParameter]:
    """Return a route's declared query parameters by name."""
    shape: type = getattr(view, "query_shape", NoQueryParameters)
    return _query_parameters_of_typeddict(shape)


@cache
def _query_parameters_of_typeddict(shape: type[Any]) -> Mapping[str, QueryParameter]:
    (_,), components = msgspec.json.schema_components([shape])
    component = components[shape.__name__]
    return {
        name: QueryParameter(name, schema, is_required=name in component["required"])
        for name, schema in component["properties"].items()
    }


def check_request_query_string() -> None:
    """Check this request's query parameters."""
    if request.endpoint is None:
        return
    args: MultiDict[str, str] = request.args
    if request.endpoint in idempotency.ROUTES_ACCEPTING_KEY:
        # The Python client of 0.8 adds this parameter to every call that creates something.
        args = args.copy()
        args.poplist("idempotent")
    check_query_parameters(current_app.view_functions[request.endpoint], args)


def check_query_parameters(view: Callable[..., Any], args: MultiDict[str, str]) -> None:
    """Raise ``InvalidInputError`` for unknown, wrongly repeated, blank or missing parameters."""
    declared = declared_query_parameters(view)
    for name, values in args.lists():
        parameter = declared.get(name)
        if parameter is None:
            raise InvalidInputError(name, "There is no such parameter here.")
        if len(values) > 1 and not parameter.is_repeatable:
            raise InvalidInputError(name, "This parameter may be given once.")
        if any("\0" in value for value in values):
            raise InvalidInputError(name, "This parameter holds a NUL.")
        if not all(values):
            raise InvalidInputError(name, f"{name} is blank. Give it a value, or leave it out.")
    for name, parameter in declared.items():
        if parameter.is_required and name not in args:
            raise InvalidInputError(name, f"The parameter {name} is missing.")


def read_pagination_parameters(max_limit: int = MAX_LIMIT) -> PaginationParameters:
    """Read and validate ``limit``, ``after`` and ``before``."""
    after, before = request.args.get("after"), request.args.get("before")
    if after is not None and before is not None:
        raise InvalidInputError("before", "Use either after or before, not both.")
    for name, cursor in (("after", after), ("before", before)):
        if cursor is not None and not 0 < len(cursor) <= MAX_CURSOR:
            raise InvalidInputError(name, "Invalid cursor. Use next or prev from a response.")
    limit = _parse_page_limit(request.args.get("limit"), max_limit)
    return PaginationParameters(limit, after, before)


def _parse_page_limit(text: str | None, maximum: int) -> int:
    if text is None:
        return DEFAULT_LIMIT
    is_short_number = text.isascii() and text.isdecimal() and len(text) <= len(str(maximum))
    if not (is_short_number and 0 < int(text) <= maximum):
        raise InvalidInputError("limit", f"limit must be a whole number from 1 to {maximum}.")
    return int(text)
