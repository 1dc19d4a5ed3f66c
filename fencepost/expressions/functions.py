"""The functions registered with the CEL library: its extensions, ours, and fixes for built-ins.

The library tries its own function of a name first, and ours only for other types of arguments.
Names that begin with ``_`` are called by what ``rewriting.py`` writes.
"""

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from decimal import Decimal
from functools import partial
from typing import Any, Final
from zoneinfo import ZoneInfo

import msgspec

from fencepost.expressions.library import stdlib
from fencepost.expressions.signatures import CelTypeSet, function_result_types
from fencepost.expressions.values import (
    CEL_NATIVE_INT_RANGE,
    are_cel_values_equal,
    are_misordered_as_text,
    cel_type_name,
    cel_value_to_json_bytes,
    compares_number_with_numeric_text,
    is_wrapped_large_int,
    unwrap_large_ints,
)

MAX_CEL_DURATION: Final = timedelta(microseconds=2**63 // 1000)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_INT64_RANGE: Final = range(-(2**63), 2**63)
_TIMESTAMP_PATTERN: Final = re.compile(
    r"(\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d)(\.\d+)?(Z|[+-]\d\d:\d\d)"
)
_UTC_OFFSET_PATTERN: Final = re.compile(r"([+-]?)(\d\d):([0-5]\d)")
_NUMBER_AND_TIME_UNIT_PATTERN: Final = re.compile(r"(\d+\.?\d*|\.\d+)(ns|us|µs|ms|s|m|h)")
_NANOSECONDS_PER_UNIT: Final = {
    "ns": 1, "us": 10**3, "µs": 10**3, "ms": 10**6, "s": 10**9, "m": 60 * 10**9, "h": 3600 * 10**9,
}  # fmt: skip
_DATE_PART_GETTERS: Final[dict[str, Callable[[datetime], int]]] = {
    "getFullYear": lambda at: at.year,
    "getMonth": lambda at: at.month - 1,
    "getDate": lambda at: at.day,
    "getDayOfMonth": lambda at: at.day - 1,
    "getDayOfWeek": lambda at: at.isoweekday() % 7,
    "getDayOfYear": lambda at: at.timetuple().tm_yday - 1,
    "getHours": lambda at: at.hour,
    "getMinutes": lambda at: at.minute,
    "getSeconds": lambda at: at.second,
    "getMilliseconds": lambda at: at.microsecond // 1000,
}


def _fail_expression_unless(condition: object) -> bool:
    """Fail the expression unless ``condition`` holds. ``advice.py`` supplies the message."""
    if not condition:
        raise ValueError
    return True


# Times are returned to the CEL library as text, because Python's types lack nanoseconds.


def _format_utc_timestamp(value: object, text: str) -> str:
    """Return a timestamp as UTC text, or the library's getHours() etc. would use its offset."""
    fraction = ""
    if type(value) is int:
        at = _EPOCH + timedelta(seconds=value)
    elif match := _TIMESTAMP_PATTERN.fullmatch(text.upper()):
        at = datetime.fromisoformat(match[1] + match[3])
        fraction = match[2] or ""
    else:
        raise ValueError
    return f"{at.astimezone(UTC).replace(tzinfo=None).isoformat()}{fraction}Z"


def _duration_nanoseconds(text: str) -> int:
    """Return the length of a duration, without its sign."""
    spans = text[1:] if text.startswith(("+", "-")) else text
    _fail_expression_unless(
        spans == "0" or (spans and not _NUMBER_AND_TIME_UNIT_PATTERN.sub("", spans))
    )
    return int(
        sum(
            Decimal(count) * _NANOSECONDS_PER_UNIT[unit]
            for count, unit in _NUMBER_AND_TIME_UNIT_PATTERN.findall(spans)
        )
    )


def _is_duration_text(value: str | timedelta) -> bool:
    """Return whether a value is duration text, and raise if that text is invalid or too long.

    The CEL library would ignore what it cannot parse, and clamp a duration that is too long.
    """
    if isinstance(value, timedelta):
        return False
    return _fail_expression_unless(_duration_nanoseconds(value) in _INT64_RANGE)


def _correct_cel_string_result(value: object, text: str) -> str:
    """Fix ``text``, the result of the CEL library's ``string(value)``."""
    if isinstance(value, bytes):
        return str(unwrap_large_ints(value)) if is_wrapped_large_int(value) else value.decode()
    if isinstance(value, timedelta):
        _fail_expression_unless(abs(value) <= MAX_CEL_DURATION)
        # The CEL library wraps a negative duration's length around at 2**64 ns; undo that.
        length = min(_duration_nanoseconds(text), 2**64 - _duration_nanoseconds(text))
        sign = "-" if text.startswith("-") else ""
        return f"{sign}{Decimal(length).scaleb(-9).normalize():f}s"
    return _format_utc_timestamp(value, text) if isinstance(value, datetime) else text


def _get_date_part_in_zone(read: Callable[[datetime], int], at: datetime, name: str) -> int:
    zone: tzinfo
    if match := _UTC_OFFSET_PATTERN.fullmatch(name):
        offset = timedelta(hours=int(match[2]), minutes=int(match[3]))
        if match[1] == "-":
            offset = -offset
        zone = timezone(offset)
    else:
        zone = ZoneInfo(name)
    return read(at.astimezone(zone))


def _cel_contains(container: Any, item: object) -> bool:  # noqa: ANN401 - any value of an expression
    if isinstance(item, str) or isinstance(container, bytes):
        return item in container
    return any(are_cel_values_equal(item, one) for one in container)


def _cel_contains_all(items: list[object], others: list[object]) -> bool:
    return all(_cel_contains(items, other) for other in others)


def _distinct_items(items: list[object]) -> list[object]:
    unique_items: list[object] = []
    for item in items:
        if not _cel_contains(unique_items, item):
            unique_items.append(item)
    return unique_items


def _call_on_orderable_items(function: Callable[[list[Any]], object], *arguments: Any) -> object:  # noqa: ANN401
    """Call min, max or sort, rejecting large integers and booleans mixed with other types."""
    items = arguments[0] if len(arguments) == 1 and isinstance(arguments[0], list) else arguments
    _fail_expression_unless(len({isinstance(item, bool) for item in items}) <= 1)
    _fail_expression_unless(not any(map(is_wrapped_large_int, items)))
    return function(list(items))


def _three_way_compare(one: object, other: object) -> float:
    """Return -1, 0 or 1 by the order of two values, or NaN. Handles integers beyond 64 bits."""
    _fail_expression_unless(
        function_result_types(
            "<", (CelTypeSet({cel_type_name(one)}), CelTypeSet({cel_type_name(other)}))
        )
    )
    _fail_expression_unless(not are_misordered_as_text(one, other))
    left = unwrap_large_ints(one)
    right = unwrap_large_ints(other)
    if left == right:
        return 0.0
    if left > right:
        return 1.0
    return -1.0 if left < right else float("nan")


def _truncate_with_ellipsis(text: str, max_length: int) -> str:
    if len(text) <= max_length:
        return text
    return text[: max(0, max_length - 1)] + "…"


def _with_type_checks(name: str, function: Callable[..., object]) -> Callable[..., object]:
    """Wrap a function to check its argument types, and that an integer result fits in 64 bits."""

    def checked_call(*arguments: object) -> object:
        _fail_expression_unless(
            function_result_types(
                name, tuple(CelTypeSet({cel_type_name(one)}) for one in arguments)
            )
        )
        result = function(*arguments)
        if isinstance(result, int) and result not in _INT64_RANGE:
            _fail_expression_unless(
                result in CEL_NATIVE_INT_RANGE and name not in {"math.abs", "sum"}
            )
        return result

    return checked_call


_USER_CALLABLE_FUNCTIONS: Final[dict[str, Callable[..., Any]]] = {
    **stdlib.STDLIB_FUNCTIONS,
    **{name: partial(_get_date_part_in_zone, read) for name, read in _DATE_PART_GETTERS.items()},
    **dict.fromkeys(("min", "math.least"), partial(_call_on_orderable_items, min)),
    **dict.fromkeys(("max", "math.greatest"), partial(_call_on_orderable_items, max)),
    "sort": partial(_call_on_orderable_items, sorted),
    "contains": _cel_contains,
    "distinct": _distinct_items,
    "first": lambda items: items[0],
    "last": lambda items: items[-1],
    "sets.contains": _cel_contains_all,
    "sets.equivalent": lambda items, others: (
        _cel_contains_all(items, others) and _cel_contains_all(others, items)
    ),
    "sets.intersects": lambda items, others: any(_cel_contains(items, other) for other in others),
    "double": lambda large: float(unwrap_large_ints(large)),
    "int": lambda at: (at - _EPOCH) // timedelta(seconds=1),
    "string": lambda truth: str(truth).lower(),
    "toJson": lambda value: msgspec.json.format(cel_value_to_json_bytes(value), indent=2).decode(),
    "truncate": _truncate_with_ellipsis,
}

REGISTERED_CEL_FUNCTIONS: Final[dict[str, Callable[..., Any]]] = {
    **{
        name: _with_type_checks(name, function)
        for name, function in _USER_CALLABLE_FUNCTIONS.items()
    },
    "_size": len,
    "_position": list.index,
    "_string": _correct_cel_string_result,
    "_timestamp": _format_utc_timestamp,
    "_is_duration_text": _is_duration_text,
    "_can_negate": lambda value: _fail_expression_unless(
        not isinstance(value, bool) and value != _INT64_RANGE.start
    ),
    "_are_distinct": lambda keys: _fail_expression_unless(len(_distinct_items(keys)) == len(keys)),
    "_is_large": is_wrapped_large_int,
    "_compare": _three_way_compare,
    "_are_comparable": lambda name, left, right: _fail_expression_unless(
        not compares_number_with_numeric_text(name, left, right)
    ),
    "_equal": are_cel_values_equal,
}
