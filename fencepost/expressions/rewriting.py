"""Rewrites the constructs that the CEL library evaluates wrongly or not at all."""

from collections.abc import Callable
from functools import partial
from typing import Final

from fencepost.expressions.signatures import (
    ALL_CEL_TYPES,
    NUMBER_TYPES,
    SIGNATURES_BY_FUNCTION,
    CelTypeSet,
    function_result_types,
)
from fencepost.expressions.syntax import (
    ORDERING_OPERATORS,
    Node,
    text_with_children_rewritten,
    uint_literal_map_keys,
)
from fencepost.expressions.values import SEARCHED_OPERANDS, is_numeric_text

_MIN_MAX_FUNCTIONS: Final = frozenset({"min", "max", "math.least", "math.greatest"})


def with_cel_bug_workarounds(node: Node, *, has_large: bool = False) -> str:
    """Return an expression's text with workarounds for CEL library bugs; see ``functions.py``.

    ``has_large`` is for a payload with wrapped integers, which the library cannot compare.
    """
    parts = {part.start: with_cel_bug_workarounds(part, has_large=has_large) for part in node.parts}
    # Convert uint literals used as map keys to int: the CEL library treats 1u and 1 as different.
    for key in uint_literal_map_keys(node):
        parts[key.start] = (
            f"({key.source_text} <= 9223372036854775807u ? int({key.source_text}) :"
            f" {key.source_text})"
        )
    if has_large and node.kind in {"call", "operator"} and node.name in {"+", "size", "bytes"}:
        # An integer beyond 64 bits reaches the CEL library as bytes, which +, size() and bytes()
        # would wrongly accept. Force an error with 1 / 0 instead.
        parts = {
            part.start: _text_evaluating_value_once(
                part, parts[part.start], lambda v: f"_is_large({v}) ? 1 / 0 : {v}"
            )
            for part in node.parts
        }
    texts = list(parts.values())
    if _may_miss_for_numeric_text(node):
        return _with_operands(node, texts, partial(_compare_with_check, node, has_large=has_large))
    workaround = _rewrite_for_cel_bugs(node, texts)
    if not workaround and has_large:
        workaround = _rewrite_for_large_ints(node, texts)
    if not workaround and _may_order_numeric_texts(node):
        workaround = _with_operands(node, texts, partial(_order_with_check, node.name))
    return workaround or text_with_children_rewritten(node, lambda part: parts[part.start])


def _rewrite_for_cel_bugs(node: Node, texts: list[str]) -> str | None:  # noqa: C901, PLR0911 - case per bug
    def evaluating_first_operand_once(write: Callable[[str], str]) -> str:
        return _text_evaluating_value_once(node.parts[0], texts[0], write)

    match node.kind, node.name, texts:
        # The CEL library's size() counts a string's bytes, not its characters.
        case "call", "size", [_]:
            return evaluating_first_operand_once(
                lambda v: f"type({v}) == type('') ? _size({v}) : size({v})"
            )
        case "call", "string", [_]:
            return evaluating_first_operand_once(lambda v: f"_string({v}, string({v}))")
        case "call", "timestamp", [_]:
            return evaluating_first_operand_once(
                lambda v: f"timestamp(_timestamp({v}, string({v})))"
            )
        case "call", "duration", [_]:
            return evaluating_first_operand_once(
                lambda v: f"_is_duration_text({v}) ? duration({v}) : {v}"
            )
        # The CEL library has matches() only as a method, so turn matches(a, b) into a.matches(b).
        case "call", "matches", [text, pattern] if node.at == node.start:
            return f"({text}).matches({pattern})"
        # The CEL library accepts -true, and overflows when it negates the lowest int.
        case "operator", "-", [_]:
            return evaluating_first_operand_once(lambda v: f"_can_negate({v}) ? -{v} : {v}")
        # The CEL library simplifies !!x to x without checking that x is a bool.
        case "operator", "!", [operand]:
            return f"!({operand})"
        case "operator", "+", [left, right] if node.parts[0][:2] == ("call", "duration"):
            # Swap the operands: the CEL library has timestamp + duration, but not the reverse.
            return f"({right} + {left})"
        case "operator", "+", [left, right] if _may_be_map(node.parts[1]):
            # For list + map the CEL library appends the map's keys, so force an error with 1 / 0.
            checked = _text_evaluating_value_once(
                node.parts[1], right, lambda v: f"type({v}) == type({{}}) ? 1 / 0 : {v}"
            )
            return f"{left} + {checked}"
        case "call", name, _ if name in _MIN_MAX_FUNCTIONS and any(map(_is_uint, node.parts)):
            # min and max run in Python, which would turn a uint into an int. So look up the
            # result's position, and return the original argument.
            return f"[[{', '.join(texts)}]].map(_v, _v[_position(_v, {name}(_v))])[0]"
        case "map", _, [_, _, _, *_] if any(key.kind != "literal" for key in node.parts[::2]):
            entries = ", ".join(map("{}: {}".format, texts[::2], texts[1::2], strict=True))
            return f"(_are_distinct([{', '.join(texts[::2])}]) ? {{{entries}}} : null)"
        case _:
            return None


