"""Error messages for an expression, when it is saved or fails on an event."""

import difflib
import re
from collections.abc import Collection, Sequence
from typing import Final

from fencepost.expressions.signatures import (
    DATE_PART_METHODS,
    JSON_TYPES,
    SIGNATURES_BY_FUNCTION,
    CelTypeSet,
)
from fencepost.expressions.syntax import RELATIONAL_OPERATORS, ExpressionError, Node, tokenize

NOT_A_CONDITION_MESSAGE: Final = (
    "a filter must be true or false, such as payload.total > 100 or payload.coupon != null"
)
BAD_BODY_TYPE_MESSAGE: Final = 'the result must be a map, list or string: {"id": event.id}'

_POSITION_AND_MESSAGE_PATTERN: Final = re.compile(
    r"ERROR: <input>:(\d+):(\d+): (?:Syntax error: )?(.*?)(?: expecting|\n|$)"
)
_PARSER_ERROR_PATTERN: Final = re.compile(
    r"(?:missing (?P<missing>'.+?') at|(?P<unknown>token recognition error at:)|[a-z ]+ input)"
    r" '(?P<text>.*)'"
)
_ADVICE_FOR_NON_CEL_SYNTAX: Final = {
    token: advice
    for words, advice in {
        "= ===": "compare with ==",
        "!== <>": "compare with !=",
        "& and": "join conditions with &&",
        "| or": "join alternatives with ||",
        "not": "negate with !, as in !(payload.a in [1, 2])",
        "is": "compare with == null or != null",
        "?.": "test first, as in has(payload.a) && payload.a != null && payload.a.b == 1",
        "\u2018 \u2019 \u201c \u201d": "use straight quotes",
        "`": 'write a key that is no name as payload["content-type"]',
    }.items()
    for token in words.split()
}
_CEL_NAME_BY_FOREIGN_NAME: Final = {
    "none": "null", "nil": "null", "null": "null", "undefined": "null", "true": "true",
    "false": "false", "len": "size", "length": "size", "includes": "contains", "str": "string",
    "tostring": "string", "tolowercase": "lowerAscii", "lower": "lowerAscii", "now": "event.time",
    "touppercase": "upperAscii", "upper": "upperAscii", "some": "exists", "every": "all",
}  # fmt: skip
_ARGUMENT_ADVICE_BY_FUNCTION: Final = {
    "timestamp": 'takes seconds since 1970, or a time such as "2026-01-31T12:00:00Z"',
    "duration": 'takes a text such as "1h30m" in h, m, s, ms, us or ns, of at most 292 years',
    "matches": "needs a valid regular expression, without look-around or back references",
    **dict.fromkeys(
        DATE_PART_METHODS.split(), 'needs a time zone such as "Europe/Paris" or "+01:00"'
    ),
    **dict.fromkeys(("first", "last"), "got an empty list; test size() first"),
}


def convert_syntax_error(text: str, error: ValueError) -> ExpressionError:
    """Convert the CEL library's syntax error, adding advice if it is another language's syntax."""
    match = _POSITION_AND_MESSAGE_PATTERN.search(str(error))
    message = "it cannot be read"
    if match:
        message = f"line {match[1]}, column {match[2]}: {_reword_parser_error(match[3])}"
    words = ["", *(token[0].lower() for token in tokenize(text))]
    foreign_tokens = [
        word
        for n, word in enumerate(words)
        if word in _ADVICE_FOR_NON_CEL_SYNTAX and words[n - 1] != "."
    ]
    if foreign_tokens:
        message += f"; {_ADVICE_FOR_NON_CEL_SYNTAX[foreign_tokens[0]]}"
    return ExpressionError(message)


def _reword_parser_error(complaint: str) -> str:
    """Reword a message of the CEL parser in plain English."""
    match = _PARSER_ERROR_PATTERN.fullmatch(complaint)
    if match is None:
        return "this cannot be read"
    if match["missing"]:
        return f"{match['missing']} is missing"
    quoted = match["text"]
    if quoted.endswith("<EOF>"):
        return "the expression ends too early"
    if match["unknown"] and quoted[:1] in {"'", '"'}:
        return "this text has no closing quote"
    return f"'{quoted.strip()}' does not belong here"


def unknown_name_error(node: Node, what: str, known: Collection[str]) -> ExpressionError:
    """Return the error for a name that does not exist."""
    close_matches = difflib.get_close_matches(node.name, known, n=1)
    closest = close_matches[0] if close_matches else None
    suggestion = _CEL_NAME_BY_FOREIGN_NAME.get(node.name.lower()) or closest
    if suggestion:
        fix = f"did you mean {suggestion}?"
    elif what == "variable":
        fix = f"a field of the payload is payload.{node.name}, and text needs quotes"
    else:
        fix = f"use {', '.join(sorted(known))}"
    return ExpressionError(f"there is no {what} {node.name!r}; {fix}", node.at)


