"""Parses an expression into a syntax tree, because the CEL library does not expose its own."""

import re
from collections.abc import Callable
from typing import Final, NamedTuple

_TOKEN_PATTERN: Final = re.compile(
    r"""//[^\n]*
      | [bB]?[rR](?:\"\"\".*?\"\"\" | '''.*?''' | "[^"]*" | '[^']*')
      | [bB]?(?:\"\"\"(?:\\.|[^\\])*?\"\"\" | '''(?:\\.|[^\\])*?'''
               | "(?:\\.|[^"\\])*" | '(?:\\.|[^'\\])*')
      | 0x[0-9a-fA-F]+[uU]? | \d*\.?\d+(?:[eE][+-]?\d+|[uU])?
      | \w+ | && | \|\| | [=!]==? | [<>]= | <> | \?\.(?!\d) | \S""",
    re.VERBOSE | re.DOTALL,
)
_LITERAL_PATTERNS: Final = {
    "bool": re.compile(r"true|false"),
    "null": re.compile(r"null"),
    "int": re.compile(r"0x[0-9a-fA-F]+|\d+"),
    "uint": re.compile(r"\d\w*[uU]"),
    "double": re.compile(r"\.?\d.*"),
    "bytes": re.compile(r"[bB][rR]?['\"].*", re.DOTALL),
    "string": re.compile(r"[rR]?['\"].*", re.DOTALL),
}
_FUNCTION_NAMESPACES: Final = frozenset({"base64", "lists", "math", "sets", "strings"})
_MAX_SOURCE_EXCERPT_LENGTH: Final = 60

LOOP_MACROS: Final = frozenset({"all", "exists", "exists_one", "existsOne", "filter", "map"})
ORDERING_OPERATORS: Final = frozenset({"<", "<=", ">", ">="})
RELATIONAL_OPERATORS: Final = ORDERING_OPERATORS | {"==", "!=", "in"}
# The binary operators grouped by precedence, lowest first.
_OPERATORS_BY_PRECEDENCE: Final = (
    {"||"},
    {"&&"},
    RELATIONAL_OPERATORS,
    {"+", "-"},
    {"*", "/", "%"},
)


class ExpressionError(Exception):
    """A mistake in an expression, at offset ``at`` of its text. It never quotes a payload."""

    def __init__(self, message: str, at: int | None = None) -> None:
        super().__init__(message)
        self.at = at

    def describe(self, text: str) -> str:
        """Return the message, after the line and column if they are known."""
        if self.at is None:
            return str(self)
        before = text[: self.at].split("\n")
        return f"line {len(before)}, column {len(before[-1]) + 1}: {self}"


class Node(NamedTuple):
    """A node of an expression's syntax tree.

    Attributes:
        kind: ``literal``, ``name``, ``group``, ``list``, ``map``, ``field``, ``has``, ``loop``,
            ``call`` or ``operator``.
        name: of the variable, field, function or operator, or the type of a literal.
        parts: the operands. A method's first is its receiver. A map has keys and values in turn,
            ``has`` the map that it tests, and a loop its range, its variable and its bodies.
        at: the offset in the source that error messages point to.
    """

    kind: str
    name: str
    parts: tuple[Node, ...]
    source: str
    start: int
    end: int
    at: int

    @property
    def source_text(self) -> str:
        """The node's source text."""
        return self.source[self.start : self.end]

    @property
    def source_excerpt(self) -> str:
        """The node's source text, shortened to one line for error messages."""
        line = " ".join(self.source_text.split())
        return (
            line
            if len(line) <= _MAX_SOURCE_EXCERPT_LENGTH
            else f"{line[: _MAX_SOURCE_EXCERPT_LENGTH - 1]}…"
        )


def tokenize(text: str) -> list[re.Match[str]]:
    """Split any text into tokens, without its comments."""
    return [token for token in _TOKEN_PATTERN.finditer(text) if not token[0].startswith("//")]


def build_syntax_tree(text: str) -> Node:
    """Return the syntax tree of an expression that the CEL library has accepted."""
    parser = _Parser(text)
    tree = parser.parse_expression()
    parser.expect_token("")
    return tree


