"""Follows ``$ref`` through a document and its files, and makes its schemas self-contained."""

import re
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import Any, Final
from urllib.parse import unquote

from fencepost.catalogue.importing.files import ParsedFile
from fencepost.catalogue.schema_syntax import SCHEMA_MAP_KEYWORDS, SUBSCHEMA_KEYWORDS
from fencepost.errors import InvalidInputError
from fencepost.text import escape_to_one_line

_MAX_REF_CHAIN_LENGTH: Final = 50
_MAX_BUNDLED_SCHEMAS: Final = 1000
_REF_AND_DOC_KEYWORDS: Final = frozenset({"$ref", "title", "summary", "description"})


@dataclass(frozen=True, slots=True)
class DocumentNode:
    """A value and its path in a document. A missing key gives a node whose value is None."""

    value: Any
    document: ParsedFile
    path: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return self.value is not None

    def __str__(self) -> str:
        return " > ".join(key[:130] for key in self.path) or "the document"

    def __getitem__(self, key: str) -> DocumentNode:
        return self.child(key, self.as_mapping().get(key))

    def child(self, key: object, value: object) -> DocumentNode:
        """Return the node for one key of this mapping, or one index of this list."""
        return DocumentNode(value, self.document, (*self.path, str(key)))

    def make_error(self, problem: object) -> InvalidInputError:
        """Return an error whose message begins with this node's path."""
        return InvalidInputError("file", escape_to_one_line(f"{self}: {problem}"))

    def as_mapping(self) -> dict[str, Any]:
        """Return the value, which must be a mapping or missing."""
        if self and not isinstance(self.value, dict):
            raise self.make_error("must be a mapping")
        return self.value or {}

    def as_string_or_empty(self) -> str:
        """Return the value, which must be text or missing."""
        if isinstance(self.value, dict) and "$ref" in self.value:
            raise self.make_error(
                "is a $ref, which OpenAPI does not allow for text; put the text there, or bundle"
                " the document first, as `redocly bundle` does"
            )
        if self and not isinstance(self.value, str):
            raise self.make_error("must be text; put it in quotes")
        return (self.value or "").strip()

    def children(self) -> list[DocumentNode]:
        """Return the members of a mapping or the items of a list."""
        if self and not isinstance(self.value, dict | list):
            raise self.make_error("must be a list or a mapping")
        pairs = enumerate(self.value) if isinstance(self.value, list) else self.as_mapping().items()
        return [self.child(key, value) for key, value in pairs]

    def first_child(self) -> DocumentNode:
        """Return the first child."""
        return next(iter(self.children()), self.child(0, None))

    def resolve_pointer(self, ref: str) -> DocumentNode | None:
        """Return what a reference such as ``#/a/0`` names, relative to this node."""
        start, *keys = unquote(ref).split("/")
        node = self
        for escaped in keys:
            key = escaped.replace("~1", "/").replace("~0", "~")
            try:
                subscript: int | str = int(key) if type(node.value) is list else key
                node = node.child(key, node.value[subscript])
            except LookupError, TypeError, ValueError:
                return None
        return node if start == "#" else None

    def resolve_ref(self) -> DocumentNode:
        """Return what this node's ``$ref`` names, in its own file or another."""
        ref = self["$ref"].as_string_or_empty()
        address, _, fragment = ref.partition("#")
        document = self.document
        if address:
            try:
                document = document.files.read_referenced_file(unquote(address), document)
            except ValueError as error:
                raise self.make_error(f"$ref {ref[:200]!r} {error}") from None
        top_path: tuple[str, ...] = (document.name,) if document.name else ()
        top = DocumentNode(document.value, document, top_path)
        if not (target_node := top.resolve_pointer(f"#{fragment}")):
            raise self.make_error(f"$ref {ref[:200]!r} points to nothing")
        return target_node

    @property
    def key_or_file_stem(self) -> str:
        """The node's key or, for a whole file, the file name without folder and extension."""
        key = self.path[-1] if self.path else ""
        return PurePath(key).stem if self.path == (self.document.name,) else key

    def follow_refs(self, *, is_schema: bool = False) -> DocumentNode:
        """Follow a chain of ``$ref``s. In a schema, stop at a ``$ref`` with sibling rules."""
        node = self
        for _ in range(_MAX_REF_CHAIN_LENGTH):
            keys = set(node.value) if isinstance(node.value, dict) else set()
            if "$ref" not in keys or (is_schema and keys - _REF_AND_DOC_KEYWORDS):
                return node
            node = node.resolve_ref()
        raise self.make_error("its $refs form a loop")


def bundle_schema(schema: DocumentNode) -> object:
    """Copy a schema, with all that it uses from elsewhere in the document under ``$defs``."""
    root = schema.follow_refs(is_schema=True)
    try:
        return (
            _SchemaBundler(root).build_bundled_schema()
            if isinstance(root.value, dict)
            else root.value
        )
    except RecursionError:
        raise root.make_error("nested too deeply") from None


