"""Declare what a request's JSON body may hold, and read it strictly."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable
from functools import wraps
from typing import Any, Final, NoReturn, TypedDict, TypeVar

import msgspec
from flask import request

from dashboard.api.bodies import read_body
from dashboard.api.problem import ProblemError
from fencepost.errors import InvalidInputError

MAX_BODY_BYTES: Final = 65_536

_MAX_DIGITS: Final = 18  # what fits a bigint; longer numbers would only be cut somewhere else
_JSON: Final = "application/json"
_NAMES: Final = re.compile(r"\.(\w+)")  # in a place such as `$.filter.state[0]`

View = TypeVar("View", bound=Callable[..., Any])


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
