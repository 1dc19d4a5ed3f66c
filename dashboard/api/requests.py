"""Read a request's body: all of it or a refusal, never more than allowed, never for ever."""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, wraps
from typing import IO, Any, Final, NoReturn, TypedDict, TypeVar

import msgspec
from flask import current_app, request
from werkzeug.exceptions import ClientDisconnected, HTTPException

from fencepost.dashboard.api.errors import ProblemError
from fencepost.dashboard.security import client_socket
from fencepost.errors import InvalidInputError
from fencepost.shapes.filters import DEFAULT_LIMIT, MAX_CURSOR, MAX_LIMIT

SILENCE_SECONDS: Final = 10
"""How long a client may say nothing before its body is given up."""
TOTAL_SECONDS: Final = 120
"""How long a body may take in all."""

View = TypeVar("View", bound=Callable[..., Any])

_STEP: Final = 65_536
_PLAIN: Final = frozenset({"", "identity"})


def carries(
    media: Mapping[str, Any], *, headers: Mapping[str, Any] | None = None
) -> Callable[[View], View]:
    """Declare a body that the view reads as it is, and the headers that tell of it.

    Args:
        media: the types that are accepted, each with what it holds, as a type.
        headers: likewise by name.
    """

    def decorate(view: View) -> View:
        view.body_media = media  # type: ignore[attr-defined]  # for who describes the routes
        view.headers_read = headers or {}  # type: ignore[attr-defined]
        return view

    return decorate


def read_body(limit: int) -> bytes:
    """Read the body exactly as it was sent.

    Args:
        limit: bytes; one more is refused, before reading where the length is announced.

    Raises:
        ProblemError: 413 too large, 415 compressed, 408 silent or slow, 400 cut short or badly
            chunked.
    """
    encoding = request.headers.get("Content-Encoding", "").strip().lower()
    if encoding not in _PLAIN:
        message = "Send the body as it is: Content-Encoding is not accepted."
        raise ProblemError(415, message, field="Content-Encoding")
    announced = request.content_length
    if announced is not None and announced > limit:
        raise _too_large(limit)
    # One byte more than allowed tells a body that is too long from one that just fits.
    request.max_content_length = limit + 1
    try:
        body = _read_stream(request.stream, limit)
    except TimeoutError:
        raise ProblemError(408, "The body did not arrive in time.") from None
    if announced is not None and len(body) < announced:
        raise _broken()
    return body


def _read_stream(stream: IO[bytes], limit: int) -> bytes:
    """Read to the end, with gunicorn's own socket set to give up on a silent client."""
    connection = client_socket()
    started = time.monotonic()
    body = bytearray()
    try:
        if connection is not None:
            connection.settimeout(SILENCE_SECONDS)
        while len(body) <= limit and (chunk := _next(stream, min(_STEP, limit + 1 - len(body)))):
            body += chunk
            if time.monotonic() - started > TOTAL_SECONDS:
                raise TimeoutError
    finally:
        if connection is not None:
            connection.settimeout(None)
    if len(body) > limit:
        raise _too_large(limit)
    return bytes(body)


def _next(stream: IO[bytes], size: int) -> bytes:
    try:
        return stream.read(size)
    except ClientDisconnected as error:  # Werkzeug's word for any OSError
        if isinstance(error.__context__, TimeoutError):
            raise error.__context__ from None
        raise _broken() from None
    except HTTPException:
        raise
    except Exception:  # noqa: BLE001  # no code of ours: the server cannot parse the chunks
        raise _broken() from None


def _too_large(limit: int) -> ProblemError:
    return ProblemError(413, f"The body is larger than the {limit} bytes that are accepted.")


def _broken() -> ProblemError:
    message = "The body ended early, or its chunks cannot be read."
    return ProblemError(400, message, code="broken_body")


# Declare what a request's JSON body may hold, and read it strictly.

MAX_BODY_BYTES: Final = 65_536

_MAX_DIGITS: Final = 18  # what fits a bigint; longer numbers would only be cut somewhere else
_JSON: Final = "application/json"
_NAMES: Final = re.compile(r"\.(\w+)")  # in a place such as `$.filter.state[0]`