def describe_cel_types(types: CelTypeSet) -> str:
    """Describe a set of CEL types for an error message, such as ``int or string``."""
    if types >= JSON_TYPES:
        return "a JSON value"
    names = {"int" if name == "large" else name for name in types}
    return " or ".join(sorted(names))


def not_a_condition_error(part: Node, types: CelTypeSet) -> ExpressionError:
    """Return the error for a non-boolean value that is used as a condition."""
    fix = "write out each comparison" if part.kind == "literal" else "compare it with == or != null"
    return ExpressionError(
        f"{part.source_excerpt} is {_describe_types_with_article(types)}, not true or false; {fix}",
        part.start,
    )


def operand_type_error(node: Node, types: Sequence[CelTypeSet]) -> ExpressionError:
    """Return the error for an operator or function whose operands have the wrong types."""
    return ExpressionError(_operand_type_message(node, types), node.at)


def _operand_type_message(node: Node, types: Sequence[CelTypeSet]) -> str:  # noqa: PLR0911 - a return per mistake
    for part, part_types in zip(node.parts, types, strict=False):
        if part_types == {"null"} and part.kind != "literal":
            return f"{part.source_excerpt} is null; test {part.source_excerpt} != null first"
        if part_types == {"large"}:
            advice = "use string(), or double() to round it"
            return f"{part.source_excerpt} has more than 64 bits; {advice}"
    if node.kind in {"field", "has"}:
        fix = "; use size()" if node.name in {"length", "size", "count"} else ""
        actual_type = _describe_types_with_article(types[0])
        return f"{node.parts[0].source_excerpt} is {actual_type}, which has no fields{fix}"
    if node.kind == "loop":
        type_text = _describe_types_with_article(types[0])
        return (
            f"{node.name}() needs a list or map, and {node.parts[0].source_excerpt} is {type_text}"
        )
    type_texts = [describe_cel_types(part_types) for part_types in types]
    if node.kind == "call":
        forms = " or ".join(
            f"({form.partition(':')[0]})" for form in SIGNATURES_BY_FUNCTION[node.name]
        )
        return f"{node.name}() takes {forms}, not ({', '.join(type_texts)})"
    if node.name == "[]":
        type_text = _describe_types_with_article(types[0])
        operand = node.parts[0].source_excerpt
        return f"{operand} is {type_text}, which has no index of type {type_texts[1]}"
    operation = (
        f" {node.name} ".join(type_texts) if len(type_texts) > 1 else f"{node.name}{type_texts[0]}"
    )
    return f"{operation} is not defined; {_type_mismatch_advice(node, types)}"


def _type_mismatch_advice(node: Node, types: Sequence[CelTypeSet]) -> str:
    if node.name in RELATIONAL_OPERATORS and node.parts[0].name in RELATIONAL_OPERATORS:
        return "join two comparisons with &&"
    if node.name == "in" and types[1] == {"string"}:
        return "search in text with contains()"
    if {"timestamp"} in types or {"duration"} in types:
        return 'convert one with timestamp(), or duration() as in duration("1h")'
    if {"type"} in types:
        return "write a type without quotes"
    if node.name in RELATIONAL_OPERATORS and {"bool"} in types:
        return "compare a bool only with true or false"
    return "convert one with string(), int() or double()"


def numeric_text_error(node: Node) -> ExpressionError:
    """Return the error for comparing a number with a number that is written as a string."""
    return ExpressionError(
        f"{node.source_excerpt} compares a number with a number in quotes;"
        " convert the text with double(), or the number with string()",
        node.at,
    )


def text_order_error(node: Node) -> ExpressionError:
    """Return the error for ordering two numbers that are written as strings."""
    return ExpressionError(
        f"{node.source_excerpt} orders two numbers in quotes as texts;"
        " convert the texts with double()",
        node.at,
    )


def operand_value_error(node: Node) -> ExpressionError:
    """Return the error for operands that have the right types but invalid values."""
    if node.kind == "call":
        advice = _ARGUMENT_ADVICE_BY_FUNCTION.get(node.name, "cannot take these arguments")
        message = f"{node.name}() {advice}"
    elif node.kind == "map":
        message = "the keys of a map must be strings, ints or bools, and must differ"
    else:
        message = "a number overflowed or was divided by zero"
    return ExpressionError(message, node.at)


def _describe_types_with_article(types: CelTypeSet) -> str:
    words = describe_cel_types(types)
    if words.startswith(("a ", "null")):
        return words
    article = "an" if words[0] == "i" else "a"
    return f"{article} {words}"
