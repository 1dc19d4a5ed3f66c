"""Parses an expression into a syntax tree, because the CEL library does not expose its own."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple

_TOKEN: Final = re.compile(
    r"""//[^\n]*
      | [bB]?[rR](?:\"\"\".*?\"\"\" | '''.*?''' | "[^"]*" | '[^']*')
      | [bB]?(?:\"\"\"(?:\\.|[^\\])*?\"\"\" | '''(?:\\.|[^\\])*?'''
               | "(?:\\.|[^"\\])*" | '(?:\\.|[^'\\])*')
      | 0x[0-9a-fA-F]+[uU]? | \d*\.?\d+(?:[eE][+-]?\d+|[uU])?
      | \w+ | && | \|\| | [=!]==? | [<>]= | <> | \?\.(?!\d) | \S""",
    re.VERBOSE | re.DOTALL,
)
_LITERALS: Final = {
    "bool": re.compile(r"true|false"),
    "null": re.compile(r"null"),
    "int": re.compile(r"0x[0-9a-fA-F]+|\d+"),
    "uint": re.compile(r"\d\w*[uU]"),
    "double": re.compile(r"\.?\d.*"),
    "bytes": re.compile(r"[bB][rR]?['\"].*", re.DOTALL),
    "string": re.compile(r"[rR]?['\"].*", re.DOTALL),
}
_NAMESPACES: Final = frozenset({"base64", "lists", "math", "sets", "strings"})
_MAX_QUOTE_LENGTH: Final = 60

LOOPS: Final = frozenset({"all", "exists", "exists_one", "existsOne", "filter", "map"})
ORDERINGS: Final = frozenset({"<", "<=", ">", ">="})
RELATIONS: Final = ORDERINGS | {"==", "!=", "in"}
_BINARY: Final = ({"||"}, {"&&"}, RELATIONS, {"+", "-"}, {"*", "/", "%"})  # lowest precedence first


class ExpressionError(Exception):
    """A mistake in an expression, at an index of its text. It quotes nothing of a payload."""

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
    """A part of an expression.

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
    def text(self) -> str:
        """The node as it was written."""
        return self.source[self.start : self.end]

    @property
    def quote(self) -> str:
        """The node on one short line, for messages."""
        line = " ".join(self.text.split())
        return line if len(line) <= _MAX_QUOTE_LENGTH else f"{line[: _MAX_QUOTE_LENGTH - 1]}…"


def tokens(text: str) -> list[re.Match[str]]:
    """Split any text into tokens, without its comments."""
    return [token for token in _TOKEN.finditer(text) if not token[0].startswith("//")]


def parse(text: str) -> Node:
    """Return the tree of an expression that the library has accepted."""
    parser = _Parser(text)
    tree = parser.expression()
    parser.expect("")
    return tree


