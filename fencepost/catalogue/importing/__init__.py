"""Reads event types from OpenAPI, AsyncAPI or Fencepost's own format, in YAML or JSON."""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from fencepost.catalogue.entries import (
    ImportFileContents,
    check_event_type_fields,
    example_mismatch_warning,
)
from fencepost.catalogue.importing.files import MAX_FILE_BYTES, ReferencedFileLoader
from fencepost.catalogue.importing.payloads import (
    build_example_payload,
    const_value_of_property,
    given_or_schema_example,
)
from fencepost.catalogue.importing.privacy import PrivacyMarks
from fencepost.catalogue.importing.references import DocumentNode, bundle_schema
from fencepost.catalogue.schema_repairs import repair_schema
from fencepost.errors import InvalidInputError
from fencepost.events import EVENT_TYPE_PATTERN

MAX_IMPORT_FILE_BYTES: Final = MAX_FILE_BYTES
FILE_TOO_LARGE_MESSAGE: Final = (
    "The file is larger than 16 MB; nothing was imported. Keep only its webhooks and the components"
    " they use (start with: yq 'del(.paths)' FILE), or split it."
)
_MAX_IMPORTED_EVENT_TYPES: Final = 5000
# The total for all imported types. It can exceed the file's size: shared schemas are copied.
_MAX_BUNDLED_SCHEMA_BYTES: Final = 30_000_000
_VALUES_FOR_NULL: Final = {
    "description": "", "group": "", "label": "", "example": None, "schema": None,
}  # fmt: skip
_BUILT_EXAMPLE: Final = object()  # the key of an example that the file does not give as a whole
_BOOLEAN_BY_WORD: Final = {"yes": True, "on": True, "no": False, "off": False}
_HTTP_METHODS: Final = ("post", "put", "patch", "get", "delete")
_PAYLOAD_KEYS_NAMING_EVENT_TYPE: Final = ("type", "event_type", "eventType", "event")
_NO_TYPE_NAME_MESSAGE: Final = "has no name that an event type can have, such as order.paid"
_JSON_SCHEMA_DRAFT_7_URI: Final = "http://json-schema.org/draft-07/schema#"
_SUPPORTED_SCHEMA_FORMAT_REGEX: Final = re.compile(r"^$|asyncapi|openapi|application/schema\+")

type EventTypeNodesAndFields = Iterator[tuple[DocumentNode, dict[Any, Any]]]
"""For each event type, its node in the document and the unvalidated fields that it mentions."""


def parse_event_types_file(
    data: bytes,
    *,
    validation: str | None = None,
    name_from: str | None = None,
    path: Path | None = None,
) -> ImportFileContents:
    """Read all event types in a file, or raise InvalidInputError.

    Args:
        data: the file's contents.
        validation: applies to each type that has a schema, whatever the file says.
        name_from: a field of the payloads. Where a schema fixes its value, that is the type's name.
        path: where the file is, if the files that it refers to may be read.
    """
    if len(data) > MAX_IMPORT_FILE_BYTES:
        raise InvalidInputError("file", FILE_TOO_LARGE_MESSAGE)
    validation_fields = (
        {} if validation is None else check_event_type_fields({"validation": validation})
    )
    try:
        document = ReferencedFileLoader(data, path).root
    except ValueError as error:
        raise InvalidInputError("file", str(error)) from None
    contents = ImportFileContents({}, [])
    size = 0
    names = _EventTypeNameChooser(name_from, contents.warnings)
    root = DocumentNode(document.value, document)
    marks = PrivacyMarks(root)
    for node, raw_fields in _find_event_types(root, names, marks, contents.warnings):
        built_example = raw_fields.pop(_BUILT_EXAMPLE, None)
        try:
            fields = _repair_schema_and_validate(raw_fields, contents.warnings)
        except InvalidInputError as error:
            raise node.make_error(error) from None
        name = fields["name"]
        if name in contents.types:
            raise node.make_error(f"{name} is described twice")
        has_schema = fields.get("schema") is not None
        contents.types[name] = fields | validation_fields if has_schema else fields
        if built_example is not None and "example" not in fields:
            contents.built_examples[name] = built_example
        size += len(json.dumps([fields, built_example]))
        if len(contents.types) > _MAX_IMPORTED_EVENT_TYPES or size > _MAX_BUNDLED_SCHEMA_BYTES:
            raise node.make_error(
                f"over {_MAX_IMPORTED_EVENT_TYPES} types or 30 MB of schemas; split the file"
            )
    if not contents.types:
        raise InvalidInputError(
            "file",
            "The file has no event types. Expected `webhooks` or `callbacks` (OpenAPI), `channels`"
            " with messages (AsyncAPI) or `event_types`."
            + "".join(f" {warning}" for warning in contents.warnings[:1]),
        )
    marks.apply_to(contents)
    names.warn_of_doubtful_names()
    return contents


