"""A fast path that evaluates simple filters, which compare fields with constants, in process.

Such filters are always quick, and a round trip to the evaluator process costs more than the rest of
a fan-out. Any unclear case, such as a missing field or mixed types, goes to the evaluator.
"""

from __future__ import annotations

import json
import operator
import re
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

from fencepost.expressions.sandbox import MATCHED, Job, Matched, Rejected, read_event
from fencepost.expressions.source import read_source
from fencepost.expressions.syntax import ExpressionError, Node, parse
from fencepost.expressions.values import decode_payload

_MAX_TEXT_LENGTH = 200
_MAX_PAYLOAD_BYTES = 16_384
_CONSTANT: Final = re.compile(r"""true|false|-?(?:0|[1-9][0-9]{0,14})|"[^"\\]*"|'[^'\\]*'""")
_TESTS: Final[Mapping[tuple[str, type], Callable[[Any, Any], bool]]] = {
    **{("==", type_): operator.eq for type_ in (bool, int, str)},
    **{("!=", type_): operator.ne for type_ in (bool, int, str)},
    ("<", int): operator.lt,
    ("<=", int): operator.le,
    (">", int): operator.gt,
    (">=", int): operator.ge,
    ("startsWith", str): str.startswith,
}


class _Comparison(NamedTuple):
    path: tuple[str, ...]
    test: Callable[[Any, Any], bool]
    constant: object
    if_false: Rejected


def decide(job: Job) -> Matched | Rejected | None:
    """Return a simple filter's result, or None if the evaluator process is needed."""
    if job.purpose != "filter" or len(job.text) > _MAX_TEXT_LENGTH:
        return None
    if len(job.subject.payload) > _MAX_PAYLOAD_BYTES or not (comparisons := _read(job.text)):
        return None
    source = read_source(job.text)
    variables: dict[str, object] = {"event": read_event(job.subject, source)}
    if source.reads_payload:
        variables["payload"] = decode_payload(job.subject.payload, source.payload_fields)
    for path, test, constant, if_false in comparisons:
        value: object = variables
        for name in path:
            value = value.get(name) if isinstance(value, dict) else None
        if type(value) is not type(constant):
            return None
        if not test(value, constant):
            return if_false
    return MATCHED


@lru_cache(maxsize=4096)
def _read(text: str) -> list[_Comparison] | None:
    try:
        tree = parse(text)
        return [_comparison(node) for node in (tree.parts if tree.name == "&&" else [tree])]
    except (ExpressionError, ValueError, LookupError, RecursionError):
        return None


def _comparison(node: Node) -> _Comparison:
    """Convert a node that compares a field with a constant, or raise ValueError or KeyError."""
    field, literal = node.parts
    path: list[str] = []
    while field.kind == "field":
        path.insert(0, field.name)
        (field,) = field.parts
    text = literal.text
    is_function = node.at == node.start
    if field.kind != "name" or not path or is_function or not _CONSTANT.fullmatch(text):
        raise ValueError(node.text)
    constant = text[1:-1] if literal.name == "string" else json.loads(text)
    test = _TESTS[node.name, type(constant)]
    return _Comparison((field.name, *path), test, constant, Rejected(node.text))
