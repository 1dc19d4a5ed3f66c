"""Follows ``$ref`` within a document, and makes its schemas self-contained."""

from __future__ import annotations

import re
from collections import deque
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import unquote

from fencepost.errors import InvalidInputError
from fencepost.text import one_line

_LONGEST_CHAIN: Final = 50
_MOST_DEFINITIONS: Final = 1000
_NOTES: Final = frozenset({"$ref", "title", "summary", "description"})
_HOLD_SCHEMAS: Final = frozenset({
    "allOf", "anyOf", "oneOf", "not", "if", "then", "else", "items", "prefixItems", "contains",
    "additionalItems", "unevaluatedItems", "additionalProperties", "unevaluatedProperties",
    "propertyNames", "contentSchema",
})  # fmt: skip
_NAME_SCHEMAS: Final = frozenset(
    {"properties", "patternProperties", "dependentSchemas", "dependencies", "$defs", "definitions"}
)


@dataclass(frozen=True, slots=True)
class Node:
    """A value and its place in a document. The value is None where there is nothing."""

    value: Any
    document: Any
    path: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return self.value is not None

    def __str__(self) -> str:
        return " > ".join(key[:130] for key in self.path) or "the document"

    def __getitem__(self, key: str) -> Node:
        return self.child(key, self.mapping().get(key))

    def child(self, key: object, value: object) -> Node:
        """Return a node for a member or an item."""
        return Node(value, self.document, (*self.path, str(key)))

    def error(self, problem: object) -> InvalidInputError:
        """Return an error that names this place."""
        return InvalidInputError("file", one_line(f"{self}: {problem}"))

    def mapping(self) -> dict[str, Any]:
        """Return the value, which must be a mapping or missing."""
        if self and not isinstance(self.value, dict):
            raise self.error("must be a mapping")
        return self.value or {}

    def text(self) -> str:
        """Return the value, which must be text or missing."""
        if self and not isinstance(self.value, str):
            raise self.error("must be text; put it in quotes")
        return (self.value or "").strip()

    def children(self) -> list[Node]:
        """Return the members of a mapping or the items of a list."""
        if self and not isinstance(self.value, dict | list):
            raise self.error("must be a list or a mapping")
        pairs = enumerate(self.value) if isinstance(self.value, list) else self.mapping().items()
        return [self.child(key, value) for key, value in pairs]

    def first(self) -> Node:
        """Return the first child."""
        return next(iter(self.children()), self.child(0, None))

    def find(self, ref: str) -> Node | None:
        """Return what a reference such as ``#/a/0`` names, counting from here."""
        start, *keys = unquote(ref).split("/")
        node = self
        for escaped in keys:
            key = escaped.replace("~1", "/").replace("~0", "~")
            try:
                node = node.child(key, node.value[int(key) if type(node.value) is list else key])
            except (LookupError, TypeError, ValueError):
                return None
        return node if start == "#" else None

    def target(self) -> Node:
        """Return the part of the document that this node's ``$ref`` names."""
        ref = self["$ref"].text()
        if not ref.startswith("#"):
            raise self.error(
                f"$ref {ref[:200]!r} is outside this file, and nothing is fetched. Make one file"
                " first, with `redocly bundle` or `asyncapi bundle`"
            )
        found = Node(self.document, self.document).find(ref)
        if not found:
            raise self.error(f"$ref {ref[:200]!r} points to nothing")
        return found

    def followed(self, *, is_schema: bool = False) -> Node:
        """Follow ``$ref``s to their end. In a schema, stop at one that has rules beside it."""
        node = self
        for _ in range(_LONGEST_CHAIN):
            keys = set(node.value) if isinstance(node.value, dict) else set()
            if "$ref" not in keys or (is_schema and keys - _NOTES):
                return node
            node = node.target()
        raise self.error("its $refs form a loop")


def bundle(schema: Node) -> object:
    """Copy a schema, with all that it uses from elsewhere in the document under ``$defs``."""
    root = schema.followed(is_schema=True)
    try:
        return _Bundler(root).run() if isinstance(root.value, dict) else root.value
    except RecursionError:
        raise root.error("nested too deeply") from None