def _repair_schema_and_validate(raw_fields: dict[str, Any], warnings: list[str]) -> dict[str, Any]:
    dropped_patterns: list[str] = []
    if "schema" in raw_fields:
        repaired = repair_schema(raw_fields["schema"], dropped_patterns.append)
        raw_fields = raw_fields | {"schema": repaired}
    fields = check_event_type_fields(raw_fields)
    warnings += (
        f"{fields['name']}: the pattern {pattern[:100]!r} is unusable, so it is left out"
        for pattern in dict.fromkeys(dropped_patterns)
    )
    if problem := example_mismatch_warning(fields.get("example"), fields.get("schema")):
        warnings.append(f"{fields['name']}: {problem}")
    return fields


class _EventTypeNameChooser:
    """Chooses event type names, from the file's keys or from a field of the payload."""

    def __init__(self, field: str | None, warnings: list[str]) -> None:
        self._field = field
        self._warnings = warnings
        self._notes: list[str] = []

    def choose_name(
        self, node: DocumentNode, candidates: Sequence[str], schema: object
    ) -> str | None:
        """Return ``x-fencepost.name``, the name field's value, or the first valid candidate."""
        if explicit_name := node["x-fencepost"]["name"].as_string_or_empty():
            return explicit_name
        if self._field and (constant_name := const_value_of_property(schema, self._field)):
            return constant_name
        field, payload_name = next(
            (
                (each, value)
                for each in _PAYLOAD_KEYS_NAMING_EVENT_TYPE
                if (value := const_value_of_property(schema, each))
            ),
            ("", ""),
        )
        name = next(
            (
                each
                for each in (*candidates, payload_name)
                if re.fullmatch(EVENT_TYPE_PATTERN, each)
            ),
            None,
        )
        if self._field:
            self._notes.append(
                f"{name} keeps its name, as its schema fixes no {self._field[:60]!r}"
            )
        elif payload_name and payload_name != name:
            self._notes.append(
                f"{name} has the {field} {payload_name[:128]!r} in its payload. To use such names,"
                f" import with --name-from {field} (name_from in the API)"
            )
        return name

    def warn_of_doubtful_names(self) -> None:
        """Add one warning for all the names that may be wrong."""
        if self._notes:
            suffix = f". So do {len(self._notes) - 1} more" if len(self._notes) > 1 else ""
            self._warnings.append(self._notes[0] + suffix)


def _find_event_types(
    root: DocumentNode, names: _EventTypeNameChooser, marks: PrivacyMarks, warnings: list[str]
) -> EventTypeNodesAndFields:
    if isinstance(root.value, list):
        yield from _read_native_format_types(root)
    elif isinstance(root.value, dict):
        yield from _read_native_format_types(root["event_types"])
        yield from _read_openapi_types(root, names, marks, warnings)
        if root["asyncapi"]:
            yield from _read_asyncapi_types(root, names, marks, warnings)


def _read_native_format_types(types: DocumentNode) -> EventTypeNodesAndFields:
    for node in types.children():
        name = node.path[-1] if isinstance(types.value, dict) else None
        fields = {
            key: _VALUES_FOR_NULL[key] if value is None else value
            for key, value in node.as_mapping().items()
            if value is not None or key in _VALUES_FOR_NULL
        }
        if "schema" in fields:
            fields["schema"] = bundle_schema(node["schema"])
        yield node, {"name": name, **fields, **_read_deprecation_flag(node)}