def _rewrite_for_large_ints(node: Node, texts: list[str]) -> str | None:
    match node.kind, node.name, texts:
        case "operator", operator, [left, right] if operator in ORDERING_OPERATORS:
            return f"(_compare({left}, {right}) {operator} 0.0)"
        case "operator", "==" | "!=", [left, right]:
            return f"(_equal({left}, {right}) {node.name} true)"
        case "operator", "in", [item, _] if node.parts[1].kind == "list":
            return f"contains({texts[1]}, {item})"
        case "call", "type", [value]:
            return _text_evaluating_value_once(
                node.parts[0], value, lambda v: f"_is_large({v}) ? type(0) : type({v})"
            )
        case _:
            return None


def _may_miss_for_numeric_text(node: Node) -> bool:
    """Return whether a node may compare ``0`` with ``"0.00"``, which CEL just calls unequal."""
    is_comparison = node.kind in {"call", "operator"} and node.name in SEARCHED_OPERANDS
    if not is_comparison or node.name in ORDERING_OPERATORS or len(node.parts) != 2:  # noqa: PLR2004
        return False
    left, right = map(_types_compared, node.parts, SEARCHED_OPERANDS[node.name], strict=True)
    return any(
        one & NUMBER_TYPES and "string" in other for one, other in ((left, right), (right, left))
    )


def _types_compared(node: Node, is_searched: bool) -> CelTypeSet:  # noqa: FBT001
    """Return the types that an operand or its items may have. Only numeric text is a string."""
    if is_searched and node.kind == "list":
        return CelTypeSet(type_ for part in node.parts for type_ in _types_compared(part, False))
    if node.kind == "literal":
        is_words = node.name == "string" and not is_numeric_text(node.source_text.strip("rR'\""))
        return CelTypeSet() if is_words else CelTypeSet({node.name})
    if node.kind == "call" and node.name in SIGNATURES_BY_FUNCTION and not is_searched:
        return function_result_types(node.name, (ALL_CEL_TYPES,) * len(node.parts))
    return ALL_CEL_TYPES


def _compare_with_check(node: Node, left: str, right: str, *, has_large: bool) -> str:
    """Make a comparison fail, as ``>`` does, if it is false and has a number and a numeric text."""
    positive = node._replace(name="==") if node.name == "!=" else node
    if node.name == "contains":
        found = f"({left}).contains({right})"
    elif node.kind == "call":
        found = f"{node.name}({left}, {right})"
    else:
        found = f"{left} {positive.name} {right}"
    if has_large:
        found = _rewrite_for_large_ints(positive, [left, right]) or found
    missed = f"!_are_comparable('{node.name}', {left}, {right})"
    if positive.name == "==":  # spares most comparisons the call to Python
        missed = f"type({left}) != type({right}) && {missed}"
    return f"{'!' if node.name == '!=' else ''}({found} || {missed})"


def _may_order_numeric_texts(node: Node) -> bool:
    is_ordering = node.kind == "operator" and node.name in ORDERING_OPERATORS
    return is_ordering and all("string" in _types_compared(part, False) for part in node.parts)


def _order_with_check(operator: str, left: str, right: str) -> str:
    checked = f"_compare({left}, {right}) {operator} 0.0"
    return f"type({left}) == string ? {checked} : {left} {operator} {right}"


def _with_operands(node: Node, texts: list[str], write: Callable[[str, str], str]) -> str:
    """Return a text that repeats two operands, but evaluates a costly one only once."""
    if all(map(_is_cheap, node.parts)):
        return f"({write(*texts)})"
    return f"[[{', '.join(texts)}]].map(_v, {write('_v[0]', '_v[1]')})[0]"


def _is_uint(node: Node) -> bool:
    return node.name == "uint" and node.kind in {"literal", "call"}


def _is_cheap(node: Node) -> bool:
    is_plain = node.kind in {"literal", "name", "field", "list"}
    return is_plain and all(map(_is_cheap, node.parts))


def _may_be_map(node: Node) -> bool:
    gives_any = node.name in {"[]", "dyn", "first", "last", "min", "max"}
    return gives_any or node.kind in {"name", "field", "group", "map"}


def _text_evaluating_value_once(node: Node, text: str, write: Callable[[str], str]) -> str:
    """Write an expression that needs a value several times, and computes it only once."""
    while node.kind == "field":
        (node,) = node.parts
    return f"({write(text)})" if node.kind == "name" else f"[{text}].map(_v, {write('_v')})[0]"
