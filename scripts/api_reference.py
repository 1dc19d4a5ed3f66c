"""Writes the API's reference from its OpenAPI document and the recorded examples."""

import json
import shlex
from collections.abc import Iterator
from typing import Final

from api_examples import API, Json
from markdown_tables import table

PAGES: Final = {
    "events": ("Events", ("ingest", "events", "listen")),
    "deliveries": ("Deliveries", ("deliveries", "exchanges", "lookups")),
    "incidents": ("Incidents and e-mail", ("incidents", "mail")),
    "replays": ("Replays, discards and holds", ("replays", "discards", "holds")),
    "subscriptions": ("Subscriptions", ("subscriptions",)),
    "tenants": ("Tenants", ("tenants",)),
    "event-types": ("Event types", ("event-types",)),
    "sources": ("Sources", ("sources",)),
    "access": ("Users, tokens and keys", ("people", "tokens", "keys", "audit")),
    "monitoring": ("Monitoring", ("stats", "alerts", "workers", "health", "openapi")),
}
"""Each page's title, and the tags of its operations."""

_FOOTER: Final = "<!-- Written by `make docs`. -->"
_WIDTH: Final = 100


def pages(document: Json, examples: Json) -> dict[str, str]:
    """Return the text of each page, by its name."""
    missing = {tag["name"] for tag in document["tags"]}.difference(*(p[1] for p in PAGES.values()))
    if missing:
        raise ValueError(f"add these tags to PAGES: {missing}")
    if missing := dict(_operations(document)).keys() - examples.keys():
        raise ValueError(f"add these calls to scripts/api_examples.py: {missing}")
    texts = {}
    for page, (title, tags) in PAGES.items():
        found = list(_operations_with_tags(document, tags))
        parts = [part for name, one in found for part in _operation(name, one, examples[name])]
        titles = [_title(one) for _, one in found]
        links = " · ".join(f"[{each}](#{each.lower().replace(' ', '-')})" for each in titles)
        texts[page] = "\n\n".join([f"# {title}", links, *parts])
    schemas = sorted(document["components"]["schemas"].items())
    texts["objects"] = "\n\n".join(["# Objects", *(_object(*each) for each in schemas)])
    return {page: f"{text}\n\n{_FOOTER}\n" for page, text in texts.items()}


def contents() -> str:
    """Return the list of pages."""
    links = [f"- [{title}]({page}.md)" for page, (title, _) in PAGES.items()]
    return "\n".join([*links, "- [Objects](objects.md): every field of requests and responses"])


def _operations(document: Json) -> Iterator[tuple[str, Json]]:
    """Yield each operation with its name, such as ``GET /api/v1/alerts``."""
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            yield f"{method.upper()} {path}", operation


def _operations_with_tags(document: Json, tags: tuple[str, ...]) -> Iterator[tuple[str, Json]]:
    for tag in tags:
        yield from ((name, one) for name, one in _operations(document) if tag in one["tags"])


def _title(operation: Json) -> str:
    return str(operation["operationId"]).replace("_", " ").capitalize()


def _operation(name: str, operation: Json, example: Json) -> Iterator[str]:
    yield f"## {_title(operation)}"
    yield f"`{name}`"
    yield f"{operation['summary']}. {operation.get('description', '')}".strip()
    rows = [
        _row(each["name"], each["schema"] | each, each["in"], is_required=each.get("required"))
        for each in operation["parameters"]
        if each["in"] != "path"
    ]
    if rows:
        yield table(("Parameter", "Type", "Meaning"), rows)
    success = operation["responses"][str(example["status"])]
    for verb, part in (("Takes", operation.get("requestBody", {})), ("Returns", success)):
        media: Json = part.get("content", {})
        schema: Json = next((each["schema"] for each in media.values()), {})
        if "$ref" in schema:
            yield f"{verb} {_type(schema)}."
        elif "description" in schema:
            yield f"{verb} {schema['description']}."
    yield f"```console\n{_curl(name.partition(' ')[0], example)}\n```"
    response = example["response"]
    if isinstance(response, str):
        yield f"Status {example['status']}" + (f":\n\n```\n{response}\n```" if response else ".")
    else:
        yield f"Status {example['status']}:\n\n```json\n{_json(response)}\n```"


def _curl(method: str, example: Json) -> str:
    verb = "" if method == "GET" else f"-X {method} "
    lines = [f'$ curl {verb}"$FENCEPOST_URL{example["path"]}"']
    if example["path"].startswith((API, "/metrics")):
        lines.append('-H "Authorization: Bearer $FENCEPOST_TOKEN"')
    if isinstance(body := example["request"], str):
        lines += ["-H 'Content-Type: application/x-ndjson'", f"--data-binary {shlex.quote(body)}"]
    elif body is not None:
        lines.append(f"--json {shlex.quote(json.dumps(body))}")
    return " \\\n    ".join(lines)


def _json(value: object, indent: str = "") -> str:
    """Format JSON, keeping on one line what fits there."""
    flat, inner = json.dumps(value, ensure_ascii=False), f"{indent}  "
    if len(inner + flat) < _WIDTH or not isinstance(value, dict | list):
        return flat
    if isinstance(value, dict):
        lines = [f"{json.dumps(name)}: {_json(each, inner)}" for name, each in value.items()]
    else:
        lines = [_json(each, inner) for each in value]
    return f"{flat[0]}\n{inner}" + f",\n{inner}".join(lines) + f"\n{indent}{flat[-1]}"


def _object(name: str, schema: Json) -> str:
    required, fields = schema.get("required", ()), schema.get("properties", {})
    rows = [_row(key, field, is_required=key in required) for key, field in fields.items()]
    parts = [
        f"## {name}",
        schema.get("description"),
        rows and table(("Field", "Type", "Meaning"), rows),
    ]
    return "\n\n".join(part for part in parts if part)


def _row(name: str, schema: Json, place: str = "", *, is_required: object) -> tuple[str, str, str]:
    label = f"`{name}`" + (" (header)" if place == "header" else "")
    return label + ("" if is_required else "?"), _type(schema), schema.get("description", "")


def _type(schema: Json) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](objects.md#{name.lower()})"
    if choices := schema.get("anyOf") or schema.get("allOf"):
        return " or ".join(dict.fromkeys(map(_type, choices)))
    if "enum" in schema:
        return ", ".join(f"`{each}`" for each in schema["enum"])
    if schema.get("type") == "array":
        return f"list of {_type(schema.get('items', {}))}"
    names = {"uuid": "UUID", "date-time": "time", "time-or-ago": "time"}
    return names.get(schema.get("format", "")) or str(schema.get("type", "any JSON"))