def _read_openapi_types(
    root: DocumentNode, names: _EventTypeNameChooser, marks: PrivacyMarks, warnings: list[str]
) -> EventTypeNodesAndFields:
    fields_by_name = {}
    for link in (root["webhooks"] or root["x-webhooks"]).follow_refs().children():
        for fields in _openapi_webhook_to_types(link, names, marks, warnings):
            fields_by_name[str(fields["name"])] = fields
            yield link, fields
    for link, *parents in _openapi_callbacks(root, warnings):
        for fields in _openapi_webhook_to_types(link, names, marks, warnings):
            marks.note(fields["name"], *parents)
            # Several OpenAPI operations may share a callback, so yield each event type only once.
            first = fields_by_name.setdefault(str(fields["name"]), fields)
            if first is fields:
                yield link, fields
            elif first.get("schema") != fields.get("schema"):
                warnings.append(f"{link}: skipped, because {fields['name']} is described already")


def _openapi_callbacks(root: DocumentNode, warnings: list[str]) -> list[list[DocumentNode]]:
    """Return each callback with its operation and path. An unreadable path only adds a warning."""
    callbacks = []
    errors = []
    for path in root["paths"].children():
        try:
            for operation in _openapi_operations(path.follow_refs()):
                parents = (operation, path, path.follow_refs())
                callbacks += [[link, *parents] for link in operation["callbacks"].children()]
        except InvalidInputError as error:
            errors.append(error)
    if errors:
        warnings.append(f"{len(errors)} of the paths were not searched for callbacks: {errors[0]}")
    return callbacks


def _openapi_operations(item: DocumentNode) -> list[DocumentNode]:
    return [item[method].follow_refs() for method in _HTTP_METHODS if item[method]]


def _openapi_webhook_to_types(
    link: DocumentNode, names: _EventTypeNameChooser, marks: PrivacyMarks, warnings: list[str]
) -> Iterator[dict[str, Any]]:
    """Yield the fields of a path item, or of a callback, which has path items by their URLs."""
    items = _openapi_path_items(link)
    for item in items:
        operation = _openapi_operations(item)[0]
        body = operation["requestBody"].follow_refs()
        content = body["content"]
        media_types = (each for each in content.as_mapping() if "json" in each or each == "*/*")
        media = content["application/json"] or content[next(media_types, "")]
        schema = bundle_schema(media["schema"])
        if schema is None:
            why = "is not JSON" if content and not media else "has no schema in a requestBody"
            warnings.append(f"{link}: {why}, so no schema is imported")
        keys = [link.key_or_file_stem.strip("/"), operation["operationId"].as_string_or_empty()]
        # A callback's path items would all get its name, so prefer each one's operationId.
        if len(items) > 1:
            keys.reverse()
        if not (name := names.choose_name(operation, keys, schema)):
            raise link.make_error(
                f"{_NO_TYPE_NAME_MESSAGE}; give it an operationId or x-fencepost: {{name: ...}}"
            )
        marks.note(name, link, link.follow_refs(), item, operation, body)
        example = media["example"] or media["examples"].first_child().follow_refs()["value"]
        yield {
            "name": name,
            **_without_blanks(
                description=_first_available_description(operation, item, body),
                group=operation["tags"].first_child().as_string_or_empty(),
                schema=schema,
            ),
            **_given_or_built_example(example, schema),
            **_read_deprecation_flag(operation),
            **operation["x-fencepost"].as_mapping(),
        }


def _openapi_path_items(link: DocumentNode) -> list[DocumentNode]:
    """Return the path item itself, or those of a callback. Each has an operation."""
    item = link.follow_refs()
    if _openapi_operations(item):
        return [item]
    urls = (each for each in item.children() if isinstance(each.value, dict))
    targets = (url.follow_refs() for url in urls)
    items = [target for target in targets if _openapi_operations(target)]
    if not items:
        raise link.make_error("has no operation, such as `post`")
    return items