class _SchemaBundler:
    """Makes a schema self-contained, by copying the schemas that it refers to into ``$defs``.

    A reference is resolved against its scope (the enclosing schema) first, then the document.
    """

    def __init__(self, root: DocumentNode) -> None:
        self._root = root
        self._is_draft_4 = "draft-04" in root["$schema"].as_string_or_empty()
        self._refs = {(root.path, False): "#"}
        self._definition_names = set(root["$defs"].as_mapping())
        self._pending: deque[tuple[str, DocumentNode, DocumentNode]] = deque()
        self._nodes_by_schema_id: dict[str, DocumentNode] = {}

    def build_bundled_schema(self) -> object:
        schema = self._copy_schema(self._root, self._root)
        while self._pending:
            name, node, scope = self._pending.popleft()
            schema["$defs"] = (schema.get("$defs") or {}) | {name: self._copy_schema(node, scope)}
        return schema

    def _copy_schema(self, node: DocumentNode, scope: DocumentNode) -> Any:  # noqa: ANN401 - any JSON
        if isinstance(node.value, list):
            return [self._copy_schema(each, scope) for each in node.children()]
        if not isinstance(node.value, dict):
            return node.value
        schema = dict(node.value)
        self._index_nodes_by_schema_id(node)
        if node is not self._root and not node["$id"].as_string_or_empty().startswith("#"):
            schema.pop("$schema", None)
            scope = node if schema.pop("$id", None) else scope
        for key, value in schema.items():
            if key == "$ref":
                schema[key] = self._rewrite_ref(node, scope)
            elif key in SUBSCHEMA_KEYWORDS:
                schema[key] = self._copy_schema(node[key], scope)
            elif key in SCHEMA_MAP_KEYWORDS and isinstance(value, dict):
                schema[key] = {name: self._copy_schema(node[key][name], scope) for name in value}
        if self._is_draft_4:
            return schema
        return _openapi_to_json_schema(self._discriminator_to_if_then(node, schema, scope))

    def _index_nodes_by_schema_id(self, node: DocumentNode) -> None:
        """Record each ``$id``, so that references to it can be rewritten as JSON pointers."""
        for schema_node in (node, *node["$defs"].children(), *node["definitions"].children()):
            if isinstance(schema_node.value, dict) and schema_node["$id"]:
                self._nodes_by_schema_id[schema_node["$id"].as_string_or_empty().rstrip("#")] = (
                    schema_node
                )

    def _discriminator_to_if_then(
        self, node: DocumentNode, schema: dict[str, Any], scope: DocumentNode
    ) -> dict[str, Any]:
        """Turn OpenAPI's ``discriminator`` into if/then rules, since alternatives often overlap."""
        if not (rule := node["discriminator"]):
            return schema
        # In AsyncAPI 2, ``discriminator`` is not an object but just the name of the property.
        is_name_only = isinstance(rule.value, str)
        field = (
            rule.as_string_or_empty() if is_name_only else rule["propertyName"].as_string_or_empty()
        )
        keyword = "oneOf" if node["oneOf"] else "anyOf"
        mapped = {} if is_name_only else self._resolve_discriminator_mapping(rule["mapping"], scope)
        options = zip(
            node[keyword].children(), _keyword_list_or_empty(schema, keyword), strict=False
        )
        choices, are_all_known = self._schemas_by_discriminator(options, field, mapped, scope)
        if not (field and choices):
            return schema

        def schema_requiring_values(*values: str) -> dict[str, object]:
            return {
                "type": "object",
                "required": [field],
                "properties": {field: {"enum": [*values]}},
            }

        rules: list[object] = []
        for value, schemas in choices.items():
            then: object = schemas[0] if len(schemas) == 1 else {"anyOf": schemas}
            rules.append({"if": schema_requiring_values(value), "then": then})
        if node[keyword]:
            rules.append(
                {"if": schema_requiring_values(*choices), "else": {"anyOf": schema.pop(keyword)}}
            )
        if node[keyword] and are_all_known:
            rules.append({"properties": {field: {"enum": [*choices]}}})
        schema["allOf"] = [*_keyword_list_or_empty(schema, "allOf"), *rules]
        del schema["discriminator"]
        return schema

    def _schemas_by_discriminator(
        self,
        options: Iterable[tuple[DocumentNode, object]],
        field: str,
        mapped: Mapping[str, object],
        scope: DocumentNode,
    ) -> tuple[dict[str, list[object]], bool]:
        """Return the schemas for each discriminator value, and whether all values are declared."""
        choices = {value: [target] for value, target in mapped.items()}
        are_all_known = True
        for option, copy in options:
            if not isinstance(copy, dict):
                continue
            target = (
                option.follow_refs() if self._has_document_relative_ref(option, scope) else option
            )
            values = _allowed_property_values(target, field)
            if not values and {"$ref": copy.get("$ref")} not in mapped.values():
                are_all_known = False
                # This option gives no discriminator value, so assume that it is the schema's name.
                values = [] if target is option else [target.key_or_file_stem]
            for value in values:
                if value not in mapped:
                    choices.setdefault(value, []).append(copy)
        return choices, are_all_known

    def _resolve_discriminator_mapping(
        self, links: DocumentNode, scope: DocumentNode
    ) -> dict[str, object]:
        """Resolve a discriminator's ``mapping``, whose entries are ``$ref``s or schema names."""
        mapped = {}
        for link in links.children():
            is_ref = re.search(r"#|/|\.(json|ya?ml)$", link.as_string_or_empty())
            ref = (
                link.as_string_or_empty()
                if is_ref
                else f"#/components/schemas/{link.as_string_or_empty()}"
            )
            with suppress(InvalidInputError):  # skip a mapping entry that points to nothing
                mapped[link.key_or_file_stem] = self._copy_schema(
                    replace(link, value={"$ref": ref}), scope
                )
        return mapped

    def _has_document_relative_ref(self, node: DocumentNode, scope: DocumentNode) -> bool:
        """Return whether a node has a ``$ref`` that is resolved against its document."""
        ref = node["$ref"].as_string_or_empty()
        is_inner = (
            ref.partition("#")[0] in self._nodes_by_schema_id
            or re.match(r"#[^/]", ref)
            or scope.resolve_pointer(ref)
        )
        root_depth = 1 if scope.document.name else 0
        is_scope_whole_file = len(scope.path) <= root_depth
        return bool(ref) and (not is_inner or is_scope_whole_file)

    def _rewrite_ref(self, node: DocumentNode, scope: DocumentNode) -> str:
        ref = node["$ref"].as_string_or_empty()
        id_, _, fragment = ref.partition("#")
        if id_ and id_ in self._nodes_by_schema_id:
            ref = f"#{fragment}"
            scope = self._nodes_by_schema_id[id_]
        target = scope.resolve_pointer(ref)
        if re.match(r"#[^/]", ref) or (target and scope is self._root):
            # An anchor, or a pointer into the root schema, is still valid in the bundled schema.
            return ref
        if not target:
            target = scope = node.resolve_ref()
        # A schema that extends a base through allOf inherits its rules, but not its discriminator.
        is_base = node.path[-2:-1] == ("allOf",) and _is_polymorphic_base(target)
        if is_base:
            target = replace(
                target, value={k: v for k, v in target.value.items() if k != "discriminator"}
            )
        key = (target.path, is_base)
        if key not in self._refs:
            if len(self._refs) > _MAX_BUNDLED_SCHEMAS:
                raise self._root.make_error(f"uses more than {_MAX_BUNDLED_SCHEMAS} other schemas")
            name = re.sub(r"[^A-Za-z0-9_.-]", "_", target.key_or_file_stem) or "_"
            while name in self._definition_names:
                name += f"_{len(self._definition_names)}"
            self._definition_names.add(name)
            self._refs[key] = f"#/$defs/{name}"
            self._pending.append((name, target, scope))
        return self._refs[key]


