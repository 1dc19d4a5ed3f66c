"""The argument and result types of each CEL function and operator."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

CelTypeSet = frozenset[str]
"""The names of the CEL types that a value may have."""

JSON_TYPES: Final = CelTypeSet({"null", "bool", "int", "double", "string", "list", "map", "large"})
ALL_CEL_TYPES: Final = JSON_TYPES | {"uint", "bytes", "timestamp", "duration", "type"}
NUMBER_TYPES: Final = CelTypeSet({"int", "uint", "double", "large"})

DATE_PART_METHODS: Final = (
    "getFullYear getMonth getDate getDayOfMonth getDayOfWeek getDayOfYear"
    " getHours getMinutes getSeconds getMilliseconds"
)
_ARITHMETIC_OVERLOADS: Final = "int int: int, uint uint: uint, double double: double"

# Most functions that are written in Python take no uint, because Python cannot tell it from an int.
_OVERLOADS_BY_FUNCTION_GROUP: Final = {
    "!": "bool: bool",
    "?": "bool any any: any",
    "== !=": "any any: bool",
    "< <= > >=": "number number: bool, string string: bool, bytes bytes: bool, bool bool: bool,"
    " timestamp timestamp: bool, duration duration: bool",
    "in": "any list: bool, string|int|bool map: bool",
    "[]": "list int|uint: any, map string|int|bool: any",
    "+": f"{_ARITHMETIC_OVERLOADS}, string string: string, bytes bytes: bytes, list list: list,"
    " timestamp duration: timestamp, duration timestamp: timestamp, duration duration: duration",
    "-": f"{_ARITHMETIC_OVERLOADS}, timestamp duration: timestamp, timestamp timestamp: duration,"
    " duration duration: duration, int: int, double: double, duration: duration",
    "* /": _ARITHMETIC_OVERLOADS,
    "%": "int int: int, uint uint: uint",
    "bool": "bool|string: bool",
    "bytes": "bytes|string: bytes",
    "double": "number|string: double",
    "duration": "duration|string: duration",
    "dyn": "any: any",
    "int": "int|uint|double|string|timestamp: int",
    "string": "number|bool|string|bytes|timestamp|duration: string",
    "timestamp": "timestamp|string|int: timestamp",
    "type": "any: type",
    "uint": "int|uint|double|string: uint",
    "size": "string|bytes|list|map: int",
    "contains": "string string: bool, bytes bytes: bool, list|map any: bool",
    "startsWith endsWith matches": "string string: bool",
    DATE_PART_METHODS: "timestamp: int, timestamp string: int",
    "getHours getMinutes getSeconds getMilliseconds": "duration: int",
    "charAt": "string int: string",
    "indexOf lastIndexOf": "string string: int, string string int: int",
    "substring": "string int: string, string int int: string",
    "replace": "string string string: string, string string string int: string",
    "split": "string string: list, string string int: list",
    "join": "list: string, list string: string",
    "lowerAscii upperAscii trim strings.quote": "string: string",
    "reverse": "string: string, list: list",
    "slice": "string int int: string, list int int: list",
    "distinct sort": "list: list",
    "flatten": "list: list, list int: list",
    "first last": "list: any",
    "lists.range": "int: list",
    "sets.contains sets.equivalent sets.intersects": "list list: bool",
    "min max math.greatest math.least": "list|int|uint|double|string|timestamp|duration...: any",
    "sum": "list|int|double|duration...: any",
    "math.abs math.sign": "int: int, double: double",
    "math.ceil math.floor math.round math.trunc math.sqrt": "int|double: double",
    "math.isNaN math.isInf math.isFinite": "int|double: bool",
    "math.bitNot": "int: int",
    "math.bitAnd math.bitOr math.bitXor math.bitShiftLeft math.bitShiftRight": "int int: int",
    "base64.encode": "bytes|string: string",
    "base64.decode": "bytes|string: bytes",
    "toJson": "any: string",
    "truncate": "string int: string",
}

SIGNATURES_BY_FUNCTION: Final[dict[str, list[str]]] = {}
"""Each function's overloads, such as ``string int: string``. ``...`` means one or more."""
for _names, _forms in _OVERLOADS_BY_FUNCTION_GROUP.items():
    for _name in _names.split():
        SIGNATURES_BY_FUNCTION.setdefault(_name, []).extend(_forms.split(", "))


@lru_cache(maxsize=4096)
def function_result_types(name: str, arguments: tuple[CelTypeSet, ...]) -> CelTypeSet:
    """Return a function's possible result types, which are empty if no overload matches."""
    result = CelTypeSet()
    for form in SIGNATURES_BY_FUNCTION[name]:
        parameters, returns = form.split(": ")
        if parameters.endswith("..."):
            wanted = [parameters.removesuffix("...")] * max(1, len(arguments))
        else:
            wanted = parameters.split()
        if _arguments_match_overload(arguments, wanted):
            result |= _parse_type_names(returns)
    return result


def _arguments_match_overload(arguments: Sequence[CelTypeSet], wanted: Sequence[str]) -> bool:
    return len(arguments) == len(wanted) and all(
        given & _parse_type_names(words) for given, words in zip(arguments, wanted, strict=True)
    )


def _parse_type_names(names: str) -> CelTypeSet:
    groups = {"any": ALL_CEL_TYPES, "number": NUMBER_TYPES}
    return CelTypeSet(type_ for word in names.split("|") for type_ in groups.get(word, [word]))