@dataclass(frozen=True, slots=True)
class _AsyncApiOperation:
    """An operation of either version of AsyncAPI."""

    node: DocumentNode
    channel: DocumentNode
    channel_name: str
    address: str  # the channel's address, or "" if the channel has several messages
    messages: list[DocumentNode]
    is_sending: bool


def _read_asyncapi_types(
    root: DocumentNode, names: _EventTypeNameChooser, marks: PrivacyMarks, warnings: list[str]
) -> EventTypeNodesAndFields:
    read_operations = {"2": _asyncapi_v2_operations, "3": _asyncapi_v3_operations}.get(
        str(root["asyncapi"].value).split(".")[0]
    )
    if read_operations is None:
        raise root["asyncapi"].make_error("only versions 2 and 3 are supported")
    operations = list(read_operations(root))
    # If no operation sends, the document is from the receiver's side, so import all operations.
    has_sending_operation = any(each.is_sending for each in operations)
    seen_messages = set()
    for operation in operations:
        if has_sending_operation and not operation.is_sending:
            warnings.append(f"{operation.node}: skipped, because it is received rather than sent")
            continue
        for message, fields in _asyncapi_operation_to_types(operation, names, marks, warnings):
            if (fields["name"], message.path) not in seen_messages:
                seen_messages.add((fields["name"], message.path))
                yield message, fields


def _asyncapi_operation_to_types(
    operation: _AsyncApiOperation,
    names: _EventTypeNameChooser,
    marks: PrivacyMarks,
    warnings: list[str],
) -> EventTypeNodesAndFields:
    """Yield an operation's messages. Unnamed ones become one type, named after the operation."""
    unnamed = []
    parents = [operation.node, operation.channel]
    with suppress(InvalidInputError):  # nothing else needs an operation's traits
        parents.append(_merge_traits(operation.node))
    for link in operation.messages:
        message = _merge_traits(link.follow_refs())
        fields = _asyncapi_message_to_fields(message, operation, warnings)
        candidates = _message_name_candidates(link, message, operation)
        if name := names.choose_name(message, candidates, fields.get("schema")):
            marks.note(name, link, message, *parents)
            yield message, {"name": name, **fields}
        else:
            unnamed.append((message, fields))
    if not unnamed:
        return
    (message, fields), *others = unnamed
    keys = (operation.node["operationId"].as_string_or_empty(), operation.channel_name.strip("/"))
    name = next((key for key in keys if re.fullmatch(EVENT_TYPE_PATTERN, key)), None)
    if not name:
        raise message.make_error(f"{_NO_TYPE_NAME_MESSAGE}; give it a `name`")
    marks.note(name, *(each for each, _ in unnamed), *parents)
    if others:
        warnings.append(
            f"{operation.node}: {len(unnamed)} messages have no `name`, so all become {name}"
        )
        schemas = [each.get("schema") for _, each in unnamed]
        options = [_with_schema_id(schema, number) for number, schema in enumerate(schemas)]
        fields = {key: fields[key] for key in fields if key not in {"description", "schema"}}
        fields |= _without_blanks(
            description=_first_available_description(operation.node, operation.channel),
            schema=None if None in schemas else {"anyOf": options},
        )
    yield message, {"name": name, **fields}


def _with_schema_id(schema: object, number: int) -> object:
    """Give a schema an id, so that its references stay valid inside another schema."""
    return {"$id": f"urn:message:{number}", **schema} if isinstance(schema, dict) else schema


def _asyncapi_v2_operations(root: DocumentNode) -> Iterator[_AsyncApiOperation]:
    for address in root["channels"].as_mapping():
        channel = root["channels"][address].follow_refs()
        # AsyncAPI 2 takes the client's view: "subscribe" means that the application sends.
        for verb in ("subscribe", "publish"):
            if node := channel[verb]:
                messages = node["message"].follow_refs()["oneOf"].children() or [node["message"]]
                message_address = address if len(messages) == 1 else ""
                yield _AsyncApiOperation(
                    node, channel, address, message_address, messages, verb == "subscribe"
                )


