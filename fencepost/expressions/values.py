"""Converts payloads to CEL values, and CEL values to JSON."""

import base64
import json
import math
import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal, InvalidOperation
from typing import Any, Final

import msgspec

from fencepost.expressions.syntax import ORDERING_OPERATORS, ExpressionError

CEL_NATIVE_INT_RANGE: Final = range(-(2**63), 2**64)
"""The integers that the CEL library represents exactly; it would round others to doubles.

Those are *wrapped*: passed as bytes (a type that JSON lacks), with ``_WRAPPED_INT_PREFIX`` before
the digits.
"""
_WRAPPED_INT_PREFIX: Final = b"\xfflarge"
_LARGE_INT_PREFIX_BASE64: Final = base64.b64encode(_WRAPPED_INT_PREFIX)

SEARCHED_OPERANDS: Final = {
    **dict.fromkeys(("==", "!=", *ORDERING_OPERATORS), (False, False)),
    "in": (False, True),
    "contains": (True, False),
    **dict.fromkeys(("sets.contains", "sets.equivalent", "sets.intersects"), (True, True)),
}
"""For each comparison, whether it looks at the items of its first and of its second operand."""

_CEL_NAME_BY_PYTHON_TYPE: Final = {
    type(None): "null", bool: "bool", int: "int", float: "double", str: "string", bytes: "bytes",
    list: "list", dict: "map", datetime: "timestamp", timedelta: "duration",
}  # fmt: skip
_DIGIT_TO_ZERO_TABLE: Final = bytes.maketrans(b"123456789", b"0" * 9)
_NUMERIC_TEXT_PATTERN: Final = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?", re.ASCII)
_split_into_raw_json_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def cel_type_name(value: object) -> str:
    """Return the CEL name of a value's type, or ``large`` for an integer beyond 64 bits."""
    return "large" if is_wrapped_large_int(value) else _CEL_NAME_BY_PYTHON_TYPE[type(value)]


def is_wrapped_large_int(value: object) -> bool:
    """Return whether a value stands for an integer of more than 64 bits."""
    return isinstance(value, bytes) and value.startswith(_WRAPPED_INT_PREFIX)


def payload_to_cel_value(payload: bytes, fields: Sequence[str] | None) -> tuple[object, bool]:
    """Return a payload as JSON, or else as text or bytes, and whether it has wrapped integers.

    If ``fields`` is given, the other keys of a top-level object may be omitted.
    """
    value = decode_payload_fields(payload, fields)
    if b"0" * 19 not in payload.translate(_DIGIT_TO_ZERO_TABLE):
        return value, False
    wrapped: list[int] = []
    return _wrap_large_ints(value, wrapped), bool(wrapped)


def decode_payload_fields(payload: bytes, fields: Sequence[str] | None) -> object:
    """Like ``payload_to_cel_value``, but leave large integers as they are."""
    try:
        if fields is None:
            return msgspec.json.decode(payload)
        parts = _split_into_raw_json_fields(payload)
        return {name: msgspec.json.decode(parts[name]) for name in fields if name in parts}
    except msgspec.DecodeError, ValueError, RecursionError:
        for decode in (_decode_json_leniently, bytes.decode):
            with suppress(ValueError, RecursionError):
                return decode(payload)
        return payload


def _decode_json_leniently(payload: bytes) -> object:
    """Decode JSON that has a byte order mark, huge numbers or lone surrogates (read as ``?``)."""
    return json.loads(json.dumps(json.loads(payload), ensure_ascii=False).encode(errors="replace"))


def _wrap_large_ints(value: object, wrapped: list[int]) -> object:
    if isinstance(value, dict):
        return {key: _wrap_large_ints(item, wrapped) for key, item in value.items()}
    if isinstance(value, list):
        return [_wrap_large_ints(item, wrapped) for item in value]
    if isinstance(value, int) and value not in CEL_NATIVE_INT_RANGE:
        wrapped.append(value)
        return b"%s%d" % (_WRAPPED_INT_PREFIX, value)
    return value


def unwrap_large_ints(value: Any) -> Any:  # noqa: ANN401 - any value of an expression
    """Turn the bytes that stand for integers beyond 64 bits back into integers, at any depth."""
    if isinstance(value, dict):
        return {key: unwrap_large_ints(item) for key, item in value.items()}
    if isinstance(value, list):
        return [unwrap_large_ints(item) for item in value]
    return int(value.removeprefix(_WRAPPED_INT_PREFIX)) if is_wrapped_large_int(value) else value


def are_cel_values_equal(one: object, other: object) -> bool:
    """Test two values for equality as CEL does: unlike in Python, ``true`` does not equal 1."""
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(are_cel_values_equal, one, other, strict=True))
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(
            are_cel_values_equal(one[key], other[key]) for key in one
        )
    if is_wrapped_large_int(one) or is_wrapped_large_int(other):
        one = unwrap_large_ints(one)
        other = unwrap_large_ints(other)
    return one == other and isinstance(one, bool) == isinstance(other, bool)


def is_numeric_text(value: object) -> bool:
    """Return whether a value is a number that is written as a string, as a decimal is published."""
    return isinstance(value, str) and bool(_NUMERIC_TEXT_PATTERN.fullmatch(value))


def compares_number_with_numeric_text(name: str, left: Any, right: Any) -> bool:  # noqa: ANN401
    """Return whether an operator or function would compare, say, ``0`` with ``"0.00"``."""
    ones, others = (
        value if is_searched and isinstance(value, list | dict) else [value]
        for value, is_searched in zip((left, right), SEARCHED_OPERANDS[name], strict=True)
    )
    return any(
        any(map(_is_number, numbers)) and any(map(is_numeric_text, texts))
        for numbers, texts in ((ones, others), (others, ones))
    )


def are_misordered_as_text(one: Any, other: Any) -> bool:  # noqa: ANN401
    """Return whether two numeric texts have another order than their numbers, as 100 and 20 do."""
    if not (is_numeric_text(one) and is_numeric_text(other)):
        return False
    with suppress(InvalidOperation):  # an exponent beyond any number
        first, second = Decimal(one), Decimal(other)
        return (one < other, one > other) != (first < second, first > second)
    return False


def _is_number(value: object) -> bool:
    return type(value) in {int, float} or is_wrapped_large_int(value)


def cel_value_to_json_bytes(value: object) -> bytes:
    """Return a value as JSON with sorted keys."""
    try:
        data = msgspec.json.encode(value, order="sorted")
    except TypeError:
        raise ExpressionError("the keys of a map must be strings") from None
    if _LARGE_INT_PREFIX_BASE64 in data:
        data = msgspec.json.encode(unwrap_large_ints(value), order="sorted")
    # The encoder writes infinity and NaN as null.
    if b"null" in data and not _has_only_finite_numbers(value):
        raise ExpressionError("JSON has no infinity and no NaN; test with math.isFinite() first")
    return data


def _has_only_finite_numbers(value: object) -> bool:
    if isinstance(value, dict | list):
        items = value.values() if isinstance(value, dict) else value
        return all(map(_has_only_finite_numbers, items))
    return not isinstance(value, float) or math.isfinite(value)
