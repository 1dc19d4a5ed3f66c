"""``/docs``: the webhook documentation that a company shows to its customers."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache
from itertools import islice
from operator import itemgetter
from typing import Any, Final, TypeVar
from urllib.parse import unquote
from uuid import UUID

from flask import Blueprint, g, redirect, request
from flask.blueprints import BlueprintSetupState
from werkzeug.wrappers import Response

from fencepost.catalogue import EventType
from fencepost.dashboard.auth import in_portal, requires
from fencepost.dashboard.db.database import connection
from fencepost.dashboard.runtime import PORTAL, is_portal, portal_root, runtime
from fencepost.dashboard.ui.htmx import render
from fencepost.dashboard.ui.picker import described_types, event_groups, picker_form
from fencepost.deliveries import retry
from fencepost.resources import resource
from fencepost.stats.alerts import MOST_TOLD, Notice
from fencepost.store.event_types import get_event_type, get_event_types

blueprint = Blueprint("docs", __name__)

T = TypeVar("T")
_LANGUAGES: Final = ("Python", "Node", "Go", "PHP", "Ruby", "Java")
_MOST_INLINE: Final = 25  # a larger catalogue links to its types
_MOST_SCHEMAS: Final = 400  # visited for one table of fields
_NOTICES: Final = {
    "failing": "Another of your endpoints has kept failing for ten minutes.",
    "paused": "Another of your endpoints was paused. Its events wait until you resume it.",
}


@blueprint.get("/docs")
@requires("viewer")
@in_portal
def index() -> Response:
    """Show the documentation, or one ``type``. With ``public_docs`` it needs no login."""
    if "actor" not in g and not is_portal():
        return redirect(request.script_root + PORTAL + request.full_path.removesuffix("?"))
    notices = {each.name: each for each in map(_describe_notice, _NOTICES)}
    context: dict[str, Any] = {"fields": list_fields, "pretty": _pretty}
    if name := request.args.get("type"):
        found = notices.get(name) or get_event_type(connection(), name)
        return render("docs/type.html", event_type=found, **context)
    groups = event_groups()
    names = [each.name for group in groups for each in group.types]
    inline = get_event_types(connection(), names) if len(names) <= _MOST_INLINE else ()
    return render(
        "docs/index.html",
        groups=groups,
        inline={each.name: each for each in inline} | notices,
        notices=notices.values(),
        most_told=MOST_TOLD,
        retry=retry,
        settings=runtime().settings,
        **context,
    )


def _describe_notice(kind: str) -> EventType:
    example = Notice(
        id=UUID("019b7d2e-5c40-7a11-8f3b-6d0c9e4a7b52"),
        kind=kind,
        reason="failing",
        since=datetime(2026, 1, 2, 9, 30, tzinfo=UTC),
        tenant="",
        subscription_id=UUID("019a41f0-83d2-7c6e-b915-2f7a8c03d1e4"),
        name="billing",
        url="https://example.com/webhooks",
    )
    return EventType(example.event_type, _NOTICES[kind], example=example.payload)


def _pretty(document: object) -> str:
    return json.dumps(document, indent=2, ensure_ascii=False)


@blueprint.record_once
def _share_with_other_pages(state: BlueprintSetupState) -> None:
    jinja = state.app.jinja_env
    jinja.globals.update(
        event_groups=event_groups,
        described_types=described_types,
        picker_form=picker_form,
        snippets=_snippets,
        public_keys_url=_public_keys_url,
    )
    jinja.globals["pick"] = jinja.get_template("_event_types.html").module


@cache
def _snippets(scheme: str) -> Mapping[str, str]:
    folder = resource("static") / "verify" / ("" if scheme == "standard" else scheme)
    paths = {name: folder / f"{name.lower()}.txt" for name in _LANGUAGES}
    return {name: path.read_text("utf-8") for name, path in paths.items() if path.is_file()}


def _public_keys_url(subscription_id: object) -> str:
    root = request.host_url.rstrip("/") + portal_root().removesuffix(PORTAL)
    base = runtime().settings.public_url or root
    return f"{base.rstrip('/')}/api/v1/subscriptions/{subscription_id}/public-keys"


# A JSON Schema as a table of fields


@dataclass(frozen=True, slots=True)
class Field:
    """A field of a payload, at a path such as ``lines[].amount``."""

    path: str
    is_required: bool
    schema: dict[str, Any]

    @property
    def kind(self) -> str:
        """Its types in words: ``string or null``."""
        variants = [
            self.schema,
            *_part(self.schema, "anyOf", list),
            *_part(self.schema, "oneOf", list),
        ]
        kinds = (
            kind
            for one in variants
            for kind in _part(one, "type", list) or [_part(one, "type", str)]
        )
        return " or ".join(dict.fromkeys(str(kind) for kind in kinds if kind))

    @property
    def choices(self) -> list[Any]:
        """The values it can have, if the schema lists them."""
        return (
            [self.schema["const"]] if "const" in self.schema else _part(self.schema, "enum", list)
        )


def list_fields(root: object) -> tuple[list[Field], bool]:
    """Return the fields in the author's order, and whether the deepest were left out."""
    found: dict[str, tuple[tuple[int, ...], Field]] = {}
    queue: deque[tuple[Field, tuple[int, ...], set[str]]] = deque()
    queue.append((_field("", root), (), {"#"}))
    for _ in range(_MOST_SCHEMAS):
        if not queue:
            break
        field, place, followed = queue.popleft()
        ref = _part(field.schema, "$ref", str)
        field = replace(field, schema=_resolve(root, ref) | field.schema)
        if field.path and not field.path.endswith("[]"):
            found.setdefault(field.path, (place, field))
        if not ref or ref not in followed:
            below = enumerate(_children(field))
            queue.extend((child, (*place, index), followed | {ref}) for index, child in below)
    return [field for _, field in sorted(found.values(), key=itemgetter(0))], bool(queue)


def _children(parent: Field) -> Iterator[Field]:
    path, schema = parent.path, parent.schema
    required = _part(schema, "required", list)
    for each in _part(schema, "allOf", list):
        yield _field(path, each)
    for name, each in islice(_part(schema, "properties", dict).items(), _MOST_SCHEMAS):
        if each is not False:
            yield _field(f"{path}.{name}" if path else name, each, is_required=name in required)
    if "items" in schema:
        yield _field(f"{path}[]", schema["items"])
    for each in _part(schema, "anyOf", list) + _part(schema, "oneOf", list):
        if isinstance(each, dict):
            yield _field(path, each | {"required": required})  # another variant may lack its fields


def _field(path: str, schema: object, *, is_required: bool = False) -> Field:
    return Field(path, is_required, schema if isinstance(schema, dict) else {})


def _resolve(root: object, ref: str) -> dict[str, Any]:
    start, *steps = unquote(ref).split("/")
    node = root if start == "#" and isinstance(root, dict) else {}
    for step in steps:
        node = _part(node, step.replace("~1", "/").replace("~0", "~"), dict)
    return node


def _part(schema: object, keyword: str, kind: type[T]) -> T:
    """Return a keyword's value, or an empty one. Drafts differ, and a schema may be a boolean."""
    value = schema.get(keyword) if isinstance(schema, dict) else None
    return value if isinstance(value, kind) else kind()
