"""Reads event types from OpenAPI, AsyncAPI or Fencepost's own format, in YAML or JSON."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, TypeAlias

from fencepost.catalogue import Contents, check_fields, example_problem
from fencepost.errors import InvalidInputError
from fencepost.events import EVENT_TYPE
from fencepost.importer.parsing import decode, parse
from fencepost.importer.references import Node, bundle

MAX_BYTES: Final = 5_000_000
TOO_LARGE: Final = (
    "The file is larger than 5 MB; nothing was imported. Keep only its webhooks and the components"
    " they use (start with: yq 'del(.paths)' FILE), or split it."
)
_MOST_TYPES: Final = 5000
_MOST_BUNDLED: Final = 30_000_000  # bytes; each type has its own copy of shared schemas
_EMPTY: Final = {
    "description": "", "group": "", "example": None, "schema": None, "deprecated": False,
}  # fmt: skip
_FLAGS: Final = {"yes": True, "on": True, "no": False, "off": False}
_DRAFT_7: Final = "http://json-schema.org/draft-07/schema#"
_JSON_SCHEMA: Final = re.compile(r"^$|asyncapi|openapi|application/schema\+")

Found: TypeAlias = Iterator[tuple[Node, dict[str, Any]]]
"""Where each type is described, and its unchecked fields."""


def read_file(data: bytes, *, validation: str | None = None) -> Contents:
    """Read all of a file, or raise InvalidInputError.

    ``validation`` applies to each type that has a schema, whatever the file says.
    """
    if len(data) > MAX_BYTES:
        raise InvalidInputError("file", TOO_LARGE)
    chosen = {} if validation is None else check_fields({"validation": validation})
    try:
        document = parse(decode(data))
    except ValueError as error:
        raise InvalidInputError("file", str(error)) from None
    contents, size = Contents({}, []), 0
    for node, given in _find_types(Node(document, document), contents.warnings):
        try:
            fields = check_fields(_EMPTY | given)
        except InvalidInputError as error:
            raise node.error(error) from None
        name = fields["name"]
        if name in contents.types:
            raise node.error(f"{name} is described twice")
        contents.types[name] = fields if fields["schema"] is None else fields | chosen
        size += len(json.dumps(fields))
        if len(contents.types) > _MOST_TYPES or size > _MOST_BUNDLED:
            raise node.error(f"over {_MOST_TYPES} types or 30 MB of schemas; split the file")
        if problem := example_problem(fields["example"], fields["schema"]):
            contents.warnings.append(f"{name}: {problem}")
    if not contents.types:
        raise InvalidInputError(
            "file",
            "The file has no event types. Expected `webhooks` (OpenAPI), `channels` with messages"
            " (AsyncAPI) or `event_types`.",
        )
    return contents


def _find_types(root: Node, warnings: list[str]) -> Found:
    if isinstance(root.value, list):
        yield from _own(root)
    elif isinstance(root.value, dict):
        yield from _own(root["event_types"])
        yield from _openapi(root["webhooks"] or root["x-webhooks"], warnings)
        if root["asyncapi"]:
            yield from _asyncapi(root, warnings)


def _own(types: Node) -> Found:
    for node in types.children():
        name = node.path[-1] if isinstance(types.value, dict) else None
        fields = {key: value for key, value in node.mapping().items() if value is not None}
        yield node, {"name": name, **fields, "schema": bundle(node["schema"]), **_deprecation(node)}


def _openapi(webhooks: Node, warnings: list[str]) -> Found:
    for key in webhooks.mapping():
        item = webhooks[key].followed()
        operation = item["post"] or item["put"] or item["patch"] or item["get"] or item["delete"]
        if not operation:
            raise item.error("has no operation, such as `post`")
        body = operation["requestBody"].followed()
        content = body["content"]
        media_types = (each for each in content.mapping() if "json" in each or each == "*/*")
        media = content["application/json"] or content[next(media_types, "")]
        if content and not media:
            warnings.append(f"{webhooks[key]}: not JSON, so it gets no schema or example")
        schema = bundle(media["schema"])
        example = media["example"] or media["examples"].first().followed()["value"]
        fields = {
            "name": key.strip("/"),
            "description": _description(operation, item, body),
            "group": operation["tags"].first().text(),
            "example": _example(example, schema),
            "schema": schema,
        }
        match schema:
            case {"properties": {"type": {"const": str(name)} | {"enum": [str(name)]}}} if (
                name != fields["name"] and not operation["x-fencepost"]["name"]
            ):
                warnings.append(
                    f"{operation}: its payload has the type {name[:128]!r}. If you publish it under"
                    " that name, add x-fencepost: {name: ...}"
                )
        yield webhooks[key], fields | _deprecation(operation) | operation["x-fencepost"].mapping()


@dataclass(frozen=True, slots=True)
class _Operation:
    """An operation of either version of AsyncAPI."""

    node: Node
    channel: Node
    address: str  # empty if the channel has several messages
    messages: list[Node]
    is_sending: bool


def _asyncapi(root: Node, warnings: list[str]) -> Found:
    read = {"2": _operations_2, "3": _operations_3}.get(str(root["asyncapi"].value).split(".")[0])
    if read is None:
        raise root["asyncapi"].error("only versions 2 and 3 are supported")
    operations = list(read(root))
    # A document in which nothing is sent was written from the receiver's side.
    sends = any(each.is_sending for each in operations)
    seen = set()
    for operation in operations:
        if sends and not operation.is_sending:
            warnings.append(f"{operation.node}: skipped, because it is received rather than sent")
            continue
        for link in operation.messages:
            message = _with_traits(link.followed())
            name = _message_name(link, message, operation)
            if (name, message.path) not in seen:
                seen.add((name, message.path))
                yield message, {"name": name, **_message_fields(message, operation, warnings)}


def _operations_2(root: Node) -> Iterator[_Operation]:
    for address in root["channels"].mapping():
        channel = root["channels"][address].followed()
        for verb in ("subscribe", "publish"):  # what others do
            if node := channel[verb]:
                messages = node["message"].followed()["oneOf"].children() or [node["message"]]
                own = address if len(messages) == 1 else ""
                yield _Operation(node, channel, own, messages, verb == "subscribe")


def _operations_3(root: Node) -> Iterator[_Operation]:
    operations = [each.followed() for each in root["operations"].children()]
    for node in operations or [each.followed() for each in root["channels"].children()]:
        channel = node["channel"].followed() or node
        messages = channel["messages"].children()
        address = channel["address"].text() if len(messages) == 1 else ""
        if operations and node["messages"]:
            links = node["messages"].children()
            messages = [each.target() if each["$ref"] else each for each in links]
        yield _Operation(node, channel, address, messages, node["action"].text() == "send")


def _with_traits(message: Node) -> Node:
    inherited: dict[str, Any] = {}
    for trait in message["traits"].children():
        inherited |= trait.followed().mapping()
    return replace(message, value=inherited | message.mapping())


def _message_name(link: Node, message: Node, operation: _Operation) -> str | None:
    names = (
        message["x-fencepost"]["name"].text(),
        message["name"].text(),
        operation.address,
        message["messageId"].text(),
        *(each.path[-1] for each in (link, message) if each.path[-2:-1] == ("messages",)),
        operation.address.strip("/"),
        operation.node["operationId"].text(),
    )
    return next((name for name in names if re.fullmatch(EVENT_TYPE, name)), None)


def _message_fields(message: Node, operation: _Operation, warnings: list[str]) -> dict[str, Any]:
    payload, language = message["payload"], message["schemaFormat"].text()
    if _JSON_SCHEMA.search(language):
        payload = payload.followed(is_schema=True)
        if isinstance(payload.value, dict) and payload["schema"]:
            payload, language = payload["schema"], payload["schemaFormat"].text()
    schema = None
    if _JSON_SCHEMA.search(language):
        schema = bundle(payload)
    else:
        warnings.append(f"{message}: {language[:100]} is not JSON Schema, so it gets no schema")
    if isinstance(schema, dict) and "2020-12" not in language:
        schema = {"$schema": _DRAFT_7, **schema}
    tag = (message["tags"] or operation.node["tags"] or operation.channel["tags"]).first()
    return {
        "description": _description(message, operation.node, operation.channel),
        "group": tag.followed()["name"].text(),
        "example": _example(message["examples"].first().followed()["payload"], schema),
        "schema": schema,
        **_deprecation(message),
        **message["x-fencepost"].mapping(),
    }


def _description(*nodes: Node) -> str:
    """Join the summary and the description of the first node that has any."""
    for node in nodes:
        summary, description = node["summary"].text(), node["description"].text()
        if summary or description:
            return description if description.startswith(summary) else f"{summary}\n\n{description}"
    return ""


def _deprecation(node: Node) -> dict[str, object]:
    flag = node["deprecated"]
    return {"deprecated": _FLAGS.get(str(flag.value).lower(), flag.value)} if flag else {}


def _example(given: Node, schema: object) -> object:
    """Fall back on the schema's own example, and parse an object that was written as a string."""
    example, keywords = given.value, schema if isinstance(schema, dict) else {}
    if example is None:
        listed = keywords.get("examples")
        example = listed[0] if listed and isinstance(listed, list) else keywords.get("example")
    if isinstance(example, str) and example.startswith("{") and keywords.get("type") != "string":
        with suppress(ValueError):
            return parse(example)
    return example