class Nothing(TypedDict):
    """An empty object, or no body at all."""


def accepts(shape: type[Any] = Nothing, *, is_judged: bool = True) -> Callable[[View], View]:
    """Read the request's JSON body by a shape and hand it to the view as ``body``.

    Args:
        shape: a ``TypedDict``. A body may be missing altogether when it requires nothing.
        is_judged: False where the view asks a judge of its own, which knows more.
    """
    required = shape.__required_keys__

    def decorate(view: View) -> View:
        @wraps(view)
        def reading(**arguments: object) -> object:
            body = read_fields(shape) if is_judged else read_object(is_optional=not required)
            return view(body=body, **arguments)

        reading.body_shape = shape  # type: ignore[attr-defined]  # for who describes the routes
        return reading  # type: ignore[return-value]  # the same view, its body filled in

    return decorate


def read_fields(shape: type[Any]) -> dict[str, Any]:
    """Read the body as an object of this shape, without other members.

    Raises:
        ProblemError: 400 it is no JSON object, 413, 415.
        InvalidInputError: a member is unknown, missing, of another type or beyond its limits.
    """
    required: frozenset[str] = shape.__required_keys__
    body = read_object(is_optional=not required)
    for name in body:
        if name not in required | shape.__optional_keys__:
            raise InvalidInputError(name, f"There is no field {name[:60]!r} here.")
    for name in required - body.keys():
        raise InvalidInputError(name, f"{name} is missing.")
    try:
        msgspec.convert(body, shape)
    except msgspec.ValidationError as error:
        message, _, place = str(error).partition(" - at ")
        name = _NAMES.findall(place)[-1]
        raise InvalidInputError(name, f"{name}: {message[0].lower()}{message[1:]}.") from None
    return body


def read_object(*, is_optional: bool = False) -> dict[str, Any]:
    """Read the body as one JSON object, whatever its members.

    Args:
        is_optional: whether an empty body stands for an empty object.

    Raises:
        ProblemError: 400 it is no JSON object, 413 too large, 415 of another type.
        InvalidInputError: a member is there twice, or holds text that cannot be stored.
    """
    data = read_body(MAX_BODY_BYTES)
    if not data and is_optional:
        return {}
    charset = request.mimetype_params.get("charset", "utf-8").lower()
    if request.mimetype != _JSON or charset not in {"utf-8", "utf8"}:
        message = "Send a JSON object as Content-Type: application/json."
        raise ProblemError(415, message, field="Content-Type")
    return parse_object(data)


def parse_object(data: bytes) -> dict[str, Any]:
    """Parse one JSON object in UTF-8; errors as in ``read_object``."""
    try:
        found = json.loads(
            data.decode("utf-8-sig"),
            object_pairs_hook=_unique,
            parse_constant=_refuse_constant,
            parse_int=_integer,
            parse_float=_number,
        )
    except UnicodeDecodeError:
        raise _unparsable("The body is not UTF-8.") from None
    except RecursionError:
        raise _unparsable("The body is nested too deeply.") from None
    except json.JSONDecodeError as error:
        message = f"The body is not JSON: {error.msg}, line {error.lineno} column {error.colno}."
        raise _unparsable(message) from None
    if not isinstance(found, dict):
        raise _unparsable("The body must be a JSON object.")
    for name, value in found.items():
        if not _is_storable(name) or not _is_storable(value):
            message = "Text may hold no NUL and no half of a surrogate pair."
            raise InvalidInputError(_shown(name), message)
    return found


def _is_storable(value: object) -> bool:
    """Tell whether PostgreSQL can store every text in a parsed value."""
    match value:
        case str():
            return "\0" not in value and not any("\ud800" <= each <= "\udfff" for each in value)
        case list():
            return all(map(_is_storable, value))
        case dict():
            return all(map(_is_storable, value)) and all(map(_is_storable, value.values()))
        case _:
            return True


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, value in pairs:
        if name in found:
            raise InvalidInputError(_shown(name), f"{_shown(name)!r} is there twice.")
        found[name] = value
    return found


