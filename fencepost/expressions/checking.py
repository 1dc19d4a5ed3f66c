"""Static checks that reject an expression on saving if it would fail for every payload."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final

from fencepost.expressions import advice
from fencepost.expressions.functions import MAX_CEL_DURATION
from fencepost.expressions.programs import check_syntax_and_parse, evaluate_subexpression
from fencepost.expressions.signatures import (
    ALL_CEL_TYPES,
    DATE_PART_METHODS,
    JSON_TYPES,
    NUMBER_TYPES,
    SIGNATURES_BY_FUNCTION,
    CelTypeSet,
    function_result_types,
)
from fencepost.expressions.syntax import (
    LOOP_MACROS,
    ExpressionError,
    Node,
    strip_parentheses,
    uint_literal_map_keys,
)
from fencepost.expressions.values import cel_value_to_json_bytes

_BOOL_TYPE = CelTypeSet({"bool"})
_STRING_TYPE = CelTypeSet({"string"})
_EVENT_FIELD_TYPES: Final = {
    "id": _STRING_TYPE,
    "refs": CelTypeSet({"map"}),
    "tenant": _STRING_TYPE | {"null"},
    "time": CelTypeSet({"timestamp"}),
    "type": _STRING_TYPE,
}
# The type of the variable `event`. It is compared with `is`, to tell the event from other maps.
_EVENT_VARIABLE_TYPE: Final = CelTypeSet({"map"})
_TYPES_BY_GLOBAL_VARIABLE: Final = {
    "event": _EVENT_VARIABLE_TYPE,
    "payload": JSON_TYPES | {"bytes"},
}
_CEL_TYPE_IDENTIFIERS: Final = "bool bytes double int list map null_type string type uint".split()  # noqa: SIM905
_FUNCTION_AND_MACRO_NAMES: Final = {
    name for name in SIGNATURES_BY_FUNCTION if name[0].isalpha()
} - {"in"} | {
    "has",
    *LOOP_MACROS,
}
_SAMPLE_TARGET_BY_METHOD: Final[dict[str, object]] = {
    "matches": "",
    **dict.fromkeys(DATE_PART_METHODS.split(), datetime(2000, 1, 1, tzinfo=UTC)),
}
"""For each method, a value to call it on in order to validate a constant regex or time zone."""
_ROUNDING_FUNCTIONS: Final = frozenset({"math.ceil", "math.floor", "math.round", "math.trunc"})


def check_statically(purpose: str, text: str) -> None:
    """Raise ExpressionError for the first mistake in a ``filter`` or a ``transform``."""
    tree = check_syntax_and_parse(text)
    types = _infer_node_types(tree, _TYPES_BY_GLOBAL_VARIABLE)
    if purpose == "filter" and "bool" not in types:
        raise ExpressionError(advice.NOT_A_CONDITION_MESSAGE)
    if purpose == "transform":
        if not types & {"map", "list", "string"}:
            raise ExpressionError(advice.BAD_BODY_TYPE_MESSAGE)
        _check_result_fits_json(tree)
    _check_constant_subexpressions(tree)


def _infer_node_types(node: Node, variables: Mapping[str, CelTypeSet]) -> CelTypeSet:
    """Return the types that a node may have."""
    if node.kind == "loop":
        return _infer_loop_result_types(node, variables)
    if node.kind == "call" and node.name not in SIGNATURES_BY_FUNCTION:
        if node.name in _FUNCTION_AND_MACRO_NAMES:
            usage = "has(payload.a), or payload.lines.exists(line, line.total > 1)"
            raise ExpressionError(f"{node.name}() is used as in {usage}", node.at)
        raise advice.unknown_name_error(node, "function", _FUNCTION_AND_MACRO_NAMES)
    short_circuit_text = {"&&": "false", "||": "true"}.get(node.name)
    if any(part.source_text == short_circuit_text for part in node.parts) and _is_constant(node):
        return _BOOL_TYPE  # a constant && or || short-circuits, so skip its other operands
    keys = uint_literal_map_keys(node)
    types = tuple(
        CelTypeSet({"int"}) if p in keys else _infer_node_types(p, variables) for p in node.parts
    )
    return _infer_types_from_operands(node, types, variables)


def _infer_types_from_operands(  # noqa: PLR0911 - a return per kind of node
    node: Node, types: tuple[CelTypeSet, ...], variables: Mapping[str, CelTypeSet]
) -> CelTypeSet:
    match node.kind:
        case "literal":
            return CelTypeSet({node.name})
        case "name" if node.name in variables:
            return variables[node.name]
        case "name" if node.name in _CEL_TYPE_IDENTIFIERS:
            return CelTypeSet({"type"})
        case "name":
            raise advice.unknown_name_error(node, "variable", variables)
        case "group":
            return types[0]
        case "list":
            return CelTypeSet({"list"})
        case "map":
            return _infer_map_types(node, types)
        case "field" | "has":
            return _infer_field_types(node, types[0])
        case _:
            return _infer_call_types(node, types)


def _infer_field_types(node: Node, container_types: CelTypeSet) -> CelTypeSet:
    if "map" not in container_types:
        raise advice.operand_type_error(node, [container_types])
    if container_types is _EVENT_VARIABLE_TYPE and node.name not in _EVENT_FIELD_TYPES:
        raise advice.unknown_name_error(node, "field of event named", _EVENT_FIELD_TYPES)
    if node.kind == "has":
        return _BOOL_TYPE
    if container_types is _EVENT_VARIABLE_TYPE:
        return _EVENT_FIELD_TYPES[node.name]
    return _infer_item_types(container_types)


def _infer_item_types(container_types: CelTypeSet) -> CelTypeSet:
    """Return the possible types of a list's or map's items: JSON in the payload, otherwise any."""
    return (
        JSON_TYPES
        if container_types in (JSON_TYPES, _TYPES_BY_GLOBAL_VARIABLE["payload"])
        else ALL_CEL_TYPES
    )


def _infer_loop_result_types(node: Node, variables: Mapping[str, CelTypeSet]) -> CelTypeSet:
    collection, variable, *bodies = node.parts
    types = _infer_node_types(collection, variables)
    if not types & {"list", "map"}:
        raise advice.operand_type_error(node, [types])
    max_bodies = 2 if node.name == "map" else 1
    if len(bodies) > max_bodies:
        raise ExpressionError(f"{node.name}() takes one variable and one expression", node.at)
    loop_variables = {**variables, variable.name: _infer_item_types(types)}
    if node.name == "map":
        _infer_node_types(bodies.pop(), loop_variables)
    for body in bodies:
        _require_bool_type(body, _infer_node_types(body, loop_variables))
    return CelTypeSet({"list"}) if node.name in {"map", "filter"} else _BOOL_TYPE


def _infer_map_types(node: Node, types: tuple[CelTypeSet, ...]) -> CelTypeSet:
    literal_keys = set()
    for key, key_types in zip(node.parts[::2], types[::2], strict=True):
        # Refuse computed uint keys too, because the CEL library treats 1u and 1 as different keys.
        # A uint literal passes: it counts as an int here, and is rewritten to one.
        if not key_types & {"string", "int", "bool"}:
            raise advice.operand_value_error(node._replace(at=key.start))
        if key.kind == "literal":
            value = repr(evaluate_subexpression(key, {}))
            if value in literal_keys:
                raise ExpressionError(f"the key {key.source_excerpt} is repeated", key.start)
            literal_keys.add(value)
    return CelTypeSet({"map"})


def _infer_call_types(node: Node, types: tuple[CelTypeSet, ...]) -> CelTypeSet:
    if node.name in {"&&", "||", "!", "?"}:
        return _infer_logical_op_types(node, types)
    result = function_result_types(node.name, types)
    if not result:
        raise advice.operand_type_error(node, types)
    if node.name in {"==", "!="} and not _types_allow_equality(*types):
        raise advice.operand_type_error(node, types)
    _refuse_misleading_calls(node, types, result)
    if node.name == "[]":
        return _infer_item_types(types[0])
    return types[0] if node.name == "dyn" else result


def _infer_logical_op_types(node: Node, types: tuple[CelTypeSet, ...]) -> CelTypeSet:
    if node.name == "?":
        _require_bool_type(node.parts[0], types[0])
        return types[1] | types[2]
    for part, part_types in zip(node.parts, types, strict=True):
        _require_bool_type(part, part_types)
    return _BOOL_TYPE


def _refuse_misleading_calls(node: Node, types: tuple[CelTypeSet, ...], result: CelTypeSet) -> None:
    """Refuse calls whose types fit, but that cannot do what their author expects."""
    if node.name in _ROUNDING_FUNCTIONS and types[0] == {"int"}:
        raise ExpressionError("an int is whole already; use double() before dividing", node.at)
    if node.name == "getMilliseconds" and types[0] == {"duration"}:
        raise ExpressionError("CEL's libraries disagree on this; use getSeconds()", node.at)
    is_fixed_span = node.kind == "operator" and result == {"duration"} and _is_constant(node)
    if is_fixed_span and abs(evaluate_subexpression(node, {})) > MAX_CEL_DURATION:
        raise ExpressionError("a duration is at most 292 years long", node.at)
    if node.name in {"/", "%"} and node.parts[1].source_text == "0":
        raise advice.operand_value_error(node)


def _types_allow_equality(left: CelTypeSet, right: CelTypeSet) -> bool:
    return bool(
        left & right or (left & NUMBER_TYPES and right & NUMBER_TYPES) or {"null"} in (left, right)
    )


def _require_bool_type(node: Node, types: CelTypeSet) -> None:
    if "bool" not in types:
        raise advice.not_a_condition_error(node, types)


def _check_result_fits_json(node: Node) -> None:
    """Refuse map keys and constants in a transformation's result that JSON cannot represent."""
    node = strip_parentheses(node)
    if _is_constant(node):
        cel_value_to_json_bytes(evaluate_subexpression(node, {}))
    elif node.kind in {"list", "map"}:
        keys = node.parts[::2] if node.kind == "map" else ()
        for key in keys:
            if "string" not in _infer_node_types(key, _TYPES_BY_GLOBAL_VARIABLE):
                raise ExpressionError("the keys of a map must be strings", key.start)
        for part in node.parts:
            _check_result_fits_json(part)


def _check_constant_subexpressions(node: Node) -> None:
    """Evaluate the largest constant subexpressions, to raise their errors now."""
    if _is_constant(node):
        evaluate_subexpression(node, {})
        return
    for part in node.parts:
        _check_constant_subexpressions(part)
    has_argument = node.kind == "call" and len(node.parts) > 1
    if has_argument and node.name in _SAMPLE_TARGET_BY_METHOD and _is_constant(node.parts[1]):
        try:
            evaluate_subexpression(
                check_syntax_and_parse(f"it.{node.name}({node.parts[1].source_text})"),
                {"it": _SAMPLE_TARGET_BY_METHOD[node.name]},
            )
        except ExpressionError:
            raise advice.operand_value_error(node) from None


def _is_constant(node: Node, bound: frozenset[str] = frozenset()) -> bool:
    if node.kind == "loop":
        collection, variable, *bodies = node.parts
        inner_bound = bound | {variable.name}
        return _is_constant(collection, bound) and all(
            _is_constant(body, inner_bound) for body in bodies
        )
    if node.kind == "name":
        # A type name such as `int` is not constant either: an outer loop's variable may shadow it.
        return node.name in bound
    return all(_is_constant(part, bound) for part in node.parts)