class _Parser:
    def __init__(self, text: str) -> None:
        self._text = text
        self._ahead = [("", len(text)), *((t[0], t.start()) for t in reversed(tokens(text)))]
        self._end = 0

    def expression(self) -> Node:
        condition = self._binary(0)
        if self._next != "?":
            return condition
        _, at = self._take()
        chosen = self._binary(0)
        self.expect(":")
        return self._node("operator", "?", [condition, chosen, self.expression()], at)

    def expect(self, word: str) -> None:
        if self._next != word:
            raise self._unsupported()
        self._take()

    def _binary(self, level: int) -> Node:
        if level == len(_BINARY):
            return self._unary()
        left = self._binary(level + 1)
        while self._next in _BINARY[level]:
            operator, at = self._take()
            is_chain = operator in {"&&", "||"} and left.name == operator
            parts = [*(left.parts if is_chain else [left]), self._binary(level + 1)]
            left = self._node("operator", operator, parts, at)
        return left

    def _unary(self) -> Node:
        if self._next == "!" or (self._next == "-" and not self._is_negative_number):
            operator, at = self._take()
            return self._node("operator", operator, [self._unary()], at)
        node = self._primary()
        while self._next in {".", "["}:
            operator, at = self._take()
            if operator == "[":
                node = self._node("operator", "[]", [node, *self._list("]")], at)
            else:
                node = self._member(node)
        return node

    def _member(self, receiver: Node) -> Node:
        if not self._next.isidentifier():
            raise self._unsupported()
        name, at = self._take()
        if self._next != "(":
            return self._node("field", name, [receiver], at)
        self._take()
        arguments = self._list(")")
        if name in LOOPS and len(arguments) > 1 and arguments[0].kind == "name":
            return self._node("loop", name, [receiver, *arguments], at)
        if receiver.text in _NAMESPACES and self._is_qualified(receiver.text, name):
            return self._node("call", f"{receiver.text}.{name}", arguments, receiver.start)
        return self._node("call", name, [receiver, *arguments], at)

    def _is_qualified(self, namespace: str, name: str) -> bool:
        """Return whether ``namespace.name`` is a function, rather than a loop variable's method."""
        is_variable = re.search(rf"\.\s*(?:{'|'.join(LOOPS)})\s*\(\s*{namespace}\s*,", self._text)
        return not is_variable or name == "range"

    def _primary(self) -> Node:
        at = self._ahead[-1][1]
        if self._is_negative_number:
            self._take()
        if type_ := next((t for t, form in _LITERALS.items() if form.fullmatch(self._next)), None):
            self._take()
            return self._node("literal", type_, [], at)
        if brackets := {"(": ("group", ")"), "[": ("list", "]"), "{": ("map", "}")}.get(self._next):
            self._take()
            return self._node(brackets[0], "", self._list(brackets[1]), at)
        if not self._next.isidentifier():
            raise self._unsupported()
        name, _ = self._take()
        if self._next != "(":
            return self._node("name", name, [], at)
        self._take()
        arguments = self._list(")")
        if name == "has" and len(arguments) == 1:
            field = ungrouped(arguments[0])
            return self._node("has", field.name, list(field.parts), at)
        return self._node("call", name, arguments, at)

    def _list(self, closing: str) -> list[Node]:
        items = []
        while self._next != closing:
            if self._next in {",", ":"}:
                self._take()
            else:
                items.append(self.expression())
        self._take()
        return items

    @property
    def _next(self) -> str:
        return self._ahead[-1][0]

    @property
    def _is_negative_number(self) -> bool:
        return self._next == "-" and _LITERALS["double"].match(self._ahead[-2][0]) is not None

    def _take(self) -> tuple[str, int]:
        word, at = self._ahead.pop()
        self._end = at + len(word)
        return word, at

    def _node(self, kind: str, name: str, parts: list[Node], at: int) -> Node:
        start = min(at, parts[0].start) if parts else at
        return Node(kind, name, tuple(parts), self._text, start, self._end, at)

    def _unsupported(self) -> ExpressionError:
        return ExpressionError(f"{self._next!r} is not supported here", self._ahead[-1][1])


def ungrouped(node: Node) -> Node:
    """Return what is inside a node's parentheses, or else the node."""
    while node.kind == "group":
        (node,) = node.parts
    return node


def uint_keys(node: Node) -> list[Node]:
    """Return the ``uint`` literals that a node uses as keys of a map."""
    keys = {"[]": node.parts[1:], "in": node.parts[:1]}.get(node.name, ())
    keys = node.parts[::2] if node.kind == "map" else keys
    return [key for key in keys if key[:2] == ("literal", "uint")]


def splice(node: Node, write: Callable[[Node], str]) -> str:
    """Return a node's text, with each of its parts replaced by ``write(part)``."""
    pieces = []
    done = node.start
    for part in node.parts:
        pieces += [node.source[done : part.start], write(part)]
        done = part.end
    return "".join([*pieces, node.source[done : node.end]])