class _Bundler:
    """A reference counts from its scope, the schema that it is in, or else from the document."""

    def __init__(self, root: Node) -> None:
        self._root = root
        self._is_draft_4 = "draft-04" in root["$schema"].text()
        self._refs = {root.path: "#"}
        self._names = set(root["$defs"].mapping())
        self._pending: deque[tuple[str, Node, Node]] = deque()
        self._ids: dict[str, Node] = {}

    def run(self) -> object:
        schema = self._copy(self._root, self._root)
        while self._pending:
            name, node, scope = self._pending.popleft()
            schema["$defs"] = (schema.get("$defs") or {}) | {name: self._copy(node, scope)}
        return schema

    def _copy(self, node: Node, scope: Node) -> Any:  # noqa: ANN401 - any JSON
        if isinstance(node.value, list):
            return [self._copy(each, scope) for each in node.children()]
        if not isinstance(node.value, dict):
            return node.value
        schema = dict(node.value)
        # An inner $id would change what "#" means, so references to it become pointers.
        for each in (node, *node["$defs"].children(), *node["definitions"].children()):
            if isinstance(each.value, dict) and each["$id"]:
                self._ids[each["$id"].text().rstrip("#")] = each
        if node is not self._root and not node["$id"].text().startswith("#"):
            schema.pop("$schema", None)
            scope = node if schema.pop("$id", None) else scope
        for key, value in schema.items():
            if key == "$ref":
                schema[key] = self._refer(node, scope)
            elif key in _HOLD_SCHEMAS:
                schema[key] = self._copy(node[key], scope)
            elif key in _NAME_SCHEMAS and isinstance(value, dict):
                schema[key] = {name: self._copy(node[key][name], scope) for name in value}
        return schema if self._is_draft_4 else _standardize(schema)

    def _refer(self, node: Node, scope: Node) -> str:
        ref = node["$ref"].text()
        id_, _, fragment = ref.partition("#")
        if id_ and id_ in self._ids:
            ref, scope = f"#{fragment}", self._ids[id_]
        target = scope.find(ref)
        if re.match(r"#[^/]", ref) or (target and scope is self._root):
            return ref  # an anchor, or a pointer that stays valid
        if not target:
            target = scope = node.target()
        if target.path not in self._refs:
            if len(self._refs) > _MOST_DEFINITIONS:
                raise self._root.error(f"uses more than {_MOST_DEFINITIONS} other schemas")
            name = re.sub(r"[^A-Za-z0-9_.-]", "_", target.path[-1])
            while name in self._names:
                name += f"_{len(self._names)}"
            self._names.add(name)
            self._refs[target.path] = f"#/$defs/{name}"
            self._pending.append((name, target, scope))
        return self._refs[target.path]


def _standardize(schema: dict[str, Any]) -> dict[str, Any]:
    """Translate YAML's unquoted ``null``, and OpenAPI 3.0's ``nullable`` and boolean bounds."""
    if isinstance(schema.get("type"), list):
        schema["type"] = ["null" if each is None else each for each in schema["type"]]
    for flag, bound in (("exclusiveMinimum", "minimum"), ("exclusiveMaximum", "maximum")):
        if isinstance(schema.get(flag), bool) and schema.pop(flag) and bound in schema:
            schema[flag] = schema.pop(bound)
    if schema.get("nullable") is not True:
        return schema
    del schema["nullable"]
    for key, null in (("type", "null"), ("enum", None)):
        if key in schema:
            allowed = schema[key] if isinstance(schema[key], list) else [schema[key]]
            schema[key] = allowed if null in allowed else [*allowed, null]
    keys = [key for key in ("$ref", "allOf", "anyOf", "oneOf", "const") if key in schema]
    if keys:
        schema["anyOf"] = [{key: schema.pop(key) for key in keys}, {"type": "null"}]
    return schema