def _integer(digits: str) -> int:
    if len(digits) > _MAX_DIGITS:
        raise _unparsable("The body holds a number that is too large.")
    return int(digits)


def _number(digits: str) -> float:
    """Read ``3.0`` as 3: JSON has one kind of number, and to JSON Schema that is an integer."""
    found = float(digits)
    if not math.isfinite(found):
        raise _unparsable("The body holds a number that is too large.")
    return int(found) if found.is_integer() and abs(found) < 10**_MAX_DIGITS else found


def _refuse_constant(name: str) -> NoReturn:
    raise _unparsable(f"The body is not JSON: there is no {name} in it.")


def _shown(name: str) -> str:
    return name.encode("utf-8", "replace").decode()[:60]


def _unparsable(message: str) -> ProblemError:
    return ProblemError(400, message, code="invalid_json")


# Declare what a route's query string may hold; anything else is refused by name.


class NoParameters(TypedDict):
    """A query string without anything in it."""


@dataclass(frozen=True, slots=True)
class Parameter:
    """One parameter of the query string, in JSON Schema's words."""

    name: str
    schema: Mapping[str, Any]
    is_required: bool

    @property
    def is_repeatable(self) -> bool:
        """Whether several values may be given."""
        return any(each.get("type") == "array" for each in self.schema.get("anyOf", ()))


@dataclass(frozen=True, slots=True)
class Window:
    """Which part of a list is asked for: ``after`` or ``before`` a cursor, or from its start."""

    limit: int = DEFAULT_LIMIT
    after: str | None = None
    before: str | None = None


def takes(shape: type[Any]) -> Callable[[View], View]:
    """Declare the parameters of a route by a ``TypedDict``; one that declares none takes none."""

    def decorate(view: View) -> View:
        view.query_shape = shape  # type: ignore[attr-defined]  # read by parameters_of
        return view

    return decorate


def parameters_of(view: Callable[..., Any]) -> Mapping[str, Parameter]:
    """Give the parameters that a route declared, by name."""
    return _parameters_of(getattr(view, "query_shape", NoParameters))


@cache
def _parameters_of(shape: type[Any]) -> Mapping[str, Parameter]:
    (_,), components = msgspec.json.schema_components([shape])
    found = components[shape.__name__]
    return {
        name: Parameter(name, schema, is_required=name in found["required"])
        for name, schema in found["properties"].items()
    }


def refuse_unknown() -> None:
    """Refuse parameters that the route does not have, repeated single ones, and missing ones.

    Raises:
        InvalidInputError: naming the parameter.
    """
    if request.endpoint is None:
        return
    known = parameters_of(current_app.view_functions[request.endpoint])
    for name, values in request.args.lists():
        parameter = known.get(name)
        if parameter is None:
            raise InvalidInputError(name, "There is no such parameter here.")
        if len(values) > 1 and not parameter.is_repeatable:
            raise InvalidInputError(name, "This parameter may be given once.")
        if any("\0" in value for value in values):
            raise InvalidInputError(name, "This parameter holds a NUL.")
    for name, parameter in known.items():
        if parameter.is_required and name not in request.args:
            raise InvalidInputError(name, f"The parameter {name} is missing.")


def read_window() -> Window:
    """Read ``limit``, ``after`` and ``before``.

    Raises:
        InvalidInputError: a limit out of bounds, or both cursors at once.
    """
    after, before = request.args.get("after"), request.args.get("before")
    if after is not None and before is not None:
        raise InvalidInputError("before", "Give either after or before.")
    for name, cursor in (("after", after), ("before", before)):
        if cursor is not None and not 0 < len(cursor) <= MAX_CURSOR:
            raise InvalidInputError(name, "This is no cursor of ours; take next or prev.")
    return Window(_limit(request.args.get("limit")), after, before)


def _limit(text: str | None) -> int:
    if text is None:
        return DEFAULT_LIMIT
    if not (text.isascii() and text.isdecimal() and len(text) <= 3 and 0 < int(text) <= MAX_LIMIT):  # noqa: PLR2004
        raise InvalidInputError("limit", f"limit must be a whole number from 1 to {MAX_LIMIT}.")
    return int(text)