def _asyncapi_v3_operations(root: DocumentNode) -> Iterator[_AsyncApiOperation]:
    operations = [each.follow_refs() for each in root["operations"].children()]
    for node in operations or [each.follow_refs() for each in root["channels"].children()]:
        channel = node["channel"].follow_refs() or node
        messages = channel["messages"].children()
        address = channel["address"].as_string_or_empty() if len(messages) == 1 else ""
        if operations and node["messages"]:
            links = node["messages"].children()
            messages = [link.resolve_ref() if link["$ref"] else link for link in links]
        yield _AsyncApiOperation(
            node,
            channel,
            channel.key_or_file_stem,
            address,
            messages,
            node["action"].as_string_or_empty() == "send",
        )


def _merge_traits(node: DocumentNode) -> DocumentNode:
    inherited: dict[str, Any] = {}
    for trait in node["traits"].children():
        inherited |= trait.follow_refs().as_mapping()
    return replace(node, value=inherited | node.as_mapping())


def _message_name_candidates(
    link: DocumentNode, message: DocumentNode, operation: _AsyncApiOperation
) -> list[str]:
    is_file = message.path == (message.document.name,)
    return [
        message["name"].as_string_or_empty(),
        operation.address,
        message["messageId"].as_string_or_empty(),
        *(each.key_or_file_stem for each in (link, message) if each.path[-2:-1] == ("messages",)),
        operation.address.strip("/"),
        operation.node["operationId"].as_string_or_empty() if len(operation.messages) == 1 else "",
        message.key_or_file_stem if is_file else "",
    ]


def _asyncapi_message_to_fields(
    message: DocumentNode, operation: _AsyncApiOperation, warnings: list[str]
) -> dict[str, Any]:
    payload = message["payload"]
    language = message["schemaFormat"].as_string_or_empty()
    if _SUPPORTED_SCHEMA_FORMAT_REGEX.search(language):
        payload = payload.follow_refs(is_schema=True)
        if isinstance(payload.value, dict) and payload["schema"]:
            payload, language = payload["schema"], payload["schemaFormat"].as_string_or_empty()
    schema = None
    if _SUPPORTED_SCHEMA_FORMAT_REGEX.search(language):
        schema = bundle_schema(payload)
    else:
        warnings.append(f"{message}: {language[:100]} is not JSON Schema, so no schema is imported")
    if isinstance(schema, dict) and "2020-12" not in language:
        schema = {"$schema": _JSON_SCHEMA_DRAFT_7_URI, **schema}
    tag = (message["tags"] or operation.node["tags"] or operation.channel["tags"]).first_child()
    return {
        **_without_blanks(
            description=_first_available_description(message, operation.node, operation.channel),
            group=tag.follow_refs()["name"].as_string_or_empty(),
            schema=schema,
        ),
        **_given_or_built_example(
            message["examples"].first_child().follow_refs()["payload"], schema
        ),
        **_read_deprecation_flag(message),
        **message["x-fencepost"].as_mapping(),
    }


def _without_blanks(**fields: object) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value not in (None, "")}


def _first_available_description(*nodes: DocumentNode) -> str:
    """Join the summary and the description of the first node that has any."""
    for node in nodes:
        summary = node["summary"].as_string_or_empty()
        description = node["description"].as_string_or_empty()
        if summary or description:
            return description if description.startswith(summary) else f"{summary}\n\n{description}"
    return ""


def _read_deprecation_flag(node: DocumentNode) -> dict[str, object]:
    flag = node["deprecated"]
    return {"deprecated": _BOOLEAN_BY_WORD.get(str(flag.value).lower(), flag.value)} if flag else {}


def _given_or_built_example(example_node: DocumentNode, schema: object) -> dict[Any, object]:
    """Return as a field the file's example, or else a valid one from the properties' examples."""
    if (example := given_or_schema_example(example_node.value, schema)) is not None:
        return {"example": example}
    # An invalid schema is reported later, by check_event_type_fields.
    with suppress(InvalidInputError):
        if (built_example := build_example_payload(schema)) is not None:
            fields = check_event_type_fields(
                {"example": built_example, "schema": repair_schema(schema, lambda _: None)}
            )
            if not example_mismatch_warning(built_example, fields["schema"]):
                return {_BUILT_EXAMPLE: fields["example"]}
    return {}
