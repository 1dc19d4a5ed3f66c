"""Static checks that reject an expression on saving if it would fail for every payload."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final

from fencepost.expressions import advice
from fencepost.expressions.functions import MAX_DURATION
from fencepost.expressions.programs import evaluate, read
from fencepost.expressions.signatures import (
    ANY,
    CALENDAR,
    JSON,
    NUMBER,
    SIGNATURES,
    Types,
    result_of,
)
from fencepost.expressions.syntax import LOOPS, ExpressionError, Node, uint_keys, ungrouped
from fencepost.expressions.values import to_json

_BOOL = Types({"bool"})
_STRING = Types({"string"})
_EVENT_FIELDS: Final = {
    "id": _STRING,
    "refs": Types({"map"}),
    "tenant": _STRING | {"null"},
    "time": Types({"timestamp"}),
    "type": _STRING,
}
_EVENT: Final = Types({"map"})  # compared with `is`, to distinguish the event from other maps
_VARIABLES: Final = {"event": _EVENT, "payload": JSON | {"bytes"}}
_TYPE_NAMES: Final = "bool bytes double int list map null_type string type uint".split()  # noqa: SIM905
_FUNCTIONS: Final = {name for name in SIGNATURES if name[0].isalpha()} - {"in"} | {"has", *LOOPS}
_SAMPLES: Final[dict[str, object]] = {
    "matches": "",
    **dict.fromkeys(CALENDAR.split(), datetime(2000, 1, 1, tzinfo=UTC)),
}
"""Sample values to call these methods on, to validate a constant pattern or time zone."""
_ROUNDING: Final = frozenset({"math.ceil", "math.floor", "math.round", "math.trunc"})


def check(purpose: str, text: str) -> None:
    """Raise ExpressionError for the first mistake in a ``filter`` or a ``transform``."""
    tree = read(text)
    types = _infer(tree, _VARIABLES)
    if purpose == "filter" and "bool" not in types:
        raise ExpressionError(advice.NOT_A_CONDITION)
    if purpose == "transform":
        if not types & {"map", "list", "string"}:
            raise ExpressionError(advice.NOT_A_BODY)
        _check_body(tree)
    _try_constants(tree)


def _infer(node: Node, variables: Mapping[str, Types]) -> Types:
    """Return the types that a node may have."""
    if node.kind == "loop":
        return _loop(node, variables)
    if node.kind == "call" and node.name not in SIGNATURES:
        if node.name in _FUNCTIONS:
            usage = "has(payload.a), or payload.lines.exists(line, line.total > 1)"
            raise ExpressionError(f"{node.name}() is used as in {usage}", node.at)
        raise advice.unknown(node, "function", _FUNCTIONS)
    deciding = {"&&": "false", "||": "true"}.get(node.name)
    if any(part.text == deciding for part in node.parts) and _is_constant(node):
        return _BOOL  # short-circuits, so the other operands are not checked
    keys = uint_keys(node)
    types = tuple(Types({"int"}) if p in keys else _infer(p, variables) for p in node.parts)
    return _infer_from_parts(node, types, variables)


def _infer_from_parts(  # noqa: PLR0911 - a return per kind of node
    node: Node, types: tuple[Types, ...], variables: Mapping[str, Types]
) -> Types:
    match node.kind:
        case "literal":
            return Types({node.name})
        case "name" if node.name in variables:
            return variables[node.name]
        case "name" if node.name in _TYPE_NAMES:
            return Types({"type"})
        case "name":
            raise advice.unknown(node, "variable", variables)
        case "group":
            return types[0]
        case "list":
            return Types({"list"})
        case "map":
            return _map(node, types)
        case "field" | "has":
            return _field(node, types[0])
        case _:
            return _call(node, types)


def _field(node: Node, whole: Types) -> Types:
    if "map" not in whole:
        raise advice.misfit(node, [whole])
    if whole is _EVENT and node.name not in _EVENT_FIELDS:
        raise advice.unknown(node, "field of event named", _EVENT_FIELDS)
    if node.kind == "has":
        return _BOOL
    return _EVENT_FIELDS[node.name] if whole is _EVENT else _items(whole)


def _items(whole: Types) -> Types:
    """Return the possible types of a list's or map's items: JSON in the payload, otherwise any."""
    return JSON if whole in (JSON, _VARIABLES["payload"]) else ANY


def _loop(node: Node, variables: Mapping[str, Types]) -> Types:
    whole, variable, *bodies = node.parts
    if not (types := _infer(whole, variables)) & {"list", "map"}:
        raise advice.misfit(node, [types])
    if len(bodies) > (2 if node.name == "map" else 1):
        raise ExpressionError(f"{node.name}() takes one variable and one expression", node.at)
    inside = {**variables, variable.name: _items(types)}
    if node.name == "map":
        _infer(bodies.pop(), inside)
    for body in bodies:
        _require_condition(body, _infer(body, inside))
    return Types({"list"}) if node.name in {"map", "filter"} else _BOOL


def _map(node: Node, types: tuple[Types, ...]) -> Types:
    seen = set()
    for key, one in zip(node.parts[::2], types[::2], strict=True):
        # No uint keys: the CEL library treats 1u and 1 as different keys.
        if not one & {"string", "int", "bool"}:
            raise advice.refused(node._replace(at=key.start))
        if key.kind == "literal":
            if (value := repr(evaluate(key, {}))) in seen:
                raise ExpressionError(f"the key {key.quote} is repeated", key.start)
            seen.add(value)
    return Types({"map"})


def _call(node: Node, types: tuple[Types, ...]) -> Types:
    if node.name in {"&&", "||", "!", "?"}:
        return _logical(node, types)
    if not (result := result_of(node.name, types)):
        raise advice.misfit(node, types)
    if node.name in {"==", "!="} and not _may_be_equal(*types):
        raise advice.misfit(node, types)
    _refuse_pitfalls(node, types, result)
    if node.name == "[]":
        return _items(types[0])
    return types[0] if node.name == "dyn" else result


def _logical(node: Node, types: tuple[Types, ...]) -> Types:
    if node.name == "?":
        _require_condition(node.parts[0], types[0])
        return types[1] | types[2]
    for part, one in zip(node.parts, types, strict=True):
        _require_condition(part, one)
    return _BOOL


def _refuse_pitfalls(node: Node, types: tuple[Types, ...], result: Types) -> None:
    """Refuse calls whose types fit, but that cannot do what their author expects."""
    if node.name in _ROUNDING and types[0] == {"int"}:
        raise ExpressionError("an int is whole already; use double() before dividing", node.at)
    if node.name == "getMilliseconds" and types[0] == {"duration"}:
        raise ExpressionError("CEL's libraries disagree on this; use getSeconds()", node.at)
    is_fixed_span = node.kind == "operator" and result == {"duration"} and _is_constant(node)
    if is_fixed_span and abs(evaluate(node, {})) > MAX_DURATION:
        raise ExpressionError("a duration is at most 292 years long", node.at)
    if node.name in {"/", "%"} and node.parts[1].text == "0":
        raise advice.refused(node)


def _may_be_equal(one: Types, other: Types) -> bool:
    return bool(one & other or (one & NUMBER and other & NUMBER) or {"null"} in (one, other))


def _require_condition(node: Node, types: Types) -> None:
    if "bool" not in types:
        raise advice.no_condition(node, types)


def _check_body(node: Node) -> None:
    """Refuse the keys and constants that JSON cannot hold."""
    node = ungrouped(node)
    if _is_constant(node):
        to_json(evaluate(node, {}))
    elif node.kind in {"list", "map"}:
        for key in node.parts[::2] if node.kind == "map" else ():
            if "string" not in _infer(key, _VARIABLES):
                raise ExpressionError("the keys of a map must be strings", key.start)
        for part in node.parts:
            _check_body(part)


def _try_constants(node: Node) -> None:
    """Evaluate the largest constant subexpressions, to raise their errors now."""
    if _is_constant(node):
        evaluate(node, {})
        return
    for part in node.parts:
        _try_constants(part)
    has_argument = node.kind == "call" and len(node.parts) > 1
    if has_argument and node.name in _SAMPLES and _is_constant(node.parts[1]):
        try:
            evaluate(read(f"it.{node.name}({node.parts[1].text})"), {"it": _SAMPLES[node.name]})
        except ExpressionError:
            raise advice.refused(node) from None


def _is_constant(node: Node, bound: frozenset[str] = frozenset()) -> bool:
    if node.kind == "loop":
        whole, variable, *bodies = node.parts
        inside = bound | {variable.name}
        return _is_constant(whole, bound) and all(_is_constant(body, inside) for body in bodies)
    if node.kind == "name":
        return node.name in bound  # even a type's name may be shadowed by an outer loop's variable
    return all(_is_constant(part, bound) for part in node.parts)