class _Parser:
    def __init__(self, text: str) -> None:
        self._text = text
        self._remaining_tokens = [
            ("", len(text)),
            *((t[0], t.start()) for t in reversed(tokenize(text))),
        ]
        self._end = 0

    def parse_expression(self) -> Node:
        condition = self._parse_binary_operators(0)
        if self._lookahead_text != "?":
            return condition
        _, at = self._consume_token()
        if_true = self._parse_binary_operators(0)
        self.expect_token(":")
        return self._make_node("operator", "?", [condition, if_true, self.parse_expression()], at)

    def expect_token(self, word: str) -> None:
        if self._lookahead_text != word:
            raise self._unsupported_token_error()
        self._consume_token()

    def _parse_binary_operators(self, level: int) -> Node:
        if level == len(_OPERATORS_BY_PRECEDENCE):
            return self._parse_unary()
        left = self._parse_binary_operators(level + 1)
        while self._lookahead_text in _OPERATORS_BY_PRECEDENCE[level]:
            operator, at = self._consume_token()
            is_chain = operator in {"&&", "||"} and left.name == operator
            left_operands = left.parts if is_chain else (left,)
            parts = [*left_operands, self._parse_binary_operators(level + 1)]
            left = self._make_node("operator", operator, parts, at)
        return left

    def _parse_unary(self) -> Node:
        if self._lookahead_text == "!" or (
            self._lookahead_text == "-" and not self._is_negative_number
        ):
            operator, at = self._consume_token()
            return self._make_node("operator", operator, [self._parse_unary()], at)
        node = self._parse_primary()
        while self._lookahead_text in {".", "["}:
            operator, at = self._consume_token()
            if operator == "[":
                node = self._make_node(
                    "operator", "[]", [node, *self._parse_bracketed_items("]")], at
                )
            else:
                node = self._parse_member_access(node)
        return node

    def _parse_member_access(self, receiver: Node) -> Node:
        if not self._lookahead_text.isidentifier():
            raise self._unsupported_token_error()
        name, at = self._consume_token()
        if self._lookahead_text != "(":
            return self._make_node("field", name, [receiver], at)
        self._consume_token()
        arguments = self._parse_bracketed_items(")")
        if name in LOOP_MACROS and len(arguments) > 1 and arguments[0].kind == "name":
            return self._make_node("loop", name, [receiver, *arguments], at)
        is_namespace = receiver.source_text in _FUNCTION_NAMESPACES
        if is_namespace and self._is_namespaced_function(receiver.source_text, name):
            return self._make_node(
                "call", f"{receiver.source_text}.{name}", arguments, receiver.start
            )
        return self._make_node("call", name, [receiver, *arguments], at)

    def _is_namespaced_function(self, namespace: str, name: str) -> bool:
        """Return whether ``namespace.name`` is a function, rather than a loop variable's method."""
        is_variable = re.search(
            rf"\.\s*(?:{'|'.join(LOOP_MACROS)})\s*\(\s*{namespace}\s*,", self._text
        )
        return not is_variable or name == "range"

    def _parse_primary(self) -> Node:
        at = self._remaining_tokens[-1][1]
        if self._is_negative_number:
            self._consume_token()
        for type_, pattern in _LITERAL_PATTERNS.items():
            if pattern.fullmatch(self._lookahead_text):
                self._consume_token()
                return self._make_node("literal", type_, [], at)
        brackets = {"(": ("group", ")"), "[": ("list", "]"), "{": ("map", "}")}
        if self._lookahead_text in brackets:
            kind, closing = brackets[self._lookahead_text]
            self._consume_token()
            return self._make_node(kind, "", self._parse_bracketed_items(closing), at)
        if not self._lookahead_text.isidentifier():
            raise self._unsupported_token_error()
        name, _ = self._consume_token()
        if self._lookahead_text != "(":
            return self._make_node("name", name, [], at)
        self._consume_token()
        arguments = self._parse_bracketed_items(")")
        if name == "has" and len(arguments) == 1:
            field = strip_parentheses(arguments[0])
            return self._make_node("has", field.name, list(field.parts), at)
        return self._make_node("call", name, arguments, at)

    def _parse_bracketed_items(self, closing: str) -> list[Node]:
        items = []
        while self._lookahead_text != closing:
            if self._lookahead_text in {",", ":"}:
                self._consume_token()
            else:
                items.append(self.parse_expression())
        self._consume_token()
        return items

    @property
    def _lookahead_text(self) -> str:
        return self._remaining_tokens[-1][0]

    @property
    def _is_negative_number(self) -> bool:
        return (
            self._lookahead_text == "-"
            and _LITERAL_PATTERNS["double"].match(self._remaining_tokens[-2][0]) is not None
        )

    def _consume_token(self) -> tuple[str, int]:
        word, at = self._remaining_tokens.pop()
        self._end = at + len(word)
        return word, at

    def _make_node(self, kind: str, name: str, parts: list[Node], at: int) -> Node:
        start = min(at, parts[0].start) if parts else at
        return Node(kind, name, tuple(parts), self._text, start, self._end, at)

    def _unsupported_token_error(self) -> ExpressionError:
        return ExpressionError(
            f"{self._lookahead_text!r} is not supported here", self._remaining_tokens[-1][1]
        )


def strip_parentheses(node: Node) -> Node:
    """Return what is inside a node's parentheses, or else the node."""
    while node.kind == "group":
        (node,) = node.parts
    return node


def uint_literal_map_keys(node: Node) -> list[Node]:
    """Return the ``uint`` literals that a node uses as keys of a map."""
    keys = {"[]": node.parts[1:], "in": node.parts[:1]}.get(node.name, ())
    keys = node.parts[::2] if node.kind == "map" else keys
    return [key for key in keys if key[:2] == ("literal", "uint")]


def text_with_children_rewritten(node: Node, write: Callable[[Node], str]) -> str:
    """Return a node's text, with each of its parts replaced by ``write(part)``."""
    pieces = []
    copied_to = node.start
    for part in node.parts:
        pieces += [node.source[copied_to : part.start], write(part)]
        copied_to = part.end
    return "".join([*pieces, node.source[copied_to : node.end]])
