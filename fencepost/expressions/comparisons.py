"""A fast path that evaluates simple filters, which compare fields with constants, in process.

Such filters are always quick, and a round trip to the evaluator process costs more than the rest of
a fan-out. Any unclear case, such as a missing field or mixed types, goes to the evaluator.
"""

import json
import operator
import re
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

from fencepost.expressions.sandbox import (
    FILTER_MATCHED_RESULT,
    EvaluationJob,
    FilterMatched,
    FilterNotMatched,
    build_event_variable,
)
from fencepost.expressions.source import find_fields_read
from fencepost.expressions.syntax import ExpressionError, Node, build_syntax_tree
from fencepost.expressions.values import decode_payload_fields

_MAX_FAST_PATH_FILTER_CHARS = 200
_MAX_FAST_PATH_PAYLOAD_BYTES = 16_384
_SIMPLE_LITERAL_PATTERN: Final = re.compile(
    r"""true|false|-?(?:0|[1-9][0-9]{0,14})|"[^"\\]*"|'[^'\\]*'"""
)
_COMPARISON_FUNCTIONS: Final[Mapping[tuple[str, type], Callable[[Any, Any], bool]]] = {
    **{("==", type_): operator.eq for type_ in (bool, int, str)},
    **{("!=", type_): operator.ne for type_ in (bool, int, str)},
    ("<", int): operator.lt,
    ("<=", int): operator.le,
    (">", int): operator.gt,
    (">=", int): operator.ge,
    ("startsWith", str): str.startswith,
}


class _FieldComparison(NamedTuple):
    path: tuple[str, ...]
    test: Callable[[Any, Any], bool]
    constant: object
    if_false: FilterNotMatched


def evaluate_simple_filter(job: EvaluationJob) -> FilterMatched | FilterNotMatched | None:
    """Return a simple filter's result, or None if the evaluator process is needed."""
    if job.purpose != "filter" or len(job.text) > _MAX_FAST_PATH_FILTER_CHARS:
        return None
    if len(job.subject.payload) > _MAX_FAST_PATH_PAYLOAD_BYTES:
        return None
    comparisons = _parse_comparisons(job.text)
    if not comparisons:
        return None
    fields_used = find_fields_read(job.text)
    variables: dict[str, object] = {"event": build_event_variable(job.subject, fields_used)}
    if fields_used.reads_payload:
        variables["payload"] = decode_payload_fields(
            job.subject.payload, fields_used.payload_fields
        )
    for path, test, constant, if_false in comparisons:
        value: object = variables
        for name in path:
            value = value.get(name) if isinstance(value, dict) else None
        if type(value) is not type(constant):
            return None
        if not test(value, constant):
            return if_false
    return FILTER_MATCHED_RESULT


@lru_cache(maxsize=4096)
def _parse_comparisons(text: str) -> list[_FieldComparison] | None:
    try:
        tree = build_syntax_tree(text)
        conditions = tree.parts if tree.name == "&&" else (tree,)
        return [_node_to_comparison(node) for node in conditions]
    except ExpressionError, ValueError, LookupError, RecursionError:
        return None


def _node_to_comparison(node: Node) -> _FieldComparison:
    """Convert a node that compares a field with a constant, or raise ValueError or KeyError."""
    field, literal = node.parts
    path: list[str] = []
    while field.kind == "field":
        path.insert(0, field.name)
        (field,) = field.parts
    text = literal.source_text
    is_function = node.at == node.start
    if (
        field.kind != "name"
        or not path
        or is_function
        or not _SIMPLE_LITERAL_PATTERN.fullmatch(text)
    ):
        raise ValueError(node.source_text)
    constant = text[1:-1] if literal.name == "string" else json.loads(text)
    test = _COMPARISON_FUNCTIONS[node.name, type(constant)]
    return _FieldComparison((field.name, *path), test, constant, FilterNotMatched(node.source_text))
