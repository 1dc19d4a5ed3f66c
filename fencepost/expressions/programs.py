"""Compiles and evaluates expressions with the CEL library, and finds the cause of a failure."""

import time
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from fencepost.expressions import advice
from fencepost.expressions.functions import REGISTERED_CEL_FUNCTIONS
from fencepost.expressions.library import cel
from fencepost.expressions.rewriting import with_cel_bug_workarounds
from fencepost.expressions.signatures import (
    SIGNATURES_BY_FUNCTION,
    CelTypeSet,
    function_result_types,
)
from fencepost.expressions.syntax import (
    ORDERING_OPERATORS,
    ExpressionError,
    Node,
    build_syntax_tree,
    strip_parentheses,
)
from fencepost.expressions.values import (
    SEARCHED_OPERANDS,
    are_misordered_as_text,
    cel_type_name,
    compares_number_with_numeric_text,
)

_FAILURE_SEARCH_LIMIT_SECONDS: Final = 0.1
"""Processor time for finding the cause of a failure. After that the message is less precise."""

_cached_cel_compile = lru_cache(maxsize=4096)(cel.compile)


@lru_cache(maxsize=4096)
def check_syntax_and_parse(text: str) -> Node:
    """Return the tree of an expression, or raise ExpressionError for its syntax."""
    try:
        _cached_cel_compile(text)
    except ValueError as error:
        raise advice.convert_syntax_error(text, error) from None
    return build_syntax_tree(text)


def compile_subexpression(node: Node, *, has_large: bool = False) -> cel.Program:
    """Compile a subexpression, rewritten to work around the CEL library's bugs."""
    try:
        return _cached_cel_compile(with_cel_bug_workarounds(node, has_large=has_large))
    except ValueError:
        raise ExpressionError("it is nested too deeply") from None


def evaluate_subexpression(node: Node, variables: Mapping[str, object]) -> Any:  # noqa: ANN401 - any value
    """Return the value of a part of an expression, or raise ExpressionError."""
    finder = FailureCauseFinder(variables)
    try:
        return finder.evaluate_node(node)
    except Exception:  # noqa: BLE001 - the library raises many kinds
        raise finder.find_cause(node) from None


class FailureCauseFinder:
    """Evaluates the parts of a failed expression, since the library does not say which failed.

    The library's messages are not used at all, since they can quote a payload.
    """

    def __init__(self, variables: Mapping[str, object], *, has_large: bool = False) -> None:
        self._context = cel.Context(dict(variables), REGISTERED_CEL_FUNCTIONS)
        self._has_large_ints = has_large
        self._deadline = time.thread_time() + _FAILURE_SEARCH_LIMIT_SECONDS

    def evaluate_node(self, node: Node) -> Any:  # noqa: ANN401 - any value
        """Evaluate a subexpression. The CEL library's exceptions pass through."""
        return compile_subexpression(node, has_large=self._has_large_ints).execute(self._context)

    def find_cause(self, node: Node) -> ExpressionError:
        """Return the error of the innermost subexpression that fails."""
        try:
            return self._find_error_in_operands(node)
        except ExpressionError as error:
            return error

    def _find_error_in_operands(self, node: Node) -> ExpressionError:
        if node.kind == "loop":
            return self._find_error_in_loop(node)
        if node.name == "?":
            branch = node.parts[1] if self._evaluate_condition(node.parts[0]) else node.parts[2]
            self._evaluate_operand(branch)
            return _unknown_cause_error(node)
        if node.name in {"&&", "||", "!"}:
            for part in node.parts:
                self._evaluate_condition(part)
            return _unknown_cause_error(node)
        return _error_for_operands(node, [self._evaluate_operand(part) for part in node.parts])

    def _find_error_in_loop(self, node: Node) -> ExpressionError:
        collection, variable, *bodies = node.parts
        items = self._evaluate_operand(collection)
        if not isinstance(items, list | dict):
            return advice.operand_type_error(node, [_types_of_value(items)])
        result = bodies.pop() if node.name == "map" else None
        for item in items:
            self._context.add_variable(variable.name, item)
            if all(map(self._evaluate_condition, bodies)) and result:
                self._evaluate_operand(result)
        return _unknown_cause_error(node)

    def _evaluate_condition(self, node: Node) -> bool:
        value = self._evaluate_operand(node)
        if not isinstance(value, bool):
            raise advice.not_a_condition_error(node, _types_of_value(value))
        return value

    def _evaluate_operand(self, node: Node) -> Any:  # noqa: ANN401 - any value
        if time.thread_time() > self._deadline:
            raise _unknown_cause_error(node)
        with suppress(Exception):
            return self.evaluate_node(node)
        raise self._find_error_in_operands(node)


def _error_for_operands(node: Node, values: list[Any]) -> ExpressionError:  # noqa: PLR0911 - a return per mistake
    """Return the error of a node whose operands have these values."""
    types = tuple(map(_types_of_value, values))
    if node.kind in {"field", "has"}:
        if not isinstance(values[0], dict):
            return advice.operand_type_error(node, types)
        return ExpressionError(f"there is no field {node.name!r}; test for it with has()", node.at)
    if node.kind == "name" or (node.kind == "call" and node.name not in SIGNATURES_BY_FUNCTION):
        return ExpressionError(f"{node.name!r} is unknown", node.at)
    is_comparison = node.name in SEARCHED_OPERANDS and len(values) == 2  # noqa: PLR2004
    if is_comparison and compares_number_with_numeric_text(node.name, *values):
        return advice.numeric_text_error(node)
    if node.name in ORDERING_OPERATORS and are_misordered_as_text(*values):
        return advice.text_order_error(node)
    if node.name in SIGNATURES_BY_FUNCTION and not function_result_types(node.name, types):
        return advice.operand_type_error(node, types)
    if node.name == "[]":
        return _missing_key_or_index_error(node, values[0])
    return advice.operand_value_error(node)


def _missing_key_or_index_error(node: Node, container: object) -> ExpressionError:
    if isinstance(container, list):
        return ExpressionError("a list is too short for its index; test size() first", node.at)
    key = strip_parentheses(node.parts[1])
    key_text = key.source_excerpt if key.kind == "literal" else "that is looked up"
    return ExpressionError(f"a map lacks the key {key_text}; test for it with 'in'", node.at)


def _unknown_cause_error(node: Node) -> ExpressionError:
    return ExpressionError(
        f"{node.source_excerpt} fails; look for a missing field or a null", node.start
    )


def _types_of_value(value: object) -> CelTypeSet:
    return CelTypeSet({cel_type_name(value)})