def _is_polymorphic_base(node: DocumentNode) -> bool:
    keys = node.value.keys() if isinstance(node.value, dict) else set()
    return "discriminator" in keys and not keys & {"oneOf", "anyOf"}


def _keyword_list_or_empty(schema: dict[str, Any], keyword: str) -> list[Any]:
    return schema[keyword] if isinstance(schema.get(keyword), list) else []


def _allowed_property_values(schema: DocumentNode, field: str) -> list[str]:
    """Return the strings that a property's ``const`` or ``enum`` allows. Ignores ``$ref``s."""
    if not isinstance(schema.value, dict):
        return []
    for part in (schema, *schema["allOf"].children()):
        properties = part.resolve_pointer("#/properties")
        if not properties or not isinstance(properties.value, dict):
            continue
        match properties.value.get(field):
            case {"const": str(text)}:
                return [text]
            case {"enum": [*texts]} if all(isinstance(text, str) for text in texts):
                return texts
            case _:
                pass
    return []


def _openapi_to_json_schema(schema: dict[str, Any]) -> dict[str, Any]:
    """Translate YAML's unquoted ``null``, and OpenAPI 3.0's ``nullable`` and boolean bounds."""
    if isinstance(schema.get("type"), list):
        schema["type"] = ["null" if each is None else each for each in schema["type"]]
    for flag, bound in (("exclusiveMinimum", "minimum"), ("exclusiveMaximum", "maximum")):
        if isinstance(schema.get(flag), bool) and schema.pop(flag) and bound in schema:
            schema[flag] = schema.pop(bound)
    if schema.get("nullable") is True:
        _rewrite_nullable_keyword(schema)
    return schema


def _rewrite_nullable_keyword(schema: dict[str, Any]) -> None:
    del schema["nullable"]
    for key, null in (("type", "null"), ("enum", None)):
        if key in schema:
            allowed = schema[key] if isinstance(schema[key], list) else [schema[key]]
            schema[key] = allowed if null in allowed else [*allowed, null]
    keys = [key for key in ("$ref", "allOf", "anyOf", "oneOf", "const") if key in schema]
    if keys:
        schema["anyOf"] = [{key: schema.pop(key) for key in keys}, {"type": "null"}]
